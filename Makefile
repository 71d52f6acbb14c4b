# `make run` and `make test` work on a fresh Debian machine with Rust, gcc, make and Python 3. `make
# help` lists the main targets.

CARGO ?= cargo

# Every command that uses the dev profile passes these compiler settings, so that all share their
# dependencies. The test that builds the examples reads the variable.
export COLD_BUILD_CONFIG := .cargo/cold-build.toml
CARGO_FLAGS := --locked --config $(COLD_BUILD_CONFIG)
# --workspace selects the same dependency features for every target, so cargo reuses their builds.
CARGO_TEST = $(CARGO) test $(CARGO_FLAGS) --workspace
# Lets rustc's allocator use huge pages and keep them. Tests must not inherit this, because Redis
# also reads it.
HUGE_PAGES := MALLOC_CONF=thp:always,metadata_thp:always,narenas:1,dirty_decay_ms:-1
# Builds binaries with the dependency features of the tests. --benches selects no target in these
# packages, but makes cargo include their dev-dependencies when it resolves features.
CARGO_BUILD = $(HUGE_PAGES) $(CARGO) build $(CARGO_FLAGS) --benches $(addprefix --package ,redlockd redlockd-bench redlockd-micro)
# The features of `make run` and `make test`, which share one unoptimized build without mimalloc.
QUICK_FEATURES := --no-default-features --features redlockd/server
# The load tests and long checks need an optimized build.
OPT_LEVEL ?= 1
LONG_TEST = CARGO_PROFILE_DEV_OPT_LEVEL=$(OPT_LEVEL) $(CARGO_TEST)
# One build serves `test-sim` and `mutants`. The simulation spends little time in the API crate.
SIM_TEST = $(LONG_TEST) --features redlockd-sim/mutants --config profile.dev.package.redlockd-api.opt-level=0 --test sim

PYTHON ?= python3
VENV := target/venv
# Cargo's output directory.
TARGET := $(or $(CARGO_TARGET_DIR),target)
ARGS ?=
# More threads than cores, because most tests spend their time waiting for servers.
TEST_THREADS ?= 6
DURATION ?= 30m
SHELL := /bin/bash
.SHELLFLAGS := -o pipefail -c

.PHONY: help help-all run proto test test-all test-programs test-build test-rust test-generated test-sim test-alerts test-clients test-compose test-systemd test-unit test-kubernetes test-packages test-production test-page test-connect lint lint-tools lint-lua clippy record-api doc install dist deb static sbom advisories auditable bench bench-clients bench-chart bench-long compare stream contended prove-tokens prove-restarts prove-replace prove-upgrade prove-counter prove-jobs prove-run prove-failover prove-rolling prove-greed prove-access prove-client prove-cluster prove-maintenance prove-balancers prove-conformance prove-frameworks prove-page prove-groups prove-regions prove-sim prove-sweep mutants mutants-renew fuzz test-matrix soak micro micro-renew micro-bench clean

define HELP
  run              Start five Redis nodes, a counter and a proxy (ARGS='--nodes 3')
  test             Run the tests to pass before a commit; installs only Redis and curl
  test-all         Also run the slow tests and those of all clients, with an optimized build
  lint             Run rustfmt, clippy, rustdoc, luacheck and the Python linters
  proto            Regenerate crates/proto after a change in proto/
  install          Build with optimization, and install redlockd and redlockd-bench
  deb              Build target/deb/redlockd_VERSION_ARCHITECTURE.deb
  bench            Run the benchmark suite (over 10 minutes); report in target/bench
  clean            Remove the build output
  help-all         Also list the long checks, the benchmarks and the packaging targets
endef

define MORE_HELP

Test one part
  test-rust        Run the Rust tests of `make test-all`, except the simulation
  test-sim         Run the simulations of which `make test` runs a sample, with an optimized build
  test-generated   Check that crates/proto matches proto/
  test-alerts      Test the Prometheus alert rules
  test-clients     Lint, type-check and test each client in clients/
  test-matrix      Compare the simulated node with Redis 6.2 to 8.8 and Valkey 9.1
  test-compose     Start docker-compose.yml and take a lock through it
  test-systemd     Run a proxy under the system call filter of the systemd unit
  test-kubernetes  Check the Kubernetes manifests against the binary
  test-operations  Test the Helm chart, the memory limits, and the alerts on recorded series
  test-page        Test the status page in a browser; screenshots go to target/page
  test-connect     Call a proxy with the official Connect libraries
  test-packages    Install the Debian package and run one cron job on two hosts
  test-production  Run docs/production.md as written, on real servers
  test-parity      Run a few rows of prove-parity, and the tests of its verdict
  test-services    Run user tasks on imitations of hosted services

