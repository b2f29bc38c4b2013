# `make help` lists the targets. Those that need .venv run the setup first (deploy/setup), which does nothing if
# everything is up to date.

PYTHON ?= python3
BIN := .venv/bin
BUILD := build

# Without cached bytecode, each of a lab's many processes would recompile everything.
unexport PYTHONDONTWRITEBYTECODE
# Share mypy's cache between clones.
export MYPY_CACHE_DIR ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/bgplb/mypy

.DEFAULT_GOAL := help
.PHONY: help python setup venv setup-tunnels demo demo-kubernetes demo-egress check test setup-system test-smoke test-system test-slow test-debian13 chaos fuzz mutants sim vm image packages release containers lint audit quick every docs site crds stubs bench bench-latency bench-rivals setup-traffic bench-traffic measure figures soak lock clean

help: ## list the targets
	@grep -E '^[a-z0-9-]+:.*## ' $(firstword $(MAKEFILE_LIST)) | sed -E 's/^([a-z0-9-]+):.*## /\1\t/' | expand -t 17

python: ## check that python3 is new enough for the setup
	@command -v $(PYTHON) >/dev/null || { echo "setup: failed: no $(PYTHON): install Python 3.15" >&2; exit 8; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 8))' || { echo "setup: failed: $(PYTHON) is too old: install Python 3.15 or newer" >&2; exit 8; }

setup: python ## install what is missing: system packages (no service started or enabled) and .venv
	@$(PYTHON) deploy/setup/setup.py

venv: python ## only .venv, which is all that a build host needs
	@$(PYTHON) deploy/setup/setup.py --venv-only

# wireguard-go since 2023 loses a rare UDP datagram (docs/reference/platforms.md), which fails a lab that counts packets.
setup-tunnels: setup ## build our wireguard-go if a lab would otherwise run Debian 13's
	@[ "$$(id -u)" != 0 ] || unshare --net ip link add wg0 type wireguard 2>/dev/null \
	    || wireguard-go --version | grep -q v0.0.2022 || $(PYTHON) deploy/setup/pinned.py --wait wireguard-go

demo: setup-tunnels ## fail a pool over across an emulated WAN and count lost packets (root)
	@mkdir -p $(BUILD)
	$(BIN)/bgplb lab demo --network wan --json $(BUILD)/demo.json --picture $(BUILD)/demo.svg

demo-kubernetes: setup ## failover demo on real Kubernetes nodes, from the chart and the image (root; minutes)
	@mkdir -p $(BUILD)
	$(BIN)/bgplb lab demo --pods --json $(BUILD)/demo-kubernetes.json --picture $(BUILD)/demo-kubernetes.svg

demo-egress: setup ## SRv6 egress demo: tenant connections survive a gateway failure (root; minutes)
	@mkdir -p $(BUILD)
	$(BIN)/bgplb lab demo --egress --json $(BUILD)/demo-egress.json --picture $(BUILD)/demo-egress.svg

# Make two targets at once. MAKEFLAGS is unset so that tests that call make do not inherit it.
PARALLEL = @env --unset=MAKEFLAGS $(MAKE) --no-print-directory --jobs=2 PYTHON=$(PYTHON)
PYTEST := env --unset=MAKEFLAGS $(BIN)/pytest -p tests.support.runners.evidence
IN_AREA = 'tests/$(AREA)'

check: setup ## lint, and the quick tests that need neither root nor servers
	$(PARALLEL) lint quick

test: setup-tunnels ## lint, unit, contract and API-server tests, a short simulation, a pool failover
	$(PARALLEL) lint every

setup-system: setup ## prepare the slow tests: a browser, firewalls, clang, the image; builds a kernel and Go programs once
	@$(PYTHON) deploy/setup/setup.py --browser --firewalls --ebpf || [ "$$CI" != true ] # outside CI, their tests are skipped by name
	@$(PYTHON) deploy/setup/apt_lists.py
	@$(PYTHON) deploy/setup/pinned.py
	$(BIN)/python deploy/image/build.py || [ "$$CI" != true ] # fills the cache of its layers

test-smoke: setup ## each real path once: packages, chart, egress, upgrade; stops at the first failure (root)
	$(PARALLEL) setup-system site
	$(PYTEST) -n auto --exitfirst --durations=15 -m "smoke and system" tests

