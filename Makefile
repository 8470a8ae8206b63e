.DEFAULT_GOAL := help
# With NEWEST=1, a target uses Python 3.15 and an environment of its own.
PYTHON ?= $(if $(NEWEST),build/python/bin/python,python3)
BASE_PORT ?= 7700
VENV := $(if $(NEWEST),build/venv-newest,.venv)
BIN := $(VENV)/bin
PIP := $(BIN)/pip install --quiet --disable-pip-version-check
MKDOCS := NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs
REPORT = $@
PYTEST = $(BIN)/python -m pytest --quiet --durations 10 --junit-xml="$(CURDIR)/build/reports/$(REPORT).xml" --dist worksteal --numprocesses
# Tests use a build without the C compiler's optimisations, which take most of the time to compile.
BUILD := build/$(if $(SOAK),compiled,unoptimised)
CORE_TESTS = $(shell grep ^tests tests/core.txt)
FAST_TESTS := tests/unit tests/simulation tests/faults tests/fuzz benchmarks/tests/test_features.py
COMPILED_TESTS := $(addprefix tests/unit/,client contracts frontends node persistence resp rpc server store test_clock.py test_ring.py) tests/e2e/cli/test_simulate.py tests/e2e/resp/test_against_valkey.py tests/e2e/importers/test_rdb.py tests/e2e/importers/test_redis_dump.py
# These never wait for a real clock, so they pass with any share of a core.
MODEL_TESTS := tests/model tests/simulation tests/unit/membership
export TRACES_DIR ?= $(CURDIR)/../shared/traces
export PATH := $(CURDIR)/.tools/kubernetes/bin:$(PATH):$(CURDIR)/.tools/valkey/bin
# Otherwise each of the hundreds of processes that the tests start would compile all source again.
unexport PYTHONDONTWRITEBYTECODE
# uv takes a tenth of pip's time, but ignores pip's settings. So pip installs for users with their own index, and if uv fails.
install = { ! $(BIN)/pip config list | grep -q index && $(BIN)/uv pip install --quiet --python $(BIN)/python $(1); } || $(PIP) $(1)
# In a variable, because `call` would split it at the comma.
TO_RUN := '.[server,lua]'
RESOLVE = $(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.14 --no-emit-index-url
LOCK = $(RESOLVE) --generate-hashes --no-annotate --custom-compile-command "make lock"
# Locks the project's dependencies with the extra `server`, and the extras $(2).
lock = $(LOCK) $(addprefix --extra ,server $(2)) pyproject.toml --constraint build/versions.txt --output-file $(1)
# The files of end-to-end tests with a marker. Each pytest process would otherwise import all others too.
marked = $(shell grep -rlF --include '*.py' pytest.mark.$(1) tests/e2e)

.PHONY: help run demo demo-grpc demo-feed test test-all core unit newest compiled models slow java network alone simulate faults accidents soak recipes fuzz lint types arch breaking scan bench docs docs-serve proto proto-go proto-typescript settings redis-commands runbook version sync-client lock wheels tools clean
# Two runs of tests with time limits must not share the cores.
.NOTPARALLEL:

# Lists the targets whose comment begins with ##.
help:
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-10s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
	@echo "CONTRIBUTING.md describes the other targets."
run: $(VENV)/run ## Start three nodes on this machine (Ctrl-C stops them; BASE_PORT=8700 for other ports)
	@$(BIN)/cacheservice cluster --nodes 3 --base-port $(BASE_PORT)
demo: $(VENV)/run ## Simulate a service with a slow database on those nodes, for their status page (FORGET=1 for stale entries)
	@$(BIN)/cacheservice demo --target 127.0.0.1:$(BASE_PORT) $(if $(FORGET),--forget)
demo-grpc: $(VENV)/test ## Cache a small gRPC service by declaring it in its proto file, and call it with grpcurl
	@PATH="$$PATH:$(CURDIR)/.tools" $(BIN)/python clients/examples/grpc_service/demo.py
demo-feed: $(VENV)/run ## Start a social feed with services in four languages (needs Go, Node.js, Java and Maven)
	cd clients/typescript && { [ node_modules/.package-lock.json -nt package-lock.json ] || npm ci --ignore-scripts; } && npm run --silent build
	cd clients/java && mvn --batch-mode --quiet --projects client compile dependency:build-classpath -Dmdep.outputFile=target/class-path.txt
	@$(BIN)/python clients/examples/feed_services/demo.py
test: lint arch core ## Check style and imports, and test the core and each feature's main path (a minute)
# The steps of test-all and of CI after `make test`. CI runs the untimed ones beside the timed ones and `compiled`.
STEPS_first := newest breaking
STEPS_build := $(BUILD)/made
STEPS_untimed := models
STEPS_timed := types network java slow
STEPS_compiled := compiled
STEPS_last := alone
steps-%: FORCE
	@echo $(STEPS_$*)
test-all: ## Run all checks and tests (over half an hour on two cores; SOAK=1 makes the same tests longer)
	$(MAKE) test NEWEST=1
	$(MAKE) $(foreach part,first build untimed timed compiled last,$(STEPS_$(part)))

# The order of sets, and the places of keys in a store, depend on the hashes of strings.
core unit compiled models slow network alone simulate: export PYTHONHASHSEED ?= $(if $(SOAK),random,0)
core: $(VENV)/test # Run the fast tests that tests/core.txt lists
	$(PYTEST) 2 -m "not slow and not simulation" $(CORE_TESTS)
unit: $(VENV)/test # Run all fast tests (three minutes)
	$(PYTEST) 3 -m "not slow and not simulation" $(FAST_TESTS) $(IGNORED:%=--ignore=%)
newest: # Run the fast tests that `make test NEWEST=1` leaves out, on Python 3.15 (needs micromamba)
	@$(MAKE) unit NEWEST=1 REPORT=$@ IGNORED="$(CORE_TESTS)"
compiled: $(BUILD)/made .venv-proto/done .tools/done # Compile the hot path (needs a C compiler), and run its fast and slow tests
	cd $(BUILD) && EXAMPLES=full "$(CURDIR)"/$(PYTEST) 3 $(if $(SOAK),--dist loadgroup) -m "not simulation" $(COMPILED_TESTS)
models: $(VENV)/dev # Run the model checker, the slow simulations, and a sample of `make simulate`
	EXAMPLES=full $(PYTEST) 2 -m "(slow or hypothesis) and not simulation or sampled" --timeout 1500 $(MODEL_TESTS)
slow: $(VENV)/dev .venv-proto/done .tools/done # Run the tests of the other folders, among them the end-to-end tests
	EXAMPLES=full $(PYTEST) 4 -m "not (simulation or network or alone or java)" $(addprefix --ignore=,$(COMPILED_TESTS) $(MODEL_TESTS)) --timeout 600
java: $(VENV)/dev .venv-proto/done .tools/done # Lint and test clients/java, and run the conformance tests against it (needs Maven and Go)
	cd clients/java && mvn --batch-mode --no-transfer-progress spotless:check checkstyle:check
	cd clients/java && mvn --batch-mode --quiet package dependency:build-classpath -Dmdep.outputFile=target/class-path.txt -Dpython="$(abspath $(BIN))/python"
	$(BIN)/python -m pytest --quiet tests/e2e/languages/test_plain_callers.py $(call marked,java) -k java
	ADAPTERS=java SERVERS=java $(PYTEST) 3 clients/conformance --timeout 600
	ADAPTERS=python,java SERVERS=python,go,java $(subst $(REPORT).xml,$(REPORT)-shared.xml,$(PYTEST)) 0 clients/conformance -k "languages or 300_callers or servers"
network: $(VENV)/dev .venv-proto/done .tools/done # Run the tests with network faults and pods (needs root)
	$(PYTEST) 3 -m "network and not alone" $(call marked,network)
alone: $(VENV)/dev .tools/done # Run the tests that need an otherwise idle machine (needs root)
	$(PYTEST) 0 -m alone $(call marked,alone)
simulate: $(VENV)/test # Run 1,000 simulated clusters with faults (over an hour; SEEDS=500 for 2,500)
	SEEDS=$(or $(SEEDS),200) $(PYTEST) 2 -m simulation --timeout 1200 tests/simulation
faults: $(VENV)/test $(if $(STRICT),.tools/done) ## Check the consistency of real nodes under faults (an hour; needs root; see tests/faults)
	@$(BIN)/python -m tests.faults $(SCENARIOS) $(SECONDS:%=--seconds %) $(JOBS:%=--jobs %) \
	    $(if $(STRICT),--strict) $(if $(BUSY),--busy) $(if $(REDIS),--redis) $(if $(EXPLAIN),--explain)
accidents: $(VENV)/test ## Measure outages and lost entries of real nodes in accidents (ten minutes; needs root; see tests/faults)
	@$(BIN)/python -m tests.faults.accidents $(SCENARIOS) $(JOBS:%=--jobs %) \
	    $(if $(REDIS),--redis $(if $(filter only,$(REDIS)),only,beside)) $(if $(EXPLAIN),--explain)
soak: $(VENV)/dev .tools/done ## Run applications on the recommended Helm values through an operator's weeks (an hour; needs root; see tests/soak)
	@$(BIN)/python -m tests.soak $(SECONDS:%=--seconds %) $(MINUTES:%=--minutes %) $(if $(PATIENT),--patient)
recipes: $(VENV)/dev # Generate, build and run the stubs in clients/stubs (see docs/guides/other-languages.md for what they need)
	SOAK=1 $(PYTEST) 0 tests/e2e/languages/test_recipes.py
fuzz: $(VENV)/test # Feed the parsers with random bytes (ten minutes; SECONDS=60 for less)
	$(PIP) atheris==3.1.0 && $(BIN)/python -m tests.fuzz $(or $(SECONDS),600)
lint: $(VENV)/test # Check style and the proto files
	$(BIN)/ruff check && $(BIN)/ruff format --check && $(BIN)/buf lint
types: $(VENV)/dev # Check types
	$(BIN)/mypy
arch: $(VENV)/test # Check which part imports which
	$(BIN)/lint-imports
breaking: $(VENV)/test # Check that the proto files stay compatible with the frozen contract
	$(BIN)/buf breaking --against ".git#ref=$$(cat proto/BASELINE)"
scan: .tools/done # Check the manifests and the Helm chart against Checkov's policies
	PYTHON=$(PYTHON) deploy/scan.sh
bench: $(if $(NAME),$(VENV)/benchmark build/compiled/made .venv-proto/done .tools/done) ## Measure the compiled build: NAME=capacity ARGS=--help; without NAME, list the benchmarks
	@$(if $(NAME),cd build/compiled && "$(CURDIR)"/$(BIN)/python,$(PYTHON)) -m benchmarks $(NAME) $(ARGS)

docs: $(VENV)/docs # Build the documentation site in build/site; fails on a broken link
	$(MKDOCS) build --strict $(SITE:%=--site-dir %)
docs-serve: $(VENV)/docs ## Show the documentation site at http://127.0.0.1:8000
	$(MKDOCS) serve
proto: .venv-proto/done ## Generate the Python stubs from proto/
	.venv-proto/bin/python scripts/generate_stubs.py .
proto-go: .venv-proto/done .tools/done # Generate the stubs in clients/go, and those of a benchmark
	clients/go/generate.sh
	benchmarks/client/responses/go/generate.sh
proto-typescript: $(VENV)/test # Generate the stubs in clients/typescript/src/generated from proto/
	cd clients/typescript && npm ci --ignore-scripts && PATH="$(CURDIR)/$(BIN):$$PATH" npm run generate
settings: $(VENV)/dev # Generate the table in docs/reference/settings.md and the schema of the chart's values
	$(BIN)/python -m scripts.write_settings
redis-commands: $(VENV)/dev # Generate the tables in docs/reference/redis-commands.md
	$(BIN)/python -m scripts.write_redis_commands
runbook: $(VENV)/test # Generate the copy of the runbook that nodes serve
	$(BIN)/python -m scripts.write_runbook
version: # Copy the version in pyproject.toml to the clients, the chart, the manifests and the samples
	$(PYTHON) -m scripts.write_version
sync-client: $(VENV)/test # Generate cacheservice/client/sync/generated.py from the async methods
	$(BIN)/python -m scripts.write_sync_client
# The groups share an environment, and the image has what was tested, so their versions are chosen together.
lock: $(VENV)/made # Update the versions and hashes of the packages in the image and in the dependency groups
	mkdir -p build && $(RESOLVE) --all-extras --group dev --group benchmark pyproject.toml --output-file build/versions.txt
	$(call lock,deploy/image/requirements.txt,import lua mysql postgres)
	$(call lock,requirements/test.txt) --group test
	$(call lock,requirements/docs.txt) --group docs
	$(call lock,requirements/dev.txt,mysql sql) --group dev
	$(call lock,requirements/benchmark.txt,mysql) --group benchmark
	$(LOCK) --group stubs --output-file requirements/stubs.txt
wheels: $(VENV)/made # Build compiled wheels for this machine's processor (on Linux needs Docker or Podman)
	$(PIP) cibuildwheel==4.4.0
	$(BIN)/cibuildwheel --output-dir build/wheels
tools: .tools/done # Install programs for the end-to-end tests (needs micromamba and Go)
clean: ## Remove everything that these targets have made
	rm -rf .venv .venv-proto .tools build .mypy_cache .pytest_cache .ruff_cache .import_linter_cache

$(VENV)/made: | $(if $(NEWEST),build/python)
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 14) or sys.exit("cacheservice needs Python 3.14 or later, but %s is %s. Name another one: make run PYTHON=python3.15" % (sys.executable, sys.version.split()[0]))'
	$(PYTHON) -m venv $(VENV) || { rm -rf $(VENV); exit 1; }
	$(PIP) uv==0.14.1; touch $@
