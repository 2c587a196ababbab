# From a fresh clone you need only make and Python 3.11 or newer; slow tests fetch their servers.
# The virtual environment is made on first use, and again when pyproject.toml changes. `serve`
# installs only the broker into it; the other targets add the development tools.

ADDR ?= 127.0.0.1:6754
DATA ?= data
VENV ?= .venv
BIN := $(VENV)/$(if $(filter Windows_NT,$(OS)),Scripts,bin)
READY := $(VENV)/ready
SERVING := $(VENV)/serving
LOWEST := $(VENV)/lowest
INSTALL = $(BIN)/python -m pip install --quiet --disable-pip-version-check
MYPY_CACHE = .mypy_cache
NEWEST_PYTHON := 3.15
# The slow tests of code that depends on interpreter internals; see docs/dependencies.md.
INTERPRETER_TESTS := tests/interrupts tests/processes tests/supervisor
# The part of `test-newest` that CI runs. It includes every test that an older Python skips.
NEWEST_FAST_SAMPLE := tests/runtime tests/tasks tests/joins tests/receiver/test_values.py tests/contract/test_send_batching.py
NEWEST_SLOW_SAMPLE := tests/interrupts/test_signals.py tests/processes/test_forks.py tests/supervisor/test_hosting.py
ON_NEWEST = python=$$(sh tools/get_python.sh $(NEWEST_PYTHON)) && \
	PYTHON=$$python $(MAKE) VENV=$(VENV)/python$(NEWEST_PYTHON)
# Many tests wait for the disk or for other processes, so four at a time keep two cores busy.
PYTEST_OPTIONS := -n 4 --dist worksteal -q --durations=15
PYTEST := $(BIN)/pytest $(PYTEST_OPTIONS)
# Tests with short real timeouts follow the others, with a core each. Status 5 means "no such test".
PARALLEL_PHASE = $(PYTEST) -m '$(1) and not realtime' $(SLOW) || [ $$? = 5 ]
REALTIME_PHASE = $(PYTEST) -n 2 -m '$(1) and realtime' $(SLOW) || [ $$? = 5 ]
# The tests whose seeds are fixed in CI, and random in `test-release`.
SEEDED_TESTS := tests/chaos tests/crash tests/expr/test_json.py tests/expr/test_properties.py \
	tests/observation/test_workload.py
# A working environment keeps its Python, because a second version would not see its packages.
MAKE_VENV = $(BIN)/python -m pip --version >/dev/null 2>&1 || sh tools/make_venv.sh $(VENV)

# Without byte code, every process that a test starts would compile mqlite again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help serve test test-newest test-newest-sample test-slow test-slow-parallel test-slow-realtime test-release test-previous test-repeats test-random test-windows programs servers newest-environment test-libsql test-lowest check format sql bench fuzz chaos soak docs dist clean

help:
	@echo 'make serve        run a broker on $(ADDR) with its database in $(DATA)/'
	@echo 'make test         run the fast tests: a few minutes, no server or browser'
	@echo 'make test-newest  run the fast, interrupt, process and supervisor tests on Python $(NEWEST_PYTHON)'
	@echo 'make test-slow    run all other tests, with PostgreSQL, libSQL and a browser'
	@echo 'make test-release run the tests of the previous release on this checkout, and what CI omits'
	@echo 'make test-windows run the README, a worker, the broker and some tests on Windows Python in Wine'
	@echo 'make test-libsql  run all tests of the contract on libSQL, of which make test-slow runs a part'
	@echo 'make test-lowest  run those of the broker with the lowest versions of what it needs'
	@echo 'make check        formatting, lint, types, import rules'
	@echo 'make format       let ruff format and fix what it can'
	@echo 'make sql          update docs/schema.sql, and the snapshot of the SQL that PostgreSQL gets'
	@echo 'make bench        run the benchmarks'
	@echo 'make fuzz         throw a million mutated filters at the filter language'
	@echo 'make chaos        kill brokers and programs on one PostgreSQL database for five minutes'
	@echo 'make soak         keep a broker under load for an hour: nothing may be lost, or grow'
	@echo 'make docs         build the documentation into site/'
	@echo 'make dist         build the wheel and the source archive into dist/'

serve: $(SERVING)
	@echo 'another address: make serve ADDR=127.0.0.1:6755'
	@# The messages are for nobody else on this machine, also where files were made before.
	@umask 077 && mkdir -p $(DATA) && find $(DATA)/ -name 'mq.db*' -exec chmod go= {} + && \
		MQLITE_DB=file:$(DATA)/mq.db exec $(BIN)/mqlite serve --addr $(ADDR)

