# Everything that a developer or a newcomer does, one target each. Needs Python 3.14, make and a package index.
# The newest Python that ONNX Runtime has a build for.
PYTHON_VERSION := $(shell cat $(dir $(MAKEFILE_LIST)).python-version)
PYTHON ?= python$(PYTHON_VERSION)
VENV   := .venv
BIN    := $(VENV)/bin
# What .venv has: enough for `make demo`, for `make demo-cluster`, or everything.
USABLE := $(VENV)/.usable
KUBE   := $(VENV)/.kube
READY  := $(VENV)/.ready
LOCK   := images/requirements.txt
OUT    ?= demo-out
CORES  := $(shell getconf _NPROCESSORS_ONLN)
# One for each 2.5 GB of memory: WSL2, for example, has all processors but half the memory.
MAX_WORKERS ?= $(shell $(BIN)/python -c 'from datavector.utils.cpu_memory import available_memory; print(max(1, int(available_memory() / 2.5e9)))')
TESTS   = pytest --numprocesses=$(shell expr $(CORES) + 1) --maxprocesses=$(MAX_WORKERS) --dist=worksteal --basetemp=.tests-$@ $(if $(CI),--durations=25)
QUICK  := -m "not slow and not kubernetes"

export UV_CACHE_DIR ?= $(CURDIR)/.cache
export UV_SYSTEM_CERTS := 1
# Container images often set this. Each of the many processes of the tests and the demo would compile the sources again.
unexport PYTHONDONTWRITEBYTECODE
ifdef PACKAGE_INDEX
export UV_DEFAULT_INDEX := $(PACKAGE_INDEX)
endif
# The build of torch, for .venv and for the clusters' images; see images/install.sh. A mirror has only the usual one.
export TORCH_BACKEND ?= $(if $(PACKAGE_INDEX),,auto)

# A worker for each core, and one for the time that others wait.
test test-core test-all test-oldest test-newest test-released test-released-quick test-released-slow test-rest mark-slow record e2e-api e2e-core e2e-helm: export OMP_NUM_THREADS := 1

.PHONY: install demo demo-cluster demo-cluster-empty demo-cluster-down e2e-demo test test-core test-all test-oldest test-newest test-released test-released-quick test-released-slow test-rest mark-slow record e2e e2e-api e2e-core e2e-helm e2e-node e2e-smoke e2e-upgrade check docs reference bench bench-gpu stubs crds values lock format clean

demo: $(USABLE)         ## from images to one merged ONNX model, in minutes
	@$(BIN)/datavector demo --output $(OUT)

demo-cluster: $(KUBE)   ## the same in Kubernetes, with both charts: on kind, or with CLUSTER=here on this machine
	@$(BIN)/python -m devcluster.cluster_demo up

demo-cluster-empty: $(KUBE) ## only that cluster with the container images, to follow docs/run-on-kubernetes.md by hand
	@$(BIN)/python -m devcluster.cluster_demo empty

demo-cluster-down: $(if $(wildcard $(KUBE) $(READY)),,$(KUBE)) ## removes that cluster, without first updating the .venv that it uses
	@$(BIN)/python -m devcluster.cluster_demo down

install: $(READY)       ## only .venv, which the other targets set up too

test: $(READY)          ## what everybody can run, in minutes: real TLS, real processes, the whole story once
	$(BIN)/$(TESTS) $(QUICK)
	@rm -rf .tests-$@
	@echo "Left to make test-all: many examples of each property, kills, outages, every page. Left to make e2e: Kubernetes."

test-core: $(READY)     ## the slow tests marked core: training, consent, recovery, upload, merge job, reconciler, histories
	$(BIN)/$(TESTS) -m "slow and core and not kubernetes"
	@rm -rf .tests-$@

test-all: $(READY)      ## what make test runs and what it leaves: each property with many examples, kills, outages
	$(BIN)/$(TESTS) -m "not kubernetes" --hypothesis-profile=many
	@rm -rf .tests-$@

test-rest: $(READY)     ## what test-all adds to test and test-core
	$(BIN)/$(TESTS) -m "(slow and not core or hypothesis) and not kubernetes" --hypothesis-profile=many
	@rm -rf .tests-$@

mark-slow: $(READY)     ## measures every test, and lists those that make test leaves out in tests/slow.txt
	@rm -f .cache/seconds.jsonl
	$(BIN)/$(TESTS) -m "not kubernetes" --measure=.cache/seconds.jsonl
	$(BIN)/python -m tests.harness.slow .cache/seconds.jsonl
	@rm -rf .tests-$@

test-oldest: $(READY)   ## make test with the oldest versions that pyproject.toml allows; due when these have changed
	$(BIN)/uv venv --quiet --clear --python $(PYTHON) .venv-oldest
	$(BIN)/uv pip install --quiet --python .venv-oldest --resolution lowest-direct --excludes images/excludes.txt --editable '.[dev]'
	.venv-oldest/bin/$(TESTS) $(QUICK)
	@rm -rf .tests-$@
	$(BIN)/python tests/tools/check_oldest.py --write

test-newest: $(READY)   ## make test and the GPU's tests without the lock; due before a release, or a higher limit in pyproject.toml
	$(BIN)/uv venv --quiet --clear --python $(PYTHON) .venv-newest
	$(BIN)/uv pip install --quiet --python .venv-newest --upgrade --excludes images/excludes.txt --editable '.[dev,gpu]'
	.venv-newest/bin/$(TESTS) $(QUICK) --ignore=tests/gpu
	.venv-newest/bin/$(TESTS) tests/gpu
	@rm -rf .tests-$@

