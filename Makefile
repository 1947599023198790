# `make demo` shows Berth's main job on real data; `make test` runs every check and every test.
# Each sets up what it needs in .deps and target; nothing is installed on the machine.
SHELL      := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

CARGO  ?= cargo
PYTHON ?= python3
VENV   := .deps/venv
STAMP  := $(VENV)/.installed
LINT   := .deps/lint
BEGAN  := $(shell date +%s)

# Tools that `cargo xtask tools` installed come before the machine's own.
export PATH := $(CURDIR)/.deps/tools/bin:$(PATH)
# A test that needs numpy finds it here; without it such a test would not run at all.
export PYTHONDONTWRITEBYTECODE := 1

.PHONY: help demo demo-check test ci sdk-test venv libtorch packages prerequisites clean lint frameworks

# What the demo runs. `cargo xtask demo` does the same, and would build xtask first.
DEMO := -p berth-cli -p berth-scheduler -p berth-agent -p berth-tests \
    --bin berth --bin berth-scheduler --bin berth-agent --bin demo

# The trainer's part that needs libtorch is checked and tested with all else.
WHOLE := --locked --features berth-train/torch

help: ## this text
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: prerequisites ## train on real data while a leader and an agent are killed; compare to the bit
	@# The packages come while the programs are built.
	@$(MAKE) $(STAMP) & $(CARGO) build --locked --profile quick $(DEMO); wait $$!
	@PATH="$(CURDIR)/$(VENV)/bin:$$PATH" VIRTUAL_ENV="$(CURDIR)/$(VENV)" "$${CARGO_TARGET_DIR:-target}/quick/demo"
	@echo "$$(($$(date +%s) - $(BEGAN))) s in all, building included"

test: prerequisites ## every check, then every test; ends with the runner's summary
	@# Downloads come while the tools are built.
	@$(MAKE) lint $(STAMP) libtorch & $(CARGO) xtask tools; wait $$!
	@$(MAKE) sdk-test
	@$(MAKE) demo-check
	@$(MAKE) ci
	@# Tests with real processes start these. With the tests, so that both are built once, for the same features.
	@$(CARGO) build --quiet $(WHOLE) --bins --tests
	@if [ -n "$${BERTH_TRACES:-}" ]; then \
	    $(CARGO) nextest run $(WHOLE) --no-fail-fast --ignore-default-filter; \
	else \
	    $(CARGO) nextest run $(WHOLE) --no-fail-fast; \
	    echo 'skipped: the tests on recorded workloads. BERTH_TRACES names their folder, see docs/reference/workloads.md'; \
	fi

ci: prerequisites ## the checks alone: format, tidy, arrows, licences, lints, documentation
	@$(CARGO) xtask ci

frameworks: prerequisites ## real frameworks over several agents, with a table; installs several gigabytes
	@$(CARGO) xtask frameworks

packages: prerequisites ## Debian packages into target/debian and a Python wheel into target/wheels
	@$(CARGO) xtask packages

lint: $(LINT)/.installed ## Python code: the usual rules, and types
	@$(LINT)/bin/ruff check --quiet .
	@$(LINT)/bin/mypy --strict --no-error-summary sdk/python/berth

$(LINT)/.installed: tests/lint.txt
	@$(PYTHON) -m venv $(LINT)
	@$(LINT)/bin/python -m pip install --quiet --disable-pip-version-check --requirement $<
	@touch $@

sdk-test: ## tests of the Python package, standard library only
	@PYTHONPATH=sdk/python $(PYTHON) -m unittest discover --start-directory sdk/python/tests

demo-check: prerequisites $(STAMP) ## the demo's training job by itself: kill, resume, compare
	@PYTHONPATH=sdk/python $(VENV)/bin/python -m unittest discover --start-directory examples/digits --pattern 'test_*.py'

venv: $(STAMP) ## the demo's Python packages, into .deps/venv

libtorch: prerequisites ## libtorch for training by gradient, into .deps/libtorch: an installed one, or 0.5 GB
	@$(PYTHON) simulations/train/libtorch.py .deps/libtorch

$(STAMP): examples/digits/requirements.txt
	@echo "installing the demo's Python packages into $(VENV) (once)"
	@$(PYTHON) -m venv $(VENV)
	@$(VENV)/bin/python -m pip install --quiet --disable-pip-version-check --requirement $<
	@touch $@

prerequisites:
	@need() { command -v "$$1" > /dev/null || { echo "error: $$1 is missing. hint: $$2" >&2; exit 1; }; }; \
	need $(CARGO) 'install rustup, then open a new shell; rust-toolchain.toml picks the version'; \
	need cc 'install a C compiler, on Debian or Ubuntu: apt-get install gcc libc6-dev'; \
	need git 'install git'; \
	need $(PYTHON) 'install Python 3.9 or newer'; \
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 9))' \
	    || { echo "error: $(PYTHON) is too old. hint: install Python 3.9 or newer, or set PYTHON" >&2; exit 1; }; \
	$(PYTHON) -c 'import ensurepip, venv' 2> /dev/null \
	    || { echo "error: $(PYTHON) has no venv. hint: on Debian or Ubuntu: apt-get install python3-venv" >&2; exit 1; }

clean: ## removes what was built, keeps the tools and packages in .deps
	@$(CARGO) clean
