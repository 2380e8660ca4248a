# Each target creates the virtual environment .venv if it does not exist.
PYTHON ?= python$(shell cat .python-version)
# The installer of the libraries: pip, or "uv pip", which is faster but ignores pip's configuration.
INSTALLER ?= pip
VENV ?= .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/bkctl
AZURITE := $(CACHE)/azurite
GCS_EMULATOR := $(abspath $(BIN))/fake-gcs-server

.PHONY: release-check long-check jobs-test upstream lock gcs-emulator azurite dist corpus sql-replay sql-forms sweep scale mutants demo test thorough collect soak cluster-test real-data check format lint types imports refscan bench bench-stores bench-publish bench-docs reference picture single-file single-file-lock proto clean
.DEFAULT_GOAL := check

IS_SUPPORTED := -c 'import sys; sys.exit(sys.version_info[:2] not in [(3, 13), (3, 14)])' 2>/dev/null
NEED_PYTHON = $(PYTHON) $(IS_SUPPORTED) || \
	{ echo "bkctl needs Python 3.14 or 3.13, but $(PYTHON) is missing or another version." \
		"Install it (see docs/install.md), or name it with PYTHON=PATH." >&2; exit 1; }

# This also replaces an environment that has an unsupported Python.
NEW_VENV = $(BIN)/python $(IS_SUPPORTED) || \
	{ $(NEED_PYTHON); $(PYTHON) -m venv $$(test ! -e $(VENV)/pyvenv.cfg || echo --clear) $(VENV); }

# The tests import a small part of the libraries, which is compiled then.
$(STAMP): pyproject.toml requirements.lock
	@$(NEW_VENV)
	$(BIN)/pip install --quiet --constraint requirements.lock uv
	$(BIN)/python -m $(INSTALLER) install --quiet --no-compile --requirement requirements.lock
	$(BIN)/python -m $(INSTALLER) install --quiet --no-deps --no-build-isolation --editable .
	$(BIN)/python -m compileall -q bkctl examples
	touch $(STAMP) $(VENV)/.demo

# The demo needs none of the development tools.
$(VENV)/.demo: pyproject.toml requirements.lock
	@$(NEW_VENV)
	$(BIN)/pip install --quiet --no-compile --constraint requirements.lock --editable '.[export]'
	touch $@

lock:  ## pin the newest libraries for all supported Pythons; needs an existing .venv
	$(BIN)/uv pip compile pyproject.toml --extra dev --universal --python-version 3.13 --upgrade \
		--no-annotate --custom-compile-command "make lock" --quiet --output-file requirements.lock

gcs-emulator: $(GCS_EMULATOR)  ## build the Google Cloud Storage emulator for tests; needs Go

$(GCS_EMULATOR):
	GOBIN="$(@D)" go install github.com/fsouza/fake-gcs-server@v1.56.1

AZURITE_VERSION := 3.38.0

azurite: $(AZURITE)/.$(AZURITE_VERSION)  ## install the Azure Blob Storage emulator for tests; needs Node.js 22 or later

$(AZURITE)/.$(AZURITE_VERSION):
	npm install --silent --no-audit --no-fund --no-save --ignore-scripts \
		--prefix "$(AZURITE)" azurite@$(AZURITE_VERSION)
	touch $@

demo: $(VENV)/.demo  ## take a nightly backup, rescue a damaged cluster and undo an accident
	PATH="$(CURDIR)/$(BIN):$$PATH" sh examples/demo.sh

# A test that hangs fails after 15 minutes, and prints the stacks of its threads.
NO_HANG := -o faulthandler_timeout=900 -o faulthandler_exit_on_timeout=true

# Bytecode caching is always enabled, because the tests start about a thousand processes.
# With ALL=1, the slower tests run too, which is faster than `test` and `thorough` in turn.
test: $(STAMP)  ## run the quick tests (a few minutes)
	@$(MAKE) --silent gcs-emulator || echo "Without the GCS emulator, its tests are skipped."
	PYTHONDONTWRITEBYTECODE= $(BIN)/pytest $(NO_HANG) $(if $(ALL),-m "not cluster" -n 4,-m "not thorough and not cluster")

# These tests spend much of their time waiting, so four run at once on any machine.
thorough: $(STAMP)  ## run the slower tests: complete backups, clusters and cloud emulators
	PYTHONDONTWRITEBYTECODE= $(BIN)/pytest -m thorough -n 4

# Compiles the tests once. Otherwise, each worker of a first run compiles all of them.
collect: $(STAMP)
	PYTHONDONTWRITEBYTECODE= $(BIN)/pytest --collect-only -n 0 -qq

soak: $(STAMP)  ## run all tests with every combination and more random rounds (hours)
	BKCTL_SOAK=1 $(BIN)/pytest -m "not cluster"

# A sweep in SWEEP_DIR continues where the last one in that directory stopped.
sweep: $(STAMP) gcs-emulator  ## fail each file call and request in turn (hours); options go in SWEEP
	$(if $(SWEEP_DIR),,rm -rf dist/sweep)
	$(BIN)/python -m tests.sweep "$(or $(SWEEP_DIR),dist/sweep)" $(SWEEP)

REGIONS ?= 100000
SST_FILES ?= 40000

scale: $(STAMP) gcs-emulator  ## rehearse the tutorial's schedule with a large cluster's counts (hours)
	rm -rf dist/scale
	PYTHONDONTWRITEBYTECODE= $(BIN)/python -m tests.rehearsal dist/scale $(REGIONS) $(SST_FILES)

SAMPLE ?= 200
# A regular expression for the modules to draw from.
MODULES ?= .

mutants: $(STAMP)  ## check that the tests catch SAMPLE random changes to the code that decides about data
	PYTHONDONTWRITEBYTECODE= PATH="$(CURDIR)/$(BIN):$$PATH" sh tests/mutants.sh $(SAMPLE) '$(MODULES)'

# BKCTL_CLUSTER_BIN names the programs to test; see CONTRIBUTING.md.
cluster-test: $(STAMP)  ## test against real PD, TiKV, TiDB and br on loopback
	PYTHONDONTWRITEBYTECODE= $(BIN)/pytest tests/integration -n 0 -vv -rsf

jobs-test: $(STAMP)  ## take the nightly backup and the ways back through a real cluster with default settings
	PYTHONDONTWRITEBYTECODE= $(BIN)/pytest tests/integration/test_jobs.py -n 0 -x -vv -rsf --durations 0

# TIDB is a checkout of TiDB's source. BKCTL_CLUSTER_BIN names the programs; options go in CORPUS.
corpus: $(STAMP)  ## export, load, undo and restore the tables of TiDB's own SQL tests (an hour)
	@test -n "$(TIDB)" || { echo "usage: make corpus TIDB=CHECKOUT" >&2; exit 2; }
	rm -rf dist/corpus
	PYTHONDONTWRITEBYTECODE= $(BIN)/python -m tests.corpus "$(TIDB)" dist/corpus $(CORPUS)

# BKCTL_CLUSTER_BIN names a directory with tidb-server.
sql-replay: $(STAMP)  ## run the listed example of each form of SQL statement on a real TiDB (a minute)
	$(BIN)/python -m tests.sql_forms replay

# TESTS has pytest's arguments; by default, all tests that need no cluster run.
sql-forms: $(STAMP)  ## list the new forms of SQL statements in TESTS that a real TiDB accepts
	PYTHONDONTWRITEBYTECODE= $(BIN)/python -m tests.sql_forms record $(TESTS)

# The variables name Git repositories with the release branches. They are only read.
upstream: $(STAMP)  ## list the fields, job types, versions, files and flags that bkctl does not know
	@test -n "$(TIDB_GIT)" -a -n "$(TIKV_GIT)" -a -n "$(KVPROTO_GIT)" || \
		{ echo "usage: make upstream TIDB_GIT=CLONE TIKV_GIT=CLONE KVPROTO_GIT=CLONE" >&2; exit 2; }
	$(BIN)/python -m tests.upstream "$(TIDB_GIT)" "$(TIKV_GIT)" "$(KVPROTO_GIT)"

# SETS selects data sets; see examples/real/README.md.
real-data: $(STAMP)  ## record examples/real again, with the programs in BKCTL_CLUSTER_BIN
	$(BIN)/python -m tests.integration.record $(SETS)

check: format lint types imports collect  ## run all static checks and tests
	$(MAKE) test ALL=1

format: $(STAMP)
	$(BIN)/ruff format --check .

lint: $(STAMP)
	$(BIN)/ruff check .

types: $(STAMP)
	$(BIN)/mypy

imports: $(STAMP)
	$(BIN)/lint-imports
	$(BIN)/python -m tests.static.imports

BASELINE := dist/refscan

refscan: $(BASELINE)  ## build the benchmark's baseline; needs g++, librocksdb-dev and libssl-dev

$(BASELINE): examples/benchmark/refscan.cc
	mkdir -p $(@D)
	$(CXX) -O2 -std=c++23 -Wall -o $@ $< -lrocksdb -lcrypto -lpthread

# The baseline runs only if it has been built.
bench: $(STAMP)  ## run the benchmark; add options with BENCH="--codec all --runs 5"
	PYTHONDONTWRITEBYTECODE= PATH="$(abspath $(dir $(BASELINE))):$$PATH" $(BIN)/bkctl bench $(BENCH)