test-released: $(READY) ## whether all that released versions have stored opens with this one
	$(BIN)/$(TESTS) tests/released
	@rm -rf .tests-$@

test-released-quick: $(READY) ## opens every recording, but trains again only from the newest
	$(BIN)/$(TESTS) tests/released -m "not slow"
	@rm -rf .tests-$@

test-released-slow: $(READY) ## the rest of test-released
	$(BIN)/$(TESTS) tests/released -m slow
	@rm -rf .tests-$@

record: $(READY)        ## what a release writes, for test-released: make record RECORD=7a039ed
	$(BIN)/$(TESTS) tests/released/record.py
	@rm -rf .tests-$@

e2e: e2e-node e2e-api   ## with Kubernetes: KUBECONFIG's, or kind; CLUSTER=here runs one on this machine

e2e-api: $(READY)
	@$(BIN)/python -m devcluster.choice api
	$(BIN)/$(TESTS) -m kubernetes

e2e-core: $(READY)      ## the tests of e2e-api marked core: operator, permissions, CRDs, registry, installing the charts
	@$(BIN)/python -m devcluster.choice api
	$(BIN)/$(TESTS) -m "kubernetes and core"

e2e-helm: $(READY)      ## the parts of check and e2e-api that run Helm; HELM_VERSION chooses one, with CLUSTER=here
	@$(BIN)/python -m devcluster.choice api
	$(BIN)/$(TESTS) -m helm
	$(BIN)/python -m tests.charts.lint

e2e-node: $(READY)
	@$(BIN)/python -m devcluster.choice e2e
	$(BIN)/pytest tests/e2e

e2e-smoke: $(READY)     ## the beginning of e2e-node: install, upload, Job and serve
	$(BIN)/pytest tests/e2e -m smoke

e2e-upgrade: $(READY)   ## with CLUSTER=here: install the last release, upgrade and restore
	$(BIN)/pytest tests/e2e/upgrade.py

e2e-demo: $(READY)      ## make demo-cluster, the rest of its guide, and make demo-cluster-down; replaces a demo on kind
	@KUBECONFIG= $(BIN)/python -m devcluster.choice node
	$(BIN)/pytest tests/e2e/demo_cluster.py

check: docs             ## style, types, architecture, generated files, charts, the manual
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/python tests/tools/check_style.py
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python tests/tools/check_stubs.py
	$(BIN)/python tests/tools/check_crds.py
	$(BIN)/python tests/charts/check_values.py
	$(BIN)/python -m tests.tools.check_reference
	$(BIN)/python -m tests.charts.lint

docs: $(READY)          ## the manual as a searchable site in build/site; fails on a broken link or anchor
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

reference: $(READY)     ## the tables of the manual's reference pages, from commands, settings, CRDs, methods and metrics
	$(BIN)/python -m tests.tools.check_reference --write

bench: $(READY)         ## tables of measured speed; asserts nothing
	$(BIN)/python -m bench

bench-gpu: $(READY)     ## tests this machine's GPU, and reports its speed in out/gpu-report.txt
	$(BIN)/python -m bench.speed.gpu

format: $(READY)
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

stubs: $(READY)         ## datavector/wire/v1 from proto/
	$(BIN)/python tests/tools/check_stubs.py --write

crds: $(READY)          ## charts/crds/templates from aggregator/resources/
	$(BIN)/python tests/tools/check_crds.py --write

values: $(READY)        ## charts' values and tables of settings, from agent/settings.py and aggregator/settings.py
	$(BIN)/python tests/charts/check_values.py --write

lock:                   ## the newest versions that pyproject.toml allows, with hashes, for development, CI and images
	PYTHON=$(PYTHON) TORCH_BACKEND= sh images/install.sh .cache/lock uv
	.cache/lock/bin/uv pip compile --quiet --universal --python-version $(PYTHON_VERSION) --extra dev --extra gpu --upgrade --generate-hashes \
	  --constraints images/lock-limits.txt --no-annotate --no-header --output-file $(LOCK) pyproject.toml
	.cache/lock/bin/python tests/tools/check_wheels.py

INSTALL_LOG := .cache/install.log
define install
	@$(PYTHON) --version 2>&1 | grep -qF 'Python $(PYTHON_VERSION).' \
	  || { echo "Python $(PYTHON_VERSION) is needed: install it, or give make its path, as in PYTHON=/opt/python/bin/python3" >&2; exit 1; }
	@echo "Installing into $(VENV), which can take some minutes (details in $(INSTALL_LOG))"
	@mkdir -p $(dir $(INSTALL_LOG))
	@PYTHON=$(PYTHON) sh images/install.sh $(VENV) --editable '$(1)' $(2) \
	  > $(INSTALL_LOG) 2>&1 || { cat $(INSTALL_LOG) >&2; exit 1; }
	@touch $@
endef

$(USABLE): pyproject.toml $(wildcard .python-version) $(LOCK) images/install.sh $(wildcard images/excludes.txt)
	@rm -rf $(VENV)
	$(call install,.[demo])

$(KUBE): $(USABLE)
	$(call install,.[operator],uv)

$(READY): $(USABLE)
	$(call install,.[dev])
	@touch $(KUBE)

clean: $(if $(wildcard demo-cluster-out),demo-cluster-down)
	rm -rf $(VENV) .venv-* .cache .tests-* build demo-out