Develop
  lint-tools       Lint and type-check the Python code in tools/ and tests/external/parity
  lint-lua         Lint the Lua files that .luacheckrc does not exclude
  record-api       Record the public API of COMMIT=.. in all five languages
  mutants          Check that the simulation detects each deliberate protocol bug
  mutants-renew    Also store the run that detects each bug, which is then tried first
  micro            Compare the acquire path's instruction counts with the stored ones
  micro-renew      Store the current instruction counts

Package
  dist             Build the release binaries in target/pgo, with profile-guided optimization (PGO=no)
  static           Build a statically linked target/static/redlockd
  auditable        Build a binary that embeds its dependency list, for cargo audit bin
  sbom             Write a CycloneDX bill of materials to target/sbom
  advisories       Check the dependencies for security advisories (needs the network)

Long checks
  prove-sim        Run random simulations (SIM_SEEDS=20000)
  prove-sweep      Simulate every combination of lock type, partial operation and fault
  prove-tokens     Check token order over 50,000 grants while servers restart
  prove-counter    Check 100,000 tokens while the designated counter loses its data
  prove-restarts   Check exclusion over 500 restarts of nodes without persistence
  prove-replace    Replace every node with an empty server under load (ROLLS=3)
  prove-rolling    Restart proxies and nodes one at a time under load (ROLLS=5)
  prove-upgrade    Upgrade three proxies under load (FROM='362faa5 04e3ea4 ad4384d 0d6f4e74 dbe9e5da 9f123b5c')
  prove-failover   Check that 1,000 leases survive the failure of their proxy
  prove-run        Check that `redlockd run` stops its command before the lease expires
  prove-jobs       Fire jobs in three regions during restarts and outages (PERIODS=1000)
  prove-groups     Migrate prefixes while nodes and proxies restart (DURATION=30m)
  prove-cluster    Test Redis Cluster and Sentinel, then fail over and reshard under load (DURATION=30m)
  prove-kubernetes Apply the chart and the manifests to a Kubernetes API server and scheduler
  prove-memory     Measure the memory per waiter for each transport (WAITERS=300)
  prove-client     Build an external program against redlock-client and take a lock
  prove-balancers  Run the client conformance suite behind nginx and behind HAProxy
  prove-haproxy    Partition and restart proxies with every client behind one TCP address (ROLLS=4)
  prove-conformance Run the whole fault table on every client (CASES=Work/Outage ARGS=go)
  prove-frameworks Run two instances each of real Django, FastAPI, Express, Spring and other applications
  prove-parity     Compare the default settings with redis-py's Lock during everyday events (ARGS=--help)
  prove-migration  Take the redis-py and node-redlock drop-ins through all stages, with upstream tests
  prove-services   Also run test-services on real Kvrocks, Valkey and Redis 8
  soak             Inject faults into real servers (DURATION=30m); report in target/faults
  fuzz             Fuzz each parser (FUZZ_SECONDS=300), or only one (FUZZ=resp)

Measure
  bench-clients    Compare each client library with its language's Redlock library
  bench-chart      Redraw docs/performance.svg from the results of bench and bench-clients
  bench-long       Run the large-scale benchmarks (20 minutes)
  compare          Compare throughput with rslock (ARGS='--clients 1,64')
  stream           Compare sessions with unary calls and rslock, on all cores
  contended        Compare a contended lock with etcd and rslock
  micro-bench      Time the engine, codec, batching and wait queues without servers
  prove-greed      Measure how one greedy client affects another client's latency
  prove-access     Measure the cost of authentication and access control
  prove-page       Measure the status page with a million locks and 10,000 waiters
  prove-maintenance Measure how long Redis restarts and failovers pause locking
  prove-regions    Measure latency with nodes in one, two and three regions
endef

help: export HELP_TEXT = $(HELP)
help:
	@printf '%s\n' "$$HELP_TEXT"

help-all: export MORE_HELP_TEXT = $(MORE_HELP)
help-all: help
	@printf '%s\n' "$$MORE_HELP_TEXT"

.PHONY: need-redis
need-redis:
	@tools/need redis-server=redis-server

run: need-redis
	$(CARGO_BUILD) $(QUICK_FEATURES) --bin redlockd
	$(TARGET)/debug/redlockd dev $(ARGS)

