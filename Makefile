# Each verb makes the virtual environment that it needs. `make help` lists them.
PYTHON ?= python3
PIP_ARGS ?=
ARGS ?=

BIN := .venv/bin
PIP_OPTIONS := -q --disable-pip-version-check $(PIP_ARGS)
INSTALL := python -m pip install $(PIP_OPTIONS)
PYTEST := $(BIN)/python -m pytest
PARALLEL := -n 2 --dist worksteal
LOCK := deploy/requirements.lock
# The package accepts newer releases. These verbs install the locked one, unless TORCH is set.
TORCH ?= $(shell grep -s '^torch==' $(LOCK))

.PHONY: help demo quick test test-gpu trials check docs report wheel proto lock

help: ## list the verbs
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  %-10s%s\n", $$1, $$2}' Makefile
	@echo "ARGS goes to the verb's program, PIP_ARGS to pip, and PYTHON picks the interpreter."

demo: .venv/.run ## run a host and four peers on this machine
	$(BIN)/decentra demo $(ARGS)

quick: .venv/.dev ## run most unit tests, in about two minutes
	$(PYTEST) $(PARALLEL) tests/unit --ignore tests/unit/train --ignore tests/unit/models $(ARGS)

test: .venv/.dev ## run unit tests, simulations and real swarms on loopback
	$(PYTEST) $(PARALLEL) $(ARGS)

test-gpu: .venv/.dev ## test this machine's accelerator
	$(PYTEST) -m gpu -s tests/gpu $(ARGS)

trials: .venv/.trials ## run the slow tests, and properties on random examples
	$(PYTEST) $(PARALLEL) -m '(slow or trial or hypothesis) and not gpu' --hypothesis-profile random $(ARGS)

check: .venv/.dev ## check style, types, imports, dependencies and proto/; build the site
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/deptry decentra
	$(BIN)/python -m tests.documents.wire --check
	$(BIN)/python -m mkdocs build -q -f tests/documents/mkdocs.yml

docs: .venv/.dev ## write the generated documents
	$(BIN)/python -m tests.documents.generate

# Only the benchmarks `round` and `round_20mbit` need torchft.
REPORT_TORCHFT := $(if $(filter round%,$(or $(ARGS),round)),.venv-torchft/.ready)

report: .venv/.locked $(REPORT_TORCHFT) ## measure the published results (takes hours); ARGS names some
	$(BIN)/python -m tests.bench.report $(ARGS)

wheel: .venv/bin/python ## build the wheel in dist/
	rm -rf build dist
	$(BIN)/python -m pip wheel $(PIP_OPTIONS) --no-deps -w dist .
	ls dist/*.whl

proto: .venv/.dev .venv-tools/.ready ## write decentra/pb and the schemas in proto/
	.venv-tools/bin/python -m grpc_tools.protoc -I proto --python_out=. --pyi_out=. \
		decentra/pb/averaging.proto
	$(BIN)/python -m tests.documents.wire

lock: .venv-tools/.ready ## pin all dependencies; ARGS=--upgrade takes newer ones
	.venv-tools/bin/uv pip compile pyproject.toml --quiet --all-extras --universal \
		--python-version 3.15 --no-annotate --custom-compile-command 'make lock' -o $(LOCK) $(ARGS)

# ---- environments: made once; .venv is installed again when its list of packages changes

.venv/.run: pyproject.toml | .venv/bin/python
	$(BIN)/$(INSTALL) -e . $(TORCH)
	touch $@

.venv/.dev: pyproject.toml | .venv/bin/python
	$(BIN)/$(INSTALL) -e '.[dev]' $(TORCH)
	touch $@ .venv/.run

.venv/.trials: .venv/.dev
	$(BIN)/$(INSTALL) -e . 'mergekit==0.1.5' sentencepiece 'lm_eval[hf]==0.4.13'
	touch $@

.venv/.locked: pyproject.toml $(LOCK) | .venv/bin/python
	$(BIN)/$(INSTALL) --constraint $(LOCK) -e '.[dev]'
	touch $@ .venv/.dev .venv/.run

VENV_PACKAGE = $(shell $(PYTHON) -c 'import sys; print(f"python3.{sys.version_info[1]}-venv")')

.venv/bin/python:
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { \
		echo "$(PYTHON) cannot make virtual environments:" \
			"sudo apt install $(or $(VENV_PACKAGE),python3-venv)" >&2; \
		exit 1; \
	}
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' || { \
		echo "decentra needs Python 3.15 or newer, $(PYTHON) is $$($(PYTHON) -V);" \
			"try make PYTHON=python3.15" >&2; \
		exit 1; \
	}
	$(PYTHON) -m venv .venv

# torchft 0.2.0 has no wheels for Python 3.15, and needs a class that left opentelemetry-sdk after 1.39.
PYTHON_torchft ?= python3.13
PACKAGES_torchft := $(TORCH) 'torchft==0.2.0' 'opentelemetry-sdk==1.39.*' numpy
# Flower caps protobuf, cryptography and typer below the versions that decentra runs with.
PACKAGES_flower := $(TORCH) 'flwr==1.42.0' 'trl>=1.20,<2' 'peft>=0.22,<1'
# The code of a newer protoc would refuse the oldest protobuf that decentra supports.
PACKAGES_tools := 'grpcio-tools==1.84.*' uv

.venv-%/.ready:
	$(or $(PYTHON_$*),$(PYTHON)) -m venv $(@D)
	$(@D)/bin/$(INSTALL) $(PACKAGES_$*)
	touch $@