test-system: setup-system $(if $(filter-out unit unit/docs,$(AREA)),,site) ## long sweeps, the manual, daemons, labs, packages, real nodes, egress (root; AREA=e2e/restore: one folder of tests)
	@$(PYTHON) deploy/setup/setup.py --rpm || [ "$$CI" != true ]
	$(PYTEST) -n auto --durations=15 -m system $(IN_AREA)

test-slow: setup-system site ## the system and chaos tests that are owed, stalest first; resumable (root; OPTIONS="--since main --minutes 60")
	@$(PYTHON) deploy/setup/setup.py --rivals --traffic --rpm
	env --unset=MAKEFLAGS $(BIN)/python -m tests.support.runners.slow $(if $(AREA),--area $(AREA)) $(OPTIONS)

test-debian13: setup ## setup, 'test', demo, BIRD 2 and 3, etcd and packages inside a fresh Debian 13 (root; STEPS=...: only these)
	$(BIN)/python -m tests.support.runners.debian13 $(STEPS)

quick: setup ## the tests of 'check', without lint
	$(PYTEST) -n auto -m "not system and not chaos and not benchmark and not servers and not root and not many" tests

every: setup ## the tests of 'test', without lint
	$(PYTEST) -n auto --durations=15 -m "not system and not chaos and not benchmark and not vm and not containers" tests

chaos: setup-system ## the full fault injection suite, with packet counts; needs an idle machine (root; AREA=...: one folder)
	@$(PYTHON) deploy/setup/setup.py --rivals --traffic --rpm || [ "$$CI" != true ] # some tests run the benchmarks' labs
	$(PYTEST) -n logical -m "chaos and not benchmark" $(IN_AREA)

fuzz: setup ## fuzz etcd for ten minutes as compromised agents and operators; other pools must be unaffected (root)
	BGPLB_FUZZ_S=600 $(BIN)/pytest tests/contract/security/test_untrusted_writes.py -s -m "" -k "not untimed"

mutants: setup $(BUILD)/mutants/tool ## check that quick tests catch mutations of the safety code (minutes; TARGETS=fencing; SURVIVORS=1: only those)
	$(BIN)/python -m tests.support.mutants $(TARGETS) $(if $(SURVIVORS),--survivors)

$(BUILD)/mutants/tool: tests/support/mutants/requirements.lock | setup
	rm -rf $@
	$(BIN)/pip install --quiet --require-hashes --no-deps --only-binary :all: --target $@ --requirement $<

sim: setup ## simulate faults on virtual time (SEEDS=10000: number of runs; SEED=25: replay one with its log)
	$(BIN)/python -m tests.sim $(if $(SEED),--seed $(SEED) $(if $(ONLY),--only $(ONLY)),--seeds $(or $(SEEDS),1000) --beside $$(nproc))

vm: setup ## test WireGuard, IPVS and a failover on Debian's stock kernel, and the arm64 packages, in VMs (root; slow)
	@$(PYTHON) deploy/setup/setup.py --vm
	$(BIN)/pytest tests -s -m vm

image: venv ## build the image build/image.tar and its SBOM; needs no container engine (ARCH=arm64)
	$(BIN)/python deploy/image/build.py $(if $(ARCH),--arch '$(ARCH)')

packages: venv ## self-contained packages in build/packages (ARCH=arm64; FORMAT=rpm; SIGN=KEY: a signed repository)
	$(BIN)/python deploy/debian/build.py $(if $(ARCH),--arch '$(ARCH)') $(if $(FORMAT),--format '$(FORMAT)') $(if $(SIGN),--sign '$(SIGN)')

release: venv ## all that a release publishes, for amd64 and arm64, in build/release (SIGN=KEY; IMAGE=REGISTRY/PATH: where the image will be)
	$(BIN)/python deploy/debian/release.py --sign '$(SIGN)' --image '$(IMAGE)'

containers: setup image ## test the image, and three orchestrators in containers if an engine can start (root; minutes)
	@$(PYTHON) deploy/setup/setup.py --containers
	$(BIN)/pytest tests/e2e/run_in_containers -m containers

lint: setup ## ruff with its security rules, mypy --strict on the source, import contracts
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m tests.unit.style.private_names

audit: image ## look for known vulnerabilities in the lock file and the image, and for newer patch releases; fails without a database
	$(BIN)/python deploy/setup/audit.py --patches --image $(BUILD)/image.tar

docs: setup ## regenerate the reference pages and diagrams in docs/
	@for script in docs/generate_*.py; do echo "docs: $$script"; $(BIN)/python "$$script" || exit 1; done