# The test binaries of `make test`, apart from the simulation. Only `make test-all` builds the others.
QUICK_BINARIES := --lib --test paused --test servers
OTHER_BINARIES := --bins --test api --test clients --test load --test topologies
# The tests that need etcd, PostgreSQL, Prometheus or packages from PyPI.
NEED_MORE_PROGRAMS := examples::fencing:: monitoring::dashboard:: api::interop:: python_client_authenticates
# Each of these tests runs several proxies under load, so fewer of them run at once.
FAULT_RUNS := faults::
# This test needs a signal to arrive within 40 ms, so no other test runs beside it.
RUNS_ALONE := a_proxy_that_stops_terminates
# The tests that keep the processor busy: load, random faults and the example programs.
SLOW := $(FAULT_RUNS) examples:: noisy_neighbour:: resource_limits:: mass_loss:: access::overhead:: status_page_load:: \
  node_failures::tokens:: node_operations::random:: cancelled_waiters_leak pipelined_requests_with_unread \
  no_loss_of_counter_data resizing_with_the any_two_of_five_may closing_a_session_releases_any granted_after_a_long_wait \
  a_scan_returns_all_stable_keys $(RUNS_ALONE)

SKIP_SLOW := $(addprefix --skip ,$(NEED_MORE_PROGRAMS) $(SLOW))

test test-rust: export RUST_TEST_THREADS = $(TEST_THREADS)

# The targets that share the optimized build. `.ci/run` sets the same variables.
OPTIMIZED := test-build test-rust test-generated test-clients test-sim mutants $(if $(filter dev,$(PROFILE)),micro micro-renew)
$(OPTIMIZED): export CARGO_PROFILE_DEV_OPT_LEVEL = $(OPT_LEVEL)
ifneq ($(OPT_LEVEL),0)
$(OPTIMIZED): export RUSTC_WORKSPACE_WRAPPER = $(CURDIR)/tools/rustc-quick-tests
endif

test:
	@tools/need curl=curl redis-server=redis-server
	$(HUGE_PAGES) $(CARGO_TEST) $(QUICK_FEATURES) $(QUICK_BINARIES) --test sim --no-run
	$(CARGO_TEST) $(QUICK_FEATURES) $(QUICK_BINARIES) --test sim -- $(SKIP_SLOW)

# `.ci/run` runs each of these.
test-all: test-alerts test-rust test-generated test-clients test-sim

