.DEFAULT_GOAL := help
PYTHON ?= python3
BASE_PORT ?= 7700
BIN := .venv/bin
PIP := $(BIN)/pip install --quiet --disable-pip-version-check
IN_COMPILED := export TRACES_DIR="$${TRACES_DIR:-$(CURDIR)/../shared/traces}" && cd build/compiled && ../../$(BIN)/python
PODS := tests/e2e/test_pods.py
COMPILED_TESTS := tests/e2e/cli/test_simulate.py tests/unit/client tests/unit/contracts tests/unit/frontends tests/unit/persistence tests/unit/rpc tests/unit/node tests/unit/server tests/unit/store tests/unit/test_clock.py tests/unit/test_ring.py

# Installs the project with some extras. uv takes a tenth of pip's time, but ignores pip's settings. So pip installs for
# users with an index of their own, and wherever uv fails.
install = { ! $(BIN)/pip config list | grep -q index && $(BIN)/uv pip install --quiet --python $(BIN)/python --editable '.$(1)'; } || $(PIP) --editable '.$(1)'
RUN_EXTRAS := [server]
DEV_EXTRAS := [server,dev]
BENCH_EXTRAS := [server,benchmark]

# Otherwise each of the hundreds of processes that the tests start would compile all source again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help run test slow longer compiled simulate fuzz unit lint types arch breaking scan bench proto settings lock wheels tools clean

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-9s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
run: .venv/run ## Start three nodes on this machine (Ctrl-C stops them; BASE_PORT=8700 for other ports)
	@$(BIN)/cacheservice cluster --nodes 3 --base-port $(BASE_PORT)

test: lint types arch unit ## Check style, types and imports, and run the test suite
# The tests with pods run last and alone: an update loses more entries on a busy machine.
slow: longer compiled ## Run the long tests, and the tests of the compiled build
	$(BIN)/pytest -m "slow and not simulation" $(PODS) --timeout 600
longer: .venv/dev .venv-proto/done .tools/done
	$(BIN)/pytest -m "slow and not simulation" $(COMPILED_TESTS:%=--ignore %) --ignore $(PODS) --numprocesses 4 --dist worksteal --timeout 600
compiled: build/compiled/made ## Compile the hot path (needs a C compiler), and test it
	$(IN_COMPILED) -m pytest -m "not simulation" --numprocesses 3 --dist loadgroup $(COMPILED_TESTS)
simulate: .venv/dev ## Run 1,000 simulated clusters with faults (twenty minutes; SEEDS=500 for more)
	SEEDS=$(or $(SEEDS),200) $(BIN)/pytest -m simulation --numprocesses 2 --timeout 1200
fuzz: .venv/dev ## Feed the parsers with random bytes (ten minutes; SECONDS=60 for less)
	$(PIP) atheris==3.0.0
	$(BIN)/python -m tests.fuzz $(or $(SECONDS),600)
unit: .venv/dev .venv-proto/done .tools/done ## Run the test suite alone
	$(BIN)/pytest -m "not slow and not simulation" --numprocesses 4 --dist worksteal
lint: .venv/dev ## Check style and the proto files
	$(BIN)/ruff check && $(BIN)/ruff format --check && $(BIN)/buf lint
types: .venv/dev ## Check types
	$(BIN)/mypy
arch: .venv/dev ## Check which part imports which
	$(BIN)/lint-imports
breaking: .venv/dev ## Check that the proto files stay compatible with those on main
	$(BIN)/buf breaking --against '.git#branch=main'
scan: .tools/done ## Check the manifests and the Helm chart against Checkov's policies
	PYTHON=$(PYTHON) deploy/scan.sh

bench: $(if $(NAME),build/compiled/made .venv-proto/done .tools/done) ## Measure the compiled build: NAME=peers ARGS=--help; without NAME, list the benchmarks
	@$(if $(NAME),{ $(call install,$(BENCH_EXTRAS)); } && $(IN_COMPILED),$(PYTHON)) -m benchmarks $(NAME) $(ARGS)

proto: .venv-proto/done ## Generate the stubs in cacheservice/v1 from proto/
	.venv-proto/bin/python tests/generate_stubs.py cacheservice/v1
settings: .venv/dev ## Generate the table in docs/settings.md and the schema of the chart's values
	$(BIN)/python -m tests.write_settings
lock: .venv/dev ## Update the versions and hashes that the image installs
	{ head -1 deploy/image/requirements.txt; $(BIN)/uv pip compile --quiet --upgrade --generate-hashes --universal --python-version 3.13 \
	    --no-header --no-emit-index-url --extra server --extra import pyproject.toml; } > build-requirements.txt
	mv build-requirements.txt deploy/image/requirements.txt
wheels: .venv/made ## Build compiled wheels for this machine's processor (on Linux needs Docker or Podman)
	$(PIP) cibuildwheel==4.4.0
	$(BIN)/cibuildwheel --output-dir build/wheels
tools: .tools/done ## Install the Go tools that some tests use
clean: ## Remove everything that these targets have made
	rm -rf .venv .venv-proto .tools build .mypy_cache .pytest_cache .ruff_cache .import_linter_cache

.venv/made:
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 11) or sys.exit("cacheservice needs Python 3.11 or later, but %s is %s. Name another one: make run PYTHON=python3.13" % (sys.executable, sys.version.split()[0]))'
	$(PYTHON) -m venv .venv || { rm -rf .venv; exit 1; }
	-$(PIP) uv==0.13.15
	@touch $@
.venv/run: .venv/made pyproject.toml
	@echo "Installing into .venv" && { $(call install,$(RUN_EXTRAS)); } && touch $@
.venv/dev: .venv/made pyproject.toml
	@{ $(call install,$(DEV_EXTRAS)); } && touch .venv/run $@
# The stubs are generated with the oldest supported protobuf, which newer tools cannot share an environment with.
.venv-proto/done: tests/stub_tools.txt
	$(PYTHON) -m venv .venv-proto && .venv-proto/bin/pip install --quiet --disable-pip-version-check --requirement $< && touch $@
.tools/done: tests/e2e/go_tools.txt
	@if command -v go > /dev/null; then echo "Building the Go tools" && GOBIN="$(CURDIR)/.tools" xargs -n 1 go install < $< && touch $@; \
	else echo "There is no go on the PATH: tests that need it are skipped"; fi
# Depends on the folders too, because only they show that a file was deleted.
build/compiled/made: .venv/dev pyproject.toml README.md deploy/wheel/compiler_flags.py $(shell find cacheservice tests benchmarks -name __pycache__ -prune -o -print)
	rm -rf build/compiled && mkdir -p build/compiled
	tar -cf - --exclude __pycache__ pyproject.toml README.md cacheservice tests benchmarks | tar -xf - -C build/compiled
	ln -s ../../deploy ../../docs ../../examples ../../proto ../../.tools ../../.venv-proto build/compiled
	cd build/compiled && HATCH_BUILD_HOOKS_ENABLE=true nice ../../$(BIN)/pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir dist .
	@touch $@