$(VENV)/run: $(VENV)/made pyproject.toml
	@echo "Installing into $(VENV)" && { $(call install,--editable $(TO_RUN)); } && touch $@
$(addprefix $(VENV)/,test dev docs benchmark): $(VENV)/%: $(VENV)/made requirements/%.txt pyproject.toml
	@echo "Installing the group $* into $(VENV)" && { $(call install,--no-deps --require-hashes --requirement requirements/$*.txt); }
	@{ $(call install,--no-deps --editable .); } && touch $(VENV)/run $@
.venv-proto/done: requirements/stubs.txt
	$(PYTHON) -m venv .venv-proto && .venv-proto/bin/pip install --quiet --disable-pip-version-check --no-deps --require-hashes --requirement $< && touch $@
build/python:
	micromamba create --yes --quiet --channel conda-forge --prefix "$(CURDIR)/$@" python=3.15
.tools/done: tests/e2e/install_tools.sh $(wildcard tests/faults/porcupine/*)
	$<
# Rewritten only when the package differs, so that a deleted file causes a new build, and a new __pycache__ does not.
build/sources: FORCE
	@mkdir -p build && find cacheservice deploy/wheel pyproject.toml -name __pycache__ -prune -o -type f -exec cksum {} + | sort > $@.new && { cmp -s $@.new $@ || mv $@.new $@; }
build/compiled/unpacked build/unoptimised/unpacked: build/%/unpacked: build/sources | $(VENV)/made
	rm -rf $(@D)
	HATCH_BUILD_HOOKS_ENABLE=true $(if $(filter unoptimised,$*),MYPYC_OPT_LEVEL=0) $(BIN)/pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir $(@D)/dist .
	$(BIN)/python -m zipfile --extract $(@D)/dist/*.whl $(@D) && rm -r $(@D)/*.dist-info
	ln -s $(addprefix ../../,README.md deploy docs clients proto .tools .venv-proto) $(@D) && touch $@
# Tests and benchmarks use the package that lies beside them, so they are copied there. Their bytecode stays.
build/compiled/made build/unoptimised/made: build/%/made: build/%/unpacked $(VENV)/dev FORCE
	@mkdir -p $(@D)/tests $(@D)/benchmarks && find $(@D)/tests $(@D)/benchmarks -type f ! -name '*.pyc' -delete
	@tar -cf - --exclude __pycache__ pyproject.toml tests benchmarks | tar -xf - -C $(@D) && touch $@
FORCE:
