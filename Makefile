# bkctl's doors: each target makes its own .venv where there is none.
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
AZURITE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/bkctl/azurite

.PHONY: azurite demo test thorough soak check format lint types imports bench bench-docs reference rescue proto clean
.DEFAULT_GOAL := check

$(STAMP): pyproject.toml
	$(PYTHON) -m venv $(VENV)
	$(BIN)/pip install --quiet --upgrade pip
	$(BIN)/pip install --quiet --editable '.[dev]'
	$(BIN)/python -m compileall -q bkctl examples tests
	touch $(STAMP)

azurite: $(AZURITE)/node_modules/.bin/azurite-blob  ## the emulator of Azure for tests, from npm

$(AZURITE)/node_modules/.bin/azurite-blob:
	npm install --silent --no-audit --no-fund --no-save --ignore-scripts \
		--prefix "$(AZURITE)" azurite@3.35.0

demo: $(STAMP)  ## sample store, plan, backup, verify, restore
	PATH="$(CURDIR)/$(BIN):$$PATH" sh examples/demo.sh

# Bytecode is kept, whatever the caller's settings say: tests start a thousand processes.
test: $(STAMP)  ## the quick tests, most of them: some three minutes
	PYTHONDONTWRITEBYTECODE= $(BIN)/pytest -m "not thorough"

# Four at a time on any machine: they wait as much as they compute.
thorough: $(STAMP)  ## the others, which run whole backups, clusters and clouds
	PYTHONDONTWRITEBYTECODE= $(BIN)/pytest -m thorough -n 4

soak: $(STAMP)  ## all of them with every combination and many more random rounds; hours
	BKCTL_SOAK=1 $(BIN)/pytest

check: format lint types imports test thorough  ## what CI runs

format: $(STAMP)
	$(BIN)/ruff format --check .

lint: $(STAMP)
	$(BIN)/ruff check .

types: $(STAMP)
	$(BIN)/mypy

imports: $(STAMP)
	$(BIN)/lint-imports

bench: $(STAMP)  ## measure backup speed here, every codec; BENCH="--runs 5" for more
	$(BIN)/bkctl bench --codec all $(BENCH)

bench-docs: $(STAMP)  ## make the benchmark page's tables and chart from docs/benchmark.json
	$(BIN)/bkctl bench --from docs/benchmark.json --chart docs/benchmark.svg \
		--page docs/benchmark.md >/dev/null

reference: $(STAMP)  ## write docs/reference.md from what --help says
	$(BIN)/python -m tests.docs.reference

# The machine that the file is for: x86_64 or aarch64.
MACHINE ?= x86_64
# Only for Python 3.MINOR, which is a fifth of the time and of the size.
MINOR ?=
PEX_VENV := .pex-venv

rescue:  ## dist/bkctl.pex: all of bkctl in one file, for a host without network
	$(PYTHON) -m venv $(PEX_VENV)
	$(PEX_VENV)/bin/pip install --quiet 'pex==2.105.2' 'packaging>=24'
	$(PEX_VENV)/bin/python -m examples.rescue.pack $(MACHINE) dist/bkctl.pex $(addprefix --minor=,$(MINOR))
	rm -rf $(PEX_VENV)

# Code that an older generator made runs with the protobuf of its major version and of the next.
PROTO_VENV := .proto-venv
GRPC_PROTOS := $(addprefix bkctl/codec/proto/,pdpb.proto tikvpb.proto import_service.proto)

proto:  ## generate the protobuf code again after a change in bkctl/codec/proto
	$(PYTHON) -m venv $(PROTO_VENV)
	$(PROTO_VENV)/bin/pip install --quiet 'grpcio-tools==1.76.0' 'mypy-protobuf==5.1.0'
	$(PROTO_VENV)/bin/python -m grpc_tools.protoc -I. --python_out=. --pyi_out=. bkctl/codec/proto/*.proto
	PATH="$(CURDIR)/$(PROTO_VENV)/bin:$$PATH" $(PROTO_VENV)/bin/python -m grpc_tools.protoc -I. \
		--grpc_python_out=. --mypy_grpc_out=only_sync:. $(GRPC_PROTOS)
	rm -rf $(PROTO_VENV)

clean:
	rm -rf $(VENV) $(PROTO_VENV) $(PEX_VENV) dist .mypy_cache .pytest_cache .ruff_cache .hypothesis
