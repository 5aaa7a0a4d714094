name: nightly
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  acceptance:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.13"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
      - name: Install Ollama, with which a trial compares merged models
        run: |
          "$RUNNER_TEMP/bin/micromamba" create -y -p "$RUNNER_TEMP/ollama" -c conda-forge 'ollama=*=cpu*'
          echo "$RUNNER_TEMP/ollama/bin" >> "$GITHUB_PATH"
      - run: make acceptance PYTHON=python
        env:
          PIP_ARGS: --extra-index-url https://download.pytorch.org/whl/cpu
      - run: make trials PYTHON=python
