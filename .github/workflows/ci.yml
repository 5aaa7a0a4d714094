name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true
jobs:
  check-and-test:
    runs-on: ${{ matrix.os }}
    continue-on-error: ${{ startsWith(matrix.os, 'macos') }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: ubuntu-24.04, pins: --constraint deploy/requirements.lock }
          # This job has never run, so its failure does not block a change yet.
          - { os: macos-15 }
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # tests/compatibility runs the previous release
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: .ci/run
        env:
          PYTHON: python
          PIP_ARGS: --extra-index-url https://download.pytorch.org/whl/cpu ${{ matrix.pins }}