# STORES is the directory of the benchmark's real stores. BKCTL_CLUSTER_BIN names the programs.
# The production-shaped store has 98% of its full size, so that 20,000 open files are enough.
STORES ?= dist/stores

bench-stores: $(STAMP)  ## write the benchmark's real stores
	$(BIN)/python -m tests.integration.benchmark_stores "$(STORES)"

bench-publish: $(STAMP) $(BASELINE)  ## measure the data of docs/benchmark.md, on a quiet machine
	PYTHONDONTWRITEBYTECODE= REFSCAN="$(BASELINE)" $(BIN)/bkctl bench --output docs/benchmark.json \
		--db "real tables=$(STORES)/imported" --db "real tables in LZ4=$(STORES)/compacted" \
		--store own,versions --rows 3000000 --measure incremental,restore,verify,export,scan $(BENCH)
	PYTHONDONTWRITEBYTECODE= $(BIN)/python -m tests.bench.production "$(STORES)/production" \
		--rows 19600000 --runs 1 --output docs/benchmark-production.json

bench-docs: $(STAMP)  ## generate the figures of the benchmark page from that data
	$(BIN)/python -m tests.bench.page

reference: $(STAMP)  ## generate docs/reference.md from the --help output
	$(BIN)/python -m tests.docs.reference

picture: $(STAMP)  ## generate docs/progress.svg from the terminal output of a real backup
	$(BIN)/python -m tests.docs.picture

# The CPU architectures of the single file: x86_64, aarch64 or both.
MACHINE ?= x86_64
# The gzip level. Level 1 builds faster, and gives a larger file.
LEVEL ?= 6
SINGLE_FILE_VENV := .single-file-venv

# Any python3 from 3.13 on will do. It starts outside the project, where pyenv does not insist on .python-version.
$(SINGLE_FILE_VENV)/.installed: examples/rescue/tools.txt
	@cd / && python3 -c 'import sys; sys.exit(sys.version_info < (3, 13))' || \
		{ echo "Building the single file needs Python 3.13 or later as python3." >&2; exit 1; }
	cd / && python3 -m venv --clear "$(abspath $(SINGLE_FILE_VENV))"
	$(SINGLE_FILE_VENV)/bin/pip install --quiet --no-compile --requirement $<
	touch $@

single-file: $(SINGLE_FILE_VENV)/.installed  ## build dist/bkctl-VERSION-MACHINE, one file with its own Python
	$(SINGLE_FILE_VENV)/bin/python -m examples.rescue.pack --level $(LEVEL) $(MACHINE)

dist: $(STAMP) single-file  ## build the wheel, the source archive and the single file, and try each
	$(BIN)/python -m hatchling build
	sh tests/examples/try_dist.sh "$$($(BIN)/python -m hatchling version)"

# BKCTL_CLUSTER_BIN names the newest cluster programs; the repositories are as for `upstream`.
release-check: $(STAMP)  ## run the checks that every release must pass (at most 90 minutes)
	$(BIN)/python -m tests.release release dist/release

# OLDEST_BIN names the oldest cluster programs, and TIDB is as for `corpus`.
long-check: $(STAMP)  ## run all cluster tests, the corpus, the scale test and the sweep (many hours)
	$(BIN)/python -m tests.release long dist/release

single-file-lock: $(SINGLE_FILE_VENV)/.installed  ## pin the newest packages for the single file
	$(SINGLE_FILE_VENV)/bin/python -m examples.rescue.lock

# Generated code refuses a protobuf or grpcio that is older than its generator, so the lower bounds
# in pyproject.toml must follow grpcio-tools.
PROTO_VENV := .proto-venv
GRPC_PROTOS := $(addprefix bkctl/codec/proto/,pdpb.proto tikvpb.proto import_service.proto backup_service.proto debug_service.proto etcd.proto)

proto:  ## generate the protobuf code again after a change in bkctl/codec/proto
	@$(NEED_PYTHON)
	$(PYTHON) -m venv $(PROTO_VENV)
	$(PROTO_VENV)/bin/pip install --quiet 'grpcio-tools==1.86.1' 'mypy-protobuf==5.1.0'
	$(PROTO_VENV)/bin/python -m grpc_tools.protoc -I. --python_out=. --pyi_out=. bkctl/codec/proto/*.proto
	PATH="$(CURDIR)/$(PROTO_VENV)/bin:$$PATH" $(PROTO_VENV)/bin/python -m grpc_tools.protoc -I. \
		--grpc_python_out=. --mypy_grpc_out=only_sync:. $(GRPC_PROTOS)
	rm -rf $(PROTO_VENV)

clean:
	rm -rf $(VENV) $(PROTO_VENV) $(SINGLE_FILE_VENV) dist mutants .mypy_cache .pytest_cache .ruff_cache .hypothesis
