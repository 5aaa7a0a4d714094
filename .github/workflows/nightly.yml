name: nightly
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  trials:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
      - name: Install Ollama and llama.cpp, with which trials serve merged models
        run: |
          for name in ollama llama.cpp; do  # In one environment, their versions of ggml clash.
            "$RUNNER_TEMP/bin/micromamba" create -y -p "$RUNNER_TEMP/conda/$name" -c conda-forge "$name=*=cpu*"
            echo "$RUNNER_TEMP/conda/$name/bin" >> "$GITHUB_PATH"
          done
          git clone --depth 1 https://github.com/ggml-org/llama.cpp "$RUNNER_TEMP/llama.cpp"
          echo "LLAMA_CPP=$RUNNER_TEMP/llama.cpp" >> "$GITHUB_ENV"
      - run: make trials PYTHON=python
        env:
          PIP_ARGS: --extra-index-url https://download.pytorch.org/whl/cpu
  # The newest torch and transformers that pyproject.toml allows, which new users get from pip.
  newest-releases:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make test PYTHON=python TORCH=torch ARGS="-m 'not trial and not gpu'"
        env:
          PIP_ARGS: --extra-index-url https://download.pytorch.org/whl/cpu
      - run: .venv/bin/python -m pip list | grep -E '^(torch|transformers) '
        if: always()
  # The oldest Python, and the oldest version of each dependency, that pyproject.toml allows.
  lower-bounds:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      UV_TORCH_BACKEND: cpu
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install uv && uv venv --seed --python python .venv
      - run: uv pip compile pyproject.toml --resolution lowest-direct --no-deps -o /tmp/lowest.txt
      # Bounds that contradict each other fail here, instead of being raised silently.
      - run: uv pip install -e '.[dev]' --constraint /tmp/lowest.txt
      - run: .venv/bin/python -m pytest -n 2 --dist worksteal
