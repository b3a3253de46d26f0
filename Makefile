# make setup | test | test-slow | release-check | demo | example | drill | chaos | bench | peers | conformance | generate |
# lint | docs | lock | fuzz | release-record | dist | binary | binary-test | systemd-test | image | image-test | chart |
# pods-test | windows-test | arm-test | clean.
# Everything lives in .venv and two node_modules folders; nothing outside the tree is touched.

# Not .SHELLFLAGS: the make of macOS (3.81) does not know it.
SHELL := /bin/bash -eu -o pipefail
.DELETE_ON_ERROR:
.NOTPARALLEL:
# Many images set it; each of the hundreds of processes that tests start would then compile the package anew.
unexport PYTHONDONTWRITEBYTECODE

VENV := .venv
PYTHON := $(VENV)/bin/python
STAMP := $(VENV)/.setup-done
PYTHON_VERSION := $(shell cat .python-version)
# The interpreter that creates the environment. PYTHON3=/path/to/python make setup chooses another.
PYTHON3 ?= $(shell command -v python$(PYTHON_VERSION) || echo python3)
IS_RIGHT_VERSION := -c 'import sys; sys.exit("%d.%d" % sys.version_info[:2] != "$(PYTHON_VERSION)")'
LOCK_URL = $(shell $(PYTHON3) -c 'import pathlib; print(pathlib.Path("requirements.lock").resolve().as_uri())')
LOCKED = PIP_CONSTRAINT=$(LOCK_URL) PIP_BUILD_CONSTRAINT=$(LOCK_URL)
BUILD_INPUTS := pyproject.toml requirements.lock $(wildcard setup.py native/*.pyx native/*.pxd)
# Tests start in this order. The longest come first, so that short ones keep all workers busy at the end.
# make test-slow TESTS=tests/e2e runs only that folder, and WITHOUT=tests/e2e all the others.
TEST_FOLDERS := tests/drill tests/e2e tests/attempts tests/sim tests/public tests/platforms tests/integration tests/contract examples tests/unit
TESTS := $(filter-out $(WITHOUT),$(wildcard $(TEST_FOLDERS)))
# Without a path, pytest would run every test.
CHECK_SELECTION = $(if $(filter-out $(TEST_FOLDERS),$(WITHOUT)),$(error WITHOUT takes some of these folders: $(TEST_FOLDERS))) \
  $(if $(TESTS),,$(error no tests are selected; set TESTS to a folder or file))
# What has a compiled part is tested with it and without in one run. These show that the whole works with the plain ones alone.
PURE_TESTS := tests/integration/claims/test_long_polls.py tests/integration/scheduler/test_rebuild.py tests/integration/sdk/test_test_node.py
PURE_SELECTED = $(filter $(addsuffix %,$(TESTS)),$(PURE_TESTS))
ALONE_SELECTED = $(shell grep -rl --include 'test_*.py' pytest.mark.alone $(TESTS))
# Five workers keep two cores busy, because tests that start processes mostly wait.
LANES := -n 5 --dist loadgroup
PIP_INSTALL = $(LOCKED) $(PYTHON) -m pip install --quiet --disable-pip-version-check --no-input
# Names of package hosts are nobody's business in a build log.
WITHOUT_HOSTS := 2>&1 | sed -E '/is ignored: it is neither/d; s,(https?|file)://[^ ]*,(index),g' >&2
TYPESCRIPT := sdk/typescript
NPM := npm --prefix $(TYPESCRIPT) --silent
# Empty without Node.js 26 or later. The TypeScript SDK is then neither linted nor tested.
NODE_STAMP := $(shell sh $(TYPESCRIPT)/has-node && echo $(TYPESCRIPT)/node_modules/.installed)
PEERS_STAMP := $(if $(NODE_STAMP),benchmarks/peers/node_modules/.installed)
NO_NODE := echo "Node.js 26 or later was not found: skipping the TypeScript SDK"
VERSION := $(shell sed -n 's/^__version__.*"\(.*\)"/\1/p' wheelsched/__init__.py)
FORMAT = $(shell sed -n 's/^NEWEST_FORMAT.*= //p' wheelsched/model/formats.py)
IMAGE ?= wheelsched:$(VERSION)
ENGINE ?= $(shell command -v docker || command -v podman || command -v buildah)

.PHONY: setup test test-slow release-check soak demo example drill chaos bench peers conformance cron-year generate lint lock fuzz docs release-record dist binary binary-test image image-test chart clean

setup: $(STAMP)

# The environment is created again if it has another version of Python, or if its link to Python broke when that was removed.
IS_BROKEN := $(shell test -L $(PYTHON) && ! $(PYTHON) $(IS_RIGHT_VERSION) 2>/dev/null && echo yes)
.PHONY: $(if $(IS_BROKEN),$(STAMP))

$(STAMP): $(BUILD_INPUTS)
	@$(PYTHON) $(IS_RIGHT_VERSION) 2>/dev/null || $(PYTHON3) $(IS_RIGHT_VERSION) 2>/dev/null || { \
	  echo "wheelsched needs Python $(PYTHON_VERSION), and $(PYTHON3) is $$($(PYTHON3) --version 2>/dev/null || echo missing)." \
	    "Install it, for example with: uv python install $(PYTHON_VERSION). If it is not on the PATH, add PYTHON3=/path/to/python." >&2; exit 1; }
	@$(PYTHON) $(IS_RIGHT_VERSION) 2>/dev/null || $(PYTHON3) -m venv $(if $(IS_BROKEN),--clear) $(VENV) >/dev/null || { rm -rf $(VENV); \
	  echo "$(PYTHON3) cannot make a virtual environment; on Debian and Ubuntu: apt-get install python$(PYTHON_VERSION)-venv" >&2; exit 1; }
	@command -v cc >/dev/null || command -v gcc >/dev/null || \
	  echo "no C compiler found: the timing wheel will run in Python, slower; on Debian and Ubuntu: apt-get install gcc python$(PYTHON_VERSION)-dev, then touch pyproject.toml" >&2
	@echo "installing into $(VENV) (a few minutes the first time)"
	@$(PIP_INSTALL) -e '.[plot]' $(WITHOUT_HOSTS)
	@$(PYTHON) -m wheelsched.cli version
	@touch $@

# The packages of one extra, for the targets that need them (by hand: make .venv/.extra-test).
# Not as `.[extra]`, which would compile everything again.
$(VENV)/.extra-%: $(STAMP)
	@$(PYTHON) -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["project"]["optional-dependencies"]["$*"], sep="\n")' <pyproject.toml >$@
	@echo "installing the extra '$*'"
	@$(PIP_INSTALL) --no-compile -r $@ $(WITHOUT_HOSTS)

$(TYPESCRIPT)/node_modules/.installed: $(TYPESCRIPT)/package-lock.json
	@echo "installing the TypeScript SDK's compiler and linter"
	@npm --prefix $(TYPESCRIPT) ci --loglevel error $(WITHOUT_HOSTS)
	@touch $@

# Everything is installed first, because tests run without a network. No target lets the environment turn that off.
test test-slow: export TESTS_USE_NETWORK := 0

# These tests use a fake node, so they run again only after the SDK has changed. The folders are listed to notice a deleted file.
$(TYPESCRIPT)/node_modules/.tested: $(NODE_STAMP) $(wildcard tests/vectors/webhooks.jsonl) \
  $(shell find $(addprefix $(TYPESCRIPT)/,src test *.json *.mjs) 2>/dev/null) | $(STAMP)
	@echo "== the TypeScript SDK"
	@$(PYTHON) -m tests.harness.isolation $(NPM) test
	@touch $@

# The quick tests are limited by CPU, and each worker collects all of them, so there is one worker for each core.
test: $(VENV)/.extra-test $(NODE_STAMP:.installed=.tested)
	$(CHECK_SELECTION)
	@$(if $(NODE_STAMP),true,$(NO_NODE))
	@echo "== the quick tests"
	$(PYTHON) -m pytest -q --maxfail=5 --durations=5 -n logical --maxprocesses 8 --dist worksteal -m 'not slow' $(TESTS)

test-slow: $(VENV)/.extra-test $(NODE_STAMP) $(PEERS_STAMP)
	$(CHECK_SELECTION)
	@echo "== a node without the compiled parts"
	$(if $(PURE_SELECTED),WHEELSCHED_PURE=1 $(PYTHON) -m pytest -q -x $(PURE_SELECTED))
	@echo "== the slow tests"
	$(PYTHON) -m pytest -q --maxfail=25 --durations=60 $(LANES) --no-loadscope-reorder -m 'slow and not alone' $(TESTS)
	@echo "== the tests that need the machine to themselves"
	$(if $(ALONE_SELECTED),$(PYTHON) -m pytest -q --durations=5 -m alone $(ALONE_SELECTED))

# Everything that CI omits, in named parts. PARTS=list shows them, and PARTS="unit mutants" runs only those.
# It skips a part that has passed for this release, unless FORCE=1 is given. AT_ONCE=1 runs the parts in turn.
release-check soak: $(if $(filter list,$(PARTS)),,$(VENV)/.extra-test $(NODE_STAMP) $(PEERS_STAMP))
	@VENV=$(VENV) exec $(PYTHON3) .ci/release-check $(if $(filter-out 0,$(FORCE)),--force) \
	  $(if $(AT_ONCE),--at-once $(AT_ONCE)) $(if $(filter-out 0,$(COMMIT)),--commit) $(PARTS)

# make demo DEMO=cluster: three nodes, and the one that leads most is killed.
# DEMO=region: all three are killed, and three standby nodes take over. DEMO=watch: the node stays, for a look at its console.
# DEMO=celery: delayed Celery tasks survive the kill of the node and the worker. DEMO=cron: two workers run a crontab, and one is killed.
demo: setup $(if $(filter celery,$(DEMO)),$(VENV)/.extra-celery)
	@$(PYTHON) -m wheelsched.cli demo $(if $(filter cluster,$(DEMO)),--cluster) $(if $(filter region,$(DEMO)),--region) $(addprefix --,$(filter watch celery cron,$(DEMO)))

example: $(VENV)/.extra-example
	@$(PYTHON) -m examples.billing

# make drill SEED=7 MINUTES=10. ONLY="time_out kill_a_node" plays only those actions.
drill: $(VENV)/.extra-test $(NODE_STAMP)
	@$(PYTHON) -m tests.drill $(if $(SEED),--seed $(SEED)) $(if $(MINUTES),--minutes $(MINUTES)) \
	  $(if $(RETENTION),--retention $(RETENTION)) $(if $(ONLY),--only $(ONLY))

# make chaos FAULTS=100 NODES=5 SEED=7
chaos: $(VENV)/.extra-test
	@$(PYTHON) -m tests.sim chaos --faults $(or $(FAULTS),100) --nodes $(or $(NODES),3) $(if $(SEED),--seed $(SEED))

bench: $(VENV)/.extra-test
	@$(PYTHON) -m benchmarks.run --size $(or $(SIZE),small) $(if $(ONLY),--only $(ONLY))

# Needs Node.js, redis-server and the PostgreSQL server programs. make peers ARGS="--rounds 1 --jobs 5000"
peers: $(VENV)/.extra-test $(NODE_STAMP) $(PEERS_STAMP)
	@$(PYTHON) -m benchmarks.scenarios.peers $(ARGS)

# Benchmarks and tests have no network, so they cannot install these themselves. BullMQ is also the oracle for docs/switch/bullmq.md.
benchmarks/peers/node_modules/.installed: benchmarks/peers/package-lock.json
	@echo "installing BullMQ and Graphile Worker"
	@npm --prefix benchmarks/peers ci --ignore-scripts --loglevel error $(WITHOUT_HOSTS)
	@touch $@

# make conformance WORKER="node my-worker.js" SCENARIO="cancel timeout"
conformance: $(STAMP)
	@$(PYTHON) -m sdk.conformance "$${WORKER:-}" $(SCENARIO)

# A virtual year of schedules in a dozen zones, compared with the rules minute by minute.
cron-year: $(VENV)/.extra-test
	@$(PYTHON) -m tests.sim cron-year

# Writes the code, types and pages that follow from declarations. `make lint` fails if one of them is out of date.
generate: $(VENV)/.extra-dev
	@$(PYTHON) -m codegen.generate

lint: $(VENV)/.extra-test $(VENV)/.extra-dev $(NODE_STAMP)
	$(PYTHON) -m ruff check .
	$(PYTHON) -m ruff format --check .
	$(PYTHON) -m codegen.generate --check
	$(PYTHON) -m mypy
	@$(if $(NODE_STAMP),$(NPM) run lint,$(NO_NODE))

# Pins the packages that pyproject.toml adds, and keeps the other pins. make lock ARGS=--upgrade moves them all to the latest versions.
lock: $(VENV)/.extra-lock
	@$(PYTHON) -m uv pip compile --quiet --universal --all-extras --no-annotate --python-version $(PYTHON_VERSION) $(ARGS) \
	  --custom-compile-command 'make lock' -o requirements.lock pyproject.toml $(WITHOUT_HOSTS)

# Needs clang. make fuzz MINUTES=30
fuzz: $(VENV)/.extra-test $(VENV)/.extra-fuzz
	@VENV=$(VENV) .ci/address-sanitizer fuzz $(or $(MINUTES),10)

docs: $(VENV)/.extra-docs
	@$(PYTHON) docs/build_site.py

# The last step of docs/contributing/releasing.md. It records the documented names and, for a new format, data fixtures.
# It fails while any part of the release check has not passed.
release-record: $(VENV)/.extra-test
	VENV=$(VENV) $(PYTHON) .ci/release-check --verify
	$(PYTHON) -m tests.public.record
	$(PYTHON) -m tests.formats.record
	$(PYTHON) -m pytest -q tests/public tests/unit/services/test_split.py
	$(PYTHON) -m pytest -q tests/e2e/test_recorded_data.py::test_{a_single_node,three_nodes}'[$(FORMAT)-'{directory,backup,continuous}']' \
	  tests/e2e/test_recorded_data.py::test_the_data_of_dev_is_split_into_32_groups_on_three_nodes

# These checks install packages and pull images.
dist image-test: export TESTS_USE_NETWORK := 1

# The sdist, and from it the wheel for this machine; then both are tried. Installing the sdist tests an isolated build.
dist: $(VENV)/.extra-test $(VENV)/.extra-release
	rm -rf dist
	@$(LOCKED) $(PYTHON) -m build --quiet --no-isolation $(WITHOUT_HOSTS)
	@$(LOCKED) $(PYTHON) -m pytest -q --durations=2 tests/release/check_dist.py

# One executable for the node and the command line, which runs without Python.
binary: $(VENV)/.extra-binary $(VENV)/.extra-notify $(VENV)/.extra-otel
	@$(PYTHON) conf/executable/build.py build/bin/wheelsched

# The file to ship: it has an optimised Python 3.14, and runs on older distributions too. Needs micromamba.
.PHONY: binary-portable
binary-portable:
	@conf/executable/build-portable build/bin/wheelsched $(WITHOUT_HOSTS)

# Needs root, because it runs the executable in a root file system of its own.
binary-test: binary $(VENV)/.extra-test
	$(PYTHON) -m pytest -q --durations=2 tests/release/check_executable.py

# Needs root, mmdebstrap, micromamba and /dev/fuse. The machines have no network, so their Debian and their Python packages are fetched first.
.PHONY: systemd-test
systemd-test: binary $(VENV)/.extra-test build/systemd/debian build/systemd/wheels/.done
	$(PYTHON) -m pytest -q --durations=5 tests/release/check_systemd.py $(ARGS)

build/systemd/debian:
	@rm -rf $@.part; mkdir -p $(@D)
	@mmdebstrap --variant=apt --include=systemd-sysv,dbus,openssl,curl,ca-certificates,bindfs bookworm $@.part $(WITHOUT_HOSTS)
	@micromamba create -q -y --always-copy -p "$$PWD/$@.part/opt/python" --relocate-prefix /opt/python -c conda-forge python=$(PYTHON_VERSION) $(WITHOUT_HOSTS)
	@ln -s /opt/python/bin/python$(PYTHON_VERSION) $@.part/usr/local/bin
	@mv $@.part $@

build/systemd/wheels/.done: $(STAMP)
	@mkdir -p $(@D)
	@$(PYTHON) -c 'import sys, tomllib; p = tomllib.load(sys.stdin.buffer); print(*p["build-system"]["requires"], *p["project"]["dependencies"], *p["project"]["optional-dependencies"]["notify"], sep="\n")' <pyproject.toml >$@
	@$(PYTHON) -m pip download --quiet --disable-pip-version-check --only-binary :all: -c requirements.lock -r $@ -d $(@D) $(WITHOUT_HOSTS)

# make image IMAGE=registry.example.org/wheelsched:1 BASE=python:3.14-slim
image:
	$(or $(ENGINE),$(error make image needs docker or podman or buildah)) build $(if $(BASE),--build-arg BASE=$(BASE)) \
	  -f conf/container/Containerfile -t $(IMAGE) .

image-test: $(VENV)/.extra-test $(VENV)/.extra-release
	$(PYTHON) -m pytest -q --durations=2 tests/release/check_image.py

# These need root, and install what they need: Kubernetes on this machine, Python for Windows under Wine, and for arm64 under QEMU.
.PHONY: pods-test windows-test arm-test
pods-test windows-test arm-test: $(VENV)/.extra-test $(VENV)/.extra-release $(NODE_STAMP)
	VENV=$(VENV) .ci/$@ $(ARGS)

# Needs helm. Writes conf/kubernetes.yaml anew.
chart: $(VENV)/.extra-test $(VENV)/.extra-release
	manifest=$$(helm template wheelsched conf/helm/wheelsched -n wheelsched --set tlsSecret=wheelsched-tls); \
	  printf '%s\n' '# Generated by `make chart`. It needs a namespace, two Secrets and your image: docs/operate/kubernetes.md.' "$$manifest" >conf/kubernetes.yaml
	$(PYTHON) -m pytest -q tests/e2e/test_chart*.py

clean:
	rm -rf build dist *.egg-info native/*.c wheelsched/_native/*.so demo-output .pytest_cache .hypothesis .mypy_cache .ruff_cache $(STAMP)
	rm -rf $(addprefix $(TYPESCRIPT)/,node_modules dist build *.tgz) benchmarks/peers/node_modules
	find . -name __pycache__ -not -path './$(VENV)/*' -prune -exec rm -rf {} +