test: $(READY)
	$(PYTEST) -m 'not slow' $(FAST)

test-newest:
	$(ON_NEWEST) test test-slow SLOW='$(INTERPRETER_TESTS)'

test-newest-sample:
	$(ON_NEWEST) test test-slow FAST='$(NEWEST_FAST_SAMPLE)' SLOW='$(NEWEST_SLOW_SAMPLE)'

newest-environment:
	$(ON_NEWEST) servers

# A program that cannot be had skips its tests; with CI=true it fails them. uWSGI embeds the Python
# that built it, so a wheel from pip's cache may belong to another one.
servers: $(READY)
	-@$(INSTALL) --no-cache-dir --group servers

programs: servers
	-@sh tools/get_programs.sh

test-slow: programs
	$(call PARALLEL_PHASE,slow and not repeat)
	$(call REALTIME_PHASE,slow and not repeat)

test-slow-parallel: programs
	$(call PARALLEL_PHASE,slow and not repeat)

test-slow-realtime: programs
	$(call REALTIME_PHASE,slow and not repeat)

test-release: test-previous test-repeats test-random test-newest test-windows

test-previous: programs
	PYTHONPATH=tests $(BIN)/python -m released.previous_tests $(PYTEST_OPTIONS) $(SLOW)

test-repeats: programs
	$(call PARALLEL_PHASE,repeat)
	$(call REALTIME_PHASE,repeat)

test-random: programs
	MQLITE_RANDOM_SEEDS=1 $(PYTEST) $(SEEDED_TESTS)

test-windows:
	sh tools/test_windows.sh

test-libsql: $(READY)
	-@sh tools/get_programs.sh
	$(BIN)/pytest -n 2 -q -m libsql tests/contract tests/receiver tests/observation

test-lowest: $(LOWEST)/ready
	-@sh tools/get_programs.sh
	$(LOWEST)/bin/python -m pytest -n 2 -q tests/contract tests/broker

check: $(READY)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy --cache-dir $(MYPY_CACHE)
	$(BIN)/mypy --platform darwin --cache-dir $(MYPY_CACHE)/darwin
	$(BIN)/mypy --platform win32 --cache-dir $(MYPY_CACHE)/win32
	$(BIN)/lint-imports

format: $(READY)
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

sql: $(READY)
	PYTHONPATH=tests $(BIN)/python -m plans.snapshot
	PYTHONPATH=tests $(BIN)/python -m plans.schema

bench: $(READY)
	$(BIN)/python -m bench

fuzz: $(READY)
	PYTHONPATH=tests $(BIN)/python -m expr.fuzz --inputs 1000000

chaos: $(READY)
	PYTHONPATH=tests $(BIN)/python -m chaos.storm --seconds 300

soak: $(READY)
	PYTHONPATH=tests $(BIN)/python -m chaos.soak

docs: $(VENV)/docs
	$(BIN)/python tools/check_docs.py
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going --fresh-env docs site
	@echo 'site/index.html'

# The wheel is built from the source archive, which so is known to be complete.
dist: $(READY)
	$(INSTALL) 'build>=1.2'
	rm -rf dist
	$(BIN)/python -m build --outdir dist

clean:
	rm -rf $(VENV) site dist .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis

$(SERVING): pyproject.toml tools/find_python.sh
	$(MAKE_VENV)
	$(INSTALL) --editable '.[broker]'
	@touch $@

$(READY): pyproject.toml tools/find_python.sh
	$(MAKE_VENV)
	$(INSTALL) --upgrade 'pip>=25.1'
	$(INSTALL) --editable '.[broker,mcp,postgres]' --group dev
	@touch $(SERVING) $@

# Only uv can resolve to the lowest versions, and some of those know no newer Python.
$(LOWEST)/ready: pyproject.toml tools/find_python.sh
	rm -rf $(LOWEST) && PYTHON=python3.11 sh tools/make_venv.sh $(LOWEST)
	$(LOWEST)/bin/python -m pip install --quiet --disable-pip-version-check uv
	$(LOWEST)/bin/uv pip install --quiet --python $(LOWEST)/bin/python \
		--resolution lowest-direct --editable '.[broker,mcp,postgres]'
	$(LOWEST)/bin/uv pip install --quiet --python $(LOWEST)/bin/python --group dev
	@touch $@

$(VENV)/docs: $(READY)
	$(INSTALL) --group docs
	@touch $@