site: setup ## render the manual to build/site, with search; a broken link fails
	rm -rf $(BUILD)/site
	$(BIN)/sphinx-build --quiet --fail-on-warning --fresh-env -c docs -d $(BUILD)/site-cache . $(BUILD)/site

crds: setup ## regenerate the CRDs and chart objects in deploy/kubernetes (GROUP=...: a custom API group)
	$(BIN)/python deploy/kubernetes/generate.py $(GROUP)

stubs: venv ## regenerate etcd's gRPC stubs in orchestrator/store/stubs
	$(BIN)/python deploy/generate_stubs.py

bench: setup ## measure 30 failovers against the baseline of BIRD and BFD alone (root)
	@mkdir -p $(BUILD)
	$(BIN)/bgplb lab bench failover --runs 30 --json $(BUILD)/bench.json

bench-latency: setup-system ## check the tests' speed targets on the default timers; needs an idle machine (root; AREA=...: one folder)
	@$(PYTHON) deploy/setup/setup.py --rivals || [ "$$CI" != true ]
	BGPLB_BENCHMARK=1 $(PYTEST) -s -m "benchmark or timed" $(IN_AREA)

bench-rivals: setup ## compare outages of bgplb, keepalived and plain BIRD on the same network (root; minutes)
	@$(PYTHON) deploy/setup/setup.py --rivals
	@mkdir -p $(BUILD)
	$(BIN)/bgplb lab bench rivals --json $(BUILD)/rivals.json

setup-traffic: setup ## install what the benchmarks under traffic need: iperf3, wrk, nginx, conntrackd, wireguard-go (no service started)
	@$(PYTHON) deploy/setup/setup.py --traffic
	@$(PYTHON) deploy/setup/pinned.py --wait wireguard-go >/dev/null

bench-traffic: setup-traffic ## throughput beside plain WireGuard, power cuts under load, sync beside conntrackd (root; minutes)
	@mkdir -p $(BUILD)
	@failed=0; for name in throughput loaded conntrack; do $(BIN)/bgplb lab bench $$name --json $(BUILD)/$$name.json || failed=1; done; exit $$failed

measure: setup ## take every figure of docs/reference/benchmarks.md at this commit (root; slow; NAMES=...: only these)
	@$(PYTHON) deploy/setup/setup.py --rivals --traffic
	@$(PYTHON) deploy/setup/pinned.py
	$(BIN)/python -m tests.support.benchmarks.measure $(NAMES)

figures: setup ## benchmark 1,000 pools and 5,000 Services on a real API server: startup, updates, idle load, memory (minutes)
	$(BIN)/python -m tests.support.benchmarks.controller

soak: setup ## check 200 consecutive moves for leaked rules, keys, leases, files and memory (root; minutes)
	@mkdir -p $(BUILD)
	$(BIN)/bgplb lab bench soak --json $(BUILD)/soak.json

# Avoid unpinned build tools: accept only wheels, and build this project with the locked back end.
COMPILE := $(BIN)/pip-compile --quiet --generate-hashes --allow-unsafe --no-strip-extras --no-header --no-annotate \
    --no-emit-index-url --no-emit-trusted-host --no-emit-find-links --no-build-isolation --pip-args '--only-binary :all:'

# `lock` does not depend on `setup`, which fails while the lock files are outside pyproject.toml's ranges.
$(BIN)/pip-compile:
	$(MAKE) setup

lock: $(BIN)/pip-compile ## update the lock files to match pyproject.toml (UPGRADE=1: to the newest allowed versions)
	$(COMPILE) $(if $(UPGRADE),--upgrade) --extra dev --extra kubernetes --output-file requirements.lock pyproject.toml
	@# Start from the full lock, so that production gets a subset with the same versions.
	cp requirements.lock requirements-run.lock
	$(COMPILE) --build-deps-for wheel --extra kubernetes --output-file requirements-run.lock pyproject.toml
	$(COMPILE) $(if $(UPGRADE),--upgrade) --output-file tests/support/mutants/requirements.lock tests/support/mutants/requirements.in
	rm -rf *.egg-info # left by the build; its entry points would shadow those in .venv

clean: ## remove build output and caches, except .venv
	rm -rf $(BUILD) *.egg-info .mypy_cache .pytest_cache .ruff_cache .import_linter_cache .hypothesis
	find . -path ./.venv -prune -o -name __pycache__ -type d -print0 | xargs -0 rm -rf