# Debian installs PostgreSQL's programs in a versioned directory that is not on PATH.
test-programs: target/servers/default $(VENV)/ready
	@$(NEED_CLIENTS) curl=curl etcd=etcd-server promtool=prometheus redis-server=redis-server \
	  $(if $(wildcard /usr/lib/postgresql/*/bin/initdb),,initdb=postgresql)

test-build:
	$(HUGE_PAGES) $(CARGO_TEST) $(QUICK_BINARIES) $(OTHER_BINARIES) --no-run
	$(HUGE_PAGES) $(CARGO) build $(CARGO_FLAGS) --workspace --bins --examples

test-rust: test-programs test-build
	$(CARGO_TEST) $(QUICK_BINARIES) -- $(SKIP_SLOW)
	$(CARGO_TEST) $(QUICK_BINARIES) -- $(NEED_MORE_PROGRAMS) $(SLOW) --skip $(FAULT_RUNS) --skip $(RUNS_ALONE)
	$(CARGO_TEST) --test servers -- $(RUNS_ALONE)
	$(CARGO_TEST) --test servers -- $(FAULT_RUNS) --test-threads 3
	$(CARGO_TEST) $(OTHER_BINARIES)
	$(CARGO_TEST) --doc

test-sim:
	SIM_PERCENT=$(or $(SIM_PERCENT),100) $(SIM_TEST) -- $(ARGS)

# The toolchains of the clients. Each check prints the steps that it has to skip.
NEED_CLIENTS := PATH="$$PATH:/usr/sbin" tools/need go=golang-go haproxy=haproxy javac=default-jdk-headless mvn=maven \
  nginx=nginx node=nodejs npm=npm php=php-cli ruby=ruby

test-clients: $(VENV)/ready
	@$(NEED_CLIENTS) redis-server=redis-server
	$(CARGO_BUILD) --bin redlockd
	@for check in clients/*/check bench/clients/check; do \
	  echo "$$check"; PYTHON=$(PYTHON) REDLOCKD=$(abspath $(TARGET))/debug/redlockd $$check || exit 1; \
	done

prove-balancers:
	@$(NEED_CLIENTS) redis-server=redis-server
	@for balancer in nginx haproxy; do \
	  BALANCER=$$balancer RUST_TEST_THREADS=$(TEST_THREADS) $(LONG_TEST) --test clients -- --skip double:: || exit 1; \
	done

.PHONY: prove-haproxy
prove-haproxy:
	@$(NEED_CLIENTS) redis-server=redis-server
	ROLLS=$(or $(ROLLS),4) $(LONG_TEST) --test clients one_address:: -- --include-ignored --nocapture --test-threads 1

prove-conformance:
	@$(NEED_CLIENTS) redis-server=redis-server
	CASES=$(or $(CASES),all) $(LONG_TEST) --test clients table::$(ARGS) -- --nocapture --test-threads 1

prove-frameworks: $(VENV)/ready
	@$(NEED_CLIENTS) redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	@for run in tests/external/frameworks/*/run; do \
	  echo "$$run"; PYTHON=$(PYTHON) REDLOCKD=$(abspath $(BUILT))/redlockd $$run || exit 1; \
	done

.PHONY: prove-migration
prove-migration: export REDLOCKD = $(abspath $(BUILT))/redlockd
prove-migration:
	@$(NEED_CLIENTS) redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	PYTHON=$(PYTHON) clients/python/tests/migration/run
	SEEDS=300 GRANTS=300 clients/node/check

PARITY_PYTHON := PYTHONPATH=tests/external:clients/python $(VENV)/bin/python -B
# BINARY=.. tests that proxy instead of building one.
PARITY = $(PARITY_PYTHON) -m parity $(or $(BINARY),$(BUILT)/redlockd)

.PHONY: parity-programs prove-parity test-parity
parity-programs: $(VENV)/ready
	@PATH="$$PATH:/usr/sbin" tools/need cc=gcc haproxy=haproxy redis-server=redis-server
	$(if $(BINARY),,$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench)

# PREVIOUS=COMMIT adds that release's proxy and clients as a third side.
prove-parity: PREVIOUS_BUILD = $(if $(PREVIOUS),target/previous/$(PREVIOUS)-$(PROFILE))
prove-parity: parity-programs
	$(if $(PREVIOUS),$(MAKE) --no-print-directory $(PREVIOUS_BUILD)/redlockd)
	$(PARITY) $(addprefix --previous ,$(PREVIOUS_BUILD)) $(ARGS)

target/previous/%/redlockd:
	CARGO="$(CARGO)" tools/cargo-at $(PREVIOUS) $(@D) build --locked --workspace --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	cp $(@D)/output/$(notdir $(BUILT))/redlockd{-bench,} $(@D)

test-parity: parity-programs
	$(PARITY_PYTHON) -m unittest discover --start-directory tests/external/parity --top-level-directory tests/external
	$(PARITY) --short $(ARGS)

.PHONY: test-services prove-services
test-services prove-services: $(VENV)/ready
	@tools/need openssl=openssl redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	REDLOCKD=$(BUILT)/redlockd $(PARITY_PYTHON) -m unittest services.test_services $(ARGS)

prove-services: target/servers/ready target/kvrocks/ready
prove-services: export REAL_SERVERS := $(abspath target/kvrocks/bin/kvrocks \
  target/servers/valkey-9.1/bin/valkey-server target/servers/redis-8.8/bin/redis-server)

test-alerts:
	@tools/need promtool=prometheus
	promtool check rules deploy/prometheus/alerts.yml
	promtool check config deploy/prometheus/prometheus.yml
	promtool test rules deploy/prometheus/alerts_test.yml

# Fails if a server version is missing. The first test prints the versions that it used.
test-matrix: $(VENV)/ready target/servers/ready need-redis
	CONTRACT=all $(CARGO_TEST) --test servers node_operations::calls::the_servers_have -- --nocapture
	CONTRACT=all $(CARGO_TEST) --test servers node_operations::

# Installs the oldest and newest supported servers from conda-forge. `ready` adds two in between.
target/servers/default: SERVERS := redis-server=6.2 valkey-server=9.1
target/servers/ready: SERVERS := redis-server=7.2 redis-server=8.8
target/servers/ready: target/servers/default
target/servers/default target/servers/ready: Makefile
	@mkdir -p $(@D)
	@if command -v micromamba > /dev/null; then \
	  for server in $(SERVERS); do \
	    folder=$(@D)/$${server%-server=*}-$${server#*=}; \
	    [ -x $$folder/bin/$${server%=*} ] || micromamba create --quiet --yes --prefix $$folder --channel conda-forge $$server > /dev/null || exit 1; \
	  done; touch $@; \
	else echo "micromamba is not installed: testing only this system's Redis version"; fi

# Installs the Python test dependencies, including a Redlock library and a generic gRPC client.
$(VENV)/ready: tests/requirements.txt
	@$(PYTHON) -c 'import ensurepip' 2> /dev/null || tools/need ensurepip=python3-venv
	$(PYTHON) -m venv $(VENV)
	$(VENV)/bin/pip install --quiet --disable-pip-version-check --requirement tests/requirements.txt
	touch $@

test-compose:
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	tests/deployment/compose/run $(BUILT)/redlockd

test-production:
	@tools/need openssl=openssl redis-server=redis-server redis-cli=redis-tools
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	tests/deployment/production/run $(BUILT)/redlockd

# The earlier name of `test-systemd`.
test-unit: test-systemd

test-systemd:
	@tools/need openssl=openssl redis-server=redis-server scmp_sys_resolver=seccomp systemd-analyze=systemd
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	tests/deployment/systemd/run $(BUILT)/redlockd

test-kubernetes: $(VENV)/ready target/kustomize/ready
	@tools/need openssl=openssl redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	PATH="$$PATH:$(CURDIR)/target/kustomize/bin" $(VENV)/bin/python tests/deployment/kubernetes/run $(BUILT)/redlockd

# Debian does not package kustomize.
target/kustomize/ready:
	@mkdir -p $(@D)
	@command -v kustomize kubectl > /dev/null || \
	  micromamba create --quiet --yes --prefix $(CURDIR)/$(@D) --channel conda-forge kustomize > /dev/null || \
	  { echo "install kustomize or kubectl" >&2; exit 1; }
	@touch $@

.PHONY: test-operations prove-kubernetes prove-memory
OPERATIONS = PATH="$(CURDIR)/target/helm/bin:$(CURDIR)/target/kubernetes/bin:$$PATH" \
  REDLOCKD=$(BUILT)/redlockd PYTHONPATH=tests/deployment $(VENV)/bin/python -B -m unittest

test-operations: $(VENV)/ready target/helm/ready
	@tools/need openssl=openssl promtool=prometheus redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	$(OPERATIONS) discover --start-directory tests/deployment/operations --top-level-directory tests/deployment

prove-memory: $(VENV)/ready
	@tools/need openssl=openssl redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	WAITERS=$(or $(WAITERS),300) $(OPERATIONS) operations.test_memory -k every_transport

prove-kubernetes: $(VENV)/ready target/helm/ready target/kubernetes/ready
	@tools/need etcd=etcd-server openssl=openssl
	$(OPERATIONS) operations.prove_kubernetes

target/helm/ready: PACKAGES := kubernetes-helm kustomize
target/kubernetes/ready: PACKAGES := kubernetes-client kubernetes-server
target/kvrocks/ready: PACKAGES := kvrocks=2.14
target/helm/ready target/kubernetes/ready target/kvrocks/ready:
	micromamba create --quiet --yes --prefix $(CURDIR)/$(@D) --channel conda-forge $(PACKAGES) > /dev/null
	@touch $@

test-connect:
	@tools/need go=golang-go node=nodejs npm=npm redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	tests/external/connect/run $(BUILT)/redlockd

test-page:
	@tools/need chromium=chromium nginx=nginx redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	$(PYTHON) tests/external/browser/run $(BUILT)/redlockd

# Builds the package as `make deb` does, but uncompressed and from a binary that is faster to compile.
test-packages:
	@tools/need cc=gcc curl=curl dh=debhelper mmdebstrap=mmdebstrap redis-server=redis-server systemd-analyze=systemd
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	rm -rf target/deb/test
	DPKG_DEB_COMPRESSOR_TYPE=none tools/deb $(BUILT)/redlockd target/deb/test
	tests/deployment/packages/run target/deb/test/redlockd_*.deb

# Compares `crates/proto` with the code generated from the protobuf schema. WRITE=1 replaces it.
# The generator needs its own build of prost-reflect, with more features.
GENERATED_TEST = $(CARGO_TEST) --features redlock-proto/regenerate --test generated \
  --config profile.dev.package.prost-reflect.opt-level=0

test-generated:
	$(GENERATED_TEST)

proto:
	WRITE=1 $(GENERATED_TEST)

record-api:
	$(PYTHON) -B -m tools.record_api $(or $(COMMIT),$(error name a commit: make record-api COMMIT=04e3ea4))

lint-tools: $(VENV)/ready
	$(VENV)/bin/ruff format --no-cache --check tools tests/deployment/production/run tests/deployment/operations tests/external/{parity,services}
	$(VENV)/bin/ruff check --no-cache tools tests/deployment/production/run tests/deployment/operations tests/external/{parity,services}
	$(VENV)/bin/mypy --strict --cache-dir target/mypy-tools tools/record_api tools/performance_chart.py tests/deployment/operations
	MYPYPATH=clients/python $(VENV)/bin/mypy --strict --cache-dir target/mypy-tools --exclude test_services tests/external/{parity,services}

lint-lua:
	@tools/need luacheck=lua-check
	find . \( -name .git -o -name node_modules -o -name target \) -prune -o -name '*.lua' -exec luacheck --no-color {} +

lint: lint-tools lint-lua clippy doc
	$(CARGO) fmt --all --check

clippy:
	$(CARGO) clippy $(CARGO_FLAGS) --workspace --all-features --all-targets --test clients -- -D warnings
	$(CARGO) clippy $(CARGO_FLAGS) --package redlock-client --package redlockd --no-default-features --lib -- -D warnings

# The example and --all-features select the dependency features that `clippy` has already checked.
doc:
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(CARGO_FLAGS) --workspace --no-deps --all-features --lib --bin redlockd-bench --example leader

install:
	$(CARGO) install --locked --profile dist --path .
	$(CARGO) install --locked --profile dist --path bench

# The binaries for packages. PGO=no skips profile-guided optimization, which needs
# llvm-profdata and two more builds.
PGO ?= yes
DIST := $(TARGET)/$(if $(filter no,$(PGO)),dist,pgo)

.PHONY: dist-build
dist-build:
	$(CARGO) build --profile dist --locked --package redlockd --package redlockd-bench

dist: dist-build
ifneq ($(PGO),no)
	$(MAKE) --no-print-directory $(DIST)/redlockd
endif

$(TARGET)/pgo/redlockd: $(TARGET)/dist/redlockd $(TARGET)/dist/redlockd-bench tools/pgo
	@tools/need redis-server=redis-server
	CARGO="$(CARGO)" PYTHON="$(PYTHON)" tools/pgo $(TARGET)/dist/redlockd-bench $(@D)

deb: dist
	@tools/need dh=debhelper
	tools/deb $(DIST)/redlockd target/deb

# Links glibc statically, so hostnames resolve only through /etc/hosts and DNS. The explicit
# --target keeps RUSTFLAGS away from build scripts and procedural macros.
static: HOST = $(shell rustc -vV | sed -n 's/^host: //p')
static:
	RUSTFLAGS="-C target-feature=+crt-static" \
	  $(CARGO) build --profile dist --locked --bin redlockd --target $(HOST) --target-dir target/static/build
	install --strip target/static/build/$(HOST)/dist/redlockd target/static/redlockd

# Cargo plugins, pinned to versions that build with our minimum Rust version. They are installed
# under target/, so that they do not replace globally installed ones.
TOOLS := $(abspath $(TARGET))/tools
AUDITABLE := $(TOOLS)/cargo-auditable-0.7.7/bin/cargo-auditable
CYCLONEDX := $(TOOLS)/cargo-cyclonedx-0.5.10/bin/cargo-cyclonedx
DENY := $(TOOLS)/cargo-deny-0.20.0/bin/cargo-deny
# An exception: this version needs Rust 1.91.
CARGO_FUZZ := $(TOOLS)/cargo-fuzz-0.13.2/bin/cargo-fuzz

# Each directory is named PROGRAM-VERSION.
$(AUDITABLE) $(CYCLONEDX) $(DENY) $(CARGO_FUZZ):
	$(CARGO) install --locked --root $(patsubst %/bin,%,$(@D)) $(@F)@$(patsubst $(TOOLS)/$(@F)-%/bin,%,$(@D))

auditable: $(AUDITABLE)
	PATH="$(dir $(AUDITABLE)):$$PATH" $(CARGO) auditable build --profile dist --locked --bin redlockd

# The plugin writes one file per workspace binary, with absolute paths. It unifies the features of
# all binaries, so the list includes a few libraries that only the benchmarks need.
sbom: $(CYCLONEDX)
	@mkdir -p target/sbom
	SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct) \
	  $(CYCLONEDX) cyclonedx --format json --spec-version 1.5 --describe binaries --no-build-deps
	@sed 's|file://$(CURDIR)|file://.|g' redlockd_bin.cdx.json > target/sbom/redlockd.cdx.json
	@find . -path ./target -prune -o -name '*_bin.cdx.json' -exec rm {} +
	@echo "target/sbom/redlockd.cdx.json"

advisories: $(DENY)
	@$(DENY) fetch db || { echo "advisories: cannot fetch the advisory database; this needs git and network access" >&2; exit 1; }
	$(DENY) check advisories

# Benchmarks use the build of `make install` and the Docker image, without profile-guided optimization.
MEASURED := $(TARGET)/dist
BENCH := $(MEASURED)/redlockd-bench

.PHONY: bench-build
bench-build: dist-build
	@tools/need etcd=etcd-server redis-server=redis-server valgrind=valgrind

# The released proxy against which the cost of holding leases is measured.
BASELINE := target/baseline/04e3ea4/output/dist/redlockd
$(BASELINE):
	CARGO="$(CARGO)" tools/cargo-at 04e3ea4 target/baseline/04e3ea4 build --profile dist --locked --bin redlockd

bench-clients: dist-build $(BASELINE)
	@$(NEED_CLIENTS) redis-server=redis-server
	@mkdir -p target/bench
	REDLOCKD=$(abspath $(MEASURED))/redlockd REDLOCKD_BASELINE=$(abspath $(BASELINE)) RUST_HOLDER="$(abspath $(BENCH)) holder" \
	  bench/clients/run --json target/bench/clients.json $(ARGS)

bench-chart:
	$(PYTHON) tools/performance_chart.py target/bench/results.json target/bench/clients.json > target/bench/performance.svg
	mv target/bench/performance.svg docs/

# Writes the report even if a benchmark misses its floor.
bench: bench-build
	$(BENCH) suite --json target/bench/results.json $(ARGS); code=$$?; $(BENCH) report && exit $$code

bench-long: bench-build
	$(BENCH) suite --long --json target/bench/results-long.json $(ARGS); code=$$?; \
	  $(BENCH) report --in target/bench/results-long.json --out target/bench/report-long.html && exit $$code

compare: bench-build
	$(BENCH) load --targets unary,tonic,stream,rslock $(ARGS)

# Runs the clients on one thread per core, as `#[tokio::main]` does.
stream: bench-build
	$(BENCH) load --targets stream,tonic,unary,rslock --threads $$(nproc) $(ARGS)

contended: bench-build
	$(BENCH) contended $(ARGS)

# $(call prove,FILTER,VARIABLES,OPTIONS) runs the tests on real servers that FILTER selects.
prove = $(strip $(2) $(LONG_TEST) --test servers $(1) -- --nocapture $(3))

$(addprefix prove-,tokens counter replace rolling failover run jobs groups regions client restarts upgrade greed access page): need-redis

prove-tokens:   ; $(call prove,node_failures::tokens,GRANTS=50000)
prove-counter:  ; $(call prove,membership::counter::no_loss,TOKENS=100000)
prove-replace:  ; $(call prove,rolling::replace,ROLLS=$(or $(ROLLS),3))
prove-rolling:  ; $(call prove,rolling::rolling_restarts,ROLLS=$(or $(ROLLS),5),--test-threads 1)
prove-failover: ; $(call prove,rust_client::failover,LEASES=$(or $(LEASES),1000),--test-threads 1)
prove-run:      ; $(call prove,cli::run::a_proxy_that_stops,TRIALS=$(or $(TRIALS),100))
prove-jobs:     ; $(call prove,jobs::a_job_runs_once,PERIODS=$(or $(PERIODS),1000))
prove-groups:   ; $(call prove,rolling::groups,DURATION=$(DURATION))
prove-regions:  ; $(call prove,groups::regions,,--ignored)
# Tests a git dependency on the last commit, and crates packaged from the working tree.
prove-client:   ; $(call prove,compatibility::dependent,,--ignored)

# Restarts one node at a time with 10,000 locks held, then with a million. Then erases majorities,
# and repeats that run with the quarantine disabled to show that the check can fail.
prove-restarts: export RESTARTS_SEED := $(or $(RESTARTS_SEED),1)
prove-restarts:
	$(call prove,restarts::resync,RESTARTS=$(or $(RESTARTS),500) LOCKS=10000)
	$(call prove,restarts::resync,RESTARTS=5 LOCKS=1000000)
	$(call prove,restarts::a_majority,RESTARTS=100)
	RESTARTS=100 MUTANT=quarantine-ignored $(LONG_TEST) --features redlockd/mutants --test servers restarts::a_majority -- --nocapture

# Upgrades from each commit in FROM, also with only the ACL rules that the commit documented. Then
# checks that both versions serve each other's leases, and compares their Redis command counts.
prove-upgrade: FROM := $(or $(FROM),362faa5 04e3ea4 ad4384d 0d6f4e74 dbe9e5da 9f123b5c)
prove-upgrade:
	@set -e; for from in $(FROM); do \
	  commit=$$(git rev-parse --verify --short=7 "$$from^{commit}"); \
	  echo "== upgrade from $$commit"; \
	  $(MAKE) --no-print-directory target/upgrade/$$commit/redlockd; \
	  ROLLS=1 OLD_COMMIT=$$commit OLD=$(CURDIR)/target/upgrade/$$commit/redlockd \
	    $(LONG_TEST) --test servers -- --ignored --nocapture --test-threads 1 rolling::upgrade rolling::lease_compatibility rust_client::lock_types once_per::versions; \
	done

# Builds each commit once. All commits use the same options and, through the example, the same
# dependency features, so that cargo can reuse the dependencies.
target/upgrade/%/redlockd:
	CARGO="$(CARGO)" CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_OPT_LEVEL=1 CARGO_PROFILE_DEV_LTO=off \
	  CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_CODEGEN_UNITS=16 \
	  tools/cargo-at $* $(@D) build --locked --workspace --bin redlockd --example leader
	cp $(@D)/source/docs/operations.md $(@D)
	cp $(@D)/output/debug/redlockd $@

# Runs each kind of greedy client against the same proxy and against another one.
prove-greed:
	$(CARGO) build --release --locked --workspace --bin redlockd
	$(call prove,neighbour,GREED_MS=$(or $(GREED_MS),5000) GREED_AT=$(abspath $(TARGET))/release/redlockd)

prove-access:
	$(CARGO) build --release --locked --workspace --bin redlockd
	$(call prove,access::overhead,ACCESS_MS=$(or $(ACCESS_MS),3000) ACCESS_AT=$(abspath $(TARGET))/release/redlockd)

# Measures a release build. PROFILE=dist selects the packaged build.
prove-page:
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	$(call prove,monitoring::status_page_load,PAGE_LOCKS=$(or $(PAGE_LOCKS),1000000) PAGE_WAITERS=$(or $(PAGE_WAITERS),10000) \
	  PAGE_MS=$(or $(PAGE_MS),20000) PAGE_AT=$(abspath $(BUILT))/redlockd)

# Runs the tests on three versions, then with each mutant, and then the long run with faults.
prove-cluster: need-redis target/servers/ready
	@for server in redis-server $(CURDIR)/target/servers/{redis-8.8/bin/redis,valkey-9.1/bin/valkey}-server; do \
	  echo "== $$server"; \
	  TOPOLOGY_SERVER=$$server RUST_TEST_THREADS=$(TEST_THREADS) $(LONG_TEST) --test topologies || exit 1; \
	done
	$(LONG_TEST) --features redlockd/mutants --test topologies mutants -- --ignored --nocapture
	DURATION=$(DURATION) $(LONG_TEST) --test topologies soak -- --nocapture

prove-maintenance: need-redis
	$(LONG_TEST) --test topologies outages::print_the_table -- --ignored --nocapture

prove-sim:
	SIM_PERCENT=100 SIM_SEEDS=$(or $(SIM_SEEDS),20000) $(LONG_TEST) --test sim -- --nocapture

prove-sweep:
	SWEEP="$(or $(SWEEP),all)" $(LONG_TEST) --test sim -- sweep::guarantees sweep::interrupted_changes sweep::simultaneous --nocapture

# Prints only the results.
mutants:
	@$(SIM_TEST) mutants -- --ignored --nocapture \
	  | grep --line-buffered -E '^(caught|SURVIVED|hints:|[0-9]+/[0-9]+ caught)'

mutants-renew:
	@WRITE=1 $(MAKE) --no-print-directory mutants

FUZZ ?= $(basename $(notdir $(wildcard tests/fuzz/targets/*.rs)))
FUZZ_SECONDS ?= 300

# The parsers have no unsafe code, so they need no sanitizer and therefore no nightly toolchain.
# Starts the binaries directly, because `cargo fuzz run` creates directories in the source tree.
fuzz: HOST = $(shell rustc -vV | sed -n 's/^host: //p')
fuzz: $(CARGO_FUZZ) tests/fuzz/Cargo.lock
	@tools/need c++=g++
	@set -e; for name in $(FUZZ); do \
	  echo "== fuzz $$name"; \
	  $(CARGO_FUZZ) build --fuzz-dir tests/fuzz --target $(HOST) --target-dir $(TARGET)/fuzz/build \
	    --sanitizer none --debug-assertions --codegen-units 16 $$name; \
	  corpus=$(TARGET)/fuzz/corpus/$$name; mkdir -p $$corpus; \
	  FUZZ_CORPUS=$$corpus $(TARGET)/fuzz/build/$(HOST)/release/$$name -max_total_time=$(FUZZ_SECONDS) \
	    -timeout=10 -print_final_stats=1 -artifact_prefix=$(TARGET)/fuzz/$$name- $(or $(ARGS),$$corpus); \
	done

tests/fuzz/Cargo.lock: Cargo.lock
	cp $< $@

# The build profile for `micro` and the `test-*` targets. PROFILE=dev reuses most of the build of
# `make test`, or for `micro` that of `make test-all`.
PROFILE ?= release
BUILT := $(TARGET)/$(if $(filter dev,$(PROFILE)),debug,$(PROFILE))

# Instruction counts do not depend on machine load, so they show regressions that timings would
# hide.
micro micro-renew:
	@tools/need valgrind=valgrind
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd-micro
	$(BUILT)/redlockd-micro $(if $(filter micro,$@),check,renew)

micro-bench:
	$(CARGO) bench --locked --package redlockd-micro --features timings -- $(ARGS)

soak: need-redis
	DURATION=$(DURATION) $(LONG_TEST) --test servers faults::random::run:: -- --nocapture --test-threads 1

clean:
	$(CARGO) clean
