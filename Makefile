# Each verb makes the virtual environment that it needs. PIP_ARGS reaches pip, PYTHON picks the interpreter, and ARGS goes to the verb's program.
PYTHON ?= python3
PIP_ARGS ?=
ARGS ?=
BIN := .venv/bin
PIP_INSTALL := $(BIN)/python -m pip install -q --disable-pip-version-check $(PIP_ARGS)
PROTOS := decentra/pb/averaging.proto

.PHONY: demo test test-gpu trials check docs report wheel proto

demo: .venv/.run ; $(BIN)/decentra demo $(ARGS)
test: .venv/.dev ; $(BIN)/python -m pytest -n 2 --dist worksteal $(ARGS)
test-gpu: .venv/.dev ; $(BIN)/python -m pytest -m gpu -s tests/gpu $(ARGS)
trials: .venv/.dev ; $(BIN)/python -m pytest -n 2 --dist worksteal -m '(trial or hypothesis) and not gpu' --hypothesis-profile random $(ARGS)
check: .venv/.dev ; $(BIN)/ruff check . && $(BIN)/ruff format --check . && $(BIN)/mypy && $(BIN)/lint-imports && $(BIN)/mkdocs build -q -f docs/mkdocs.yml
docs: .venv/.dev ; $(BIN)/python -m tests.documents.generate
report: .venv/.dev .venv-torchft/.ready .venv-flower/.ready ; $(BIN)/python -m tests.bench.report $(ARGS)
wheel: .venv/bin/python ; rm -rf build dist && $(BIN)/python -m pip wheel -q --disable-pip-version-check --no-deps $(PIP_ARGS) -w dist . && ls dist/*.whl
proto: .venv-proto/.ready ; .venv-proto/bin/python -m grpc_tools.protoc -I proto --python_out=. --pyi_out=. $(PROTOS)

# ---- environments: made once; installed again when pyproject.toml changes

.venv/.run: pyproject.toml | .venv/bin/python
	$(PIP_INSTALL) -e . && touch $@

.venv/.dev: pyproject.toml | .venv/bin/python
	$(PIP_INSTALL) -e '.[dev]' && touch $@ .venv/.run

.venv/bin/python:
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { echo "$(PYTHON) cannot make virtual environments: sudo apt install $$($(PYTHON) -c 'import sys; print(f"python3.{sys.version_info[1]}-venv")' 2>/dev/null || echo python3.11-venv)" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(not (3, 11) <= sys.version_info[:2] < (3, 15))' || { echo "decentra needs Python 3.11 to 3.14, $(PYTHON) is $$($(PYTHON) -V); try make PYTHON=python3.12" >&2; exit 1; }
	$(PYTHON) -m venv .venv

# Its own environment: a rival to measure against, with dependencies of its own. torchft 0.2.0 needs a class that left opentelemetry-sdk after 1.39.
.venv-torchft/.ready:
	$(PYTHON) -m venv .venv-torchft && .venv-torchft/bin/python -m pip install -q --disable-pip-version-check $(PIP_ARGS) 'torch>=2.10,<2.14' 'torchft==0.2.0' 'opentelemetry-sdk==1.39.*' numpy && touch $@

# Its own environment: Flower caps protobuf, cryptography and typer below the versions that decentra runs with.
.venv-flower/.ready:
	$(PYTHON) -m venv .venv-flower && .venv-flower/bin/python -m pip install -q --disable-pip-version-check $(PIP_ARGS) 'torch>=2.10,<2.14' 'flwr==1.42.0' 'trl>=1.20,<2' 'peft>=0.22,<1' && touch $@

# Its own environment: grpcio-tools wants another protobuf than the one decentra runs with.
.venv-proto/.ready:
	$(PYTHON) -m venv .venv-proto && .venv-proto/bin/python -m pip install -q --disable-pip-version-check $(PIP_ARGS) 'grpcio-tools==1.76.*' && touch $@
