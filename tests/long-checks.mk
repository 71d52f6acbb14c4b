# The long checks
#
# `check_NAME` has the commands of `make prove-NAME`, and `needs_NAME` its prerequisites.
# .github/workflows/scheduled.yml runs every check of this file at its large size.

# $(call size,SMALL,LARGE) selects a value by SIZE.
size = $(if $(filter small,$(SIZE)),$(1),$(2))
# $(call sized,VARIABLE,SMALL,LARGE) assigns a variable for a command. The caller's value wins.
sized = $(1)=$(or $($(1)),$(call size,$(2),$(3)))

# $(call on_servers,FILTER,VARIABLES,OPTIONS) runs the tests on real servers that FILTER selects.
# That includes the slow ones, which Cargo ignores by default. The checks that resync nodes many
# times under load add --release, because each resync copies up to 100,000 tombstones.
on_servers = $(strip $(2) $(LONG_TEST) --test servers $(1) -- --nocapture $(if $(filter --ignored,$(3)),,--include-ignored) $(3))

SUBMAKE = $(MAKE) --no-print-directory
BUILD_PROXY = $(CARGO_BUILD) --profile $(PROFILE) --bin redlockd

## prove-NAME: Run one of these checks; SIZE=small selects the size of `make evidence`

### simulation: Run random simulations from new seeds (SIM_SEEDS=5000)
define check_simulation
$(SUBMAKE) test-sim SIM_FIRST=$(or $(SIM_FIRST),$(shell date +%s)) $(call sized,SIM_SEEDS,500,5000) \
  $(call size,ARGS='random_runs:: --nocapture --test-threads 1',)
endef

### sweep: Simulate every combination of lock type, partial operation and fault (SWEEP=all)
# The small size shares the build of its two neighbours.
SHARED_SWEEP = $(SUBMAKE) test-sim SWEEP=all ARGS='sweep:: --nocapture --test-threads 1'
SELECTED_SWEEP = SWEEP="$(or $(SWEEP),all)" $(LONG_TEST) --test sim -- sweep::guarantees sweep::interrupted_changes sweep::simultaneous --nocapture
define check_sweep
$(call size,$(SHARED_SWEEP),$(SELECTED_SWEEP))
endef

### mutants: Run `make mutants`
define check_mutants
$(SUBMAKE) mutants
endef

### replace: Replace every node with an empty server under load (ROLLS=3)
define check_replace
$(call on_servers,rolling::replace --release,$(call sized,ROLLS,1,3))
endef

### rolling: Restart proxies and nodes one at a time under load (ROLLS=5)
define check_rolling
$(call on_servers,rolling::rolling_restarts --release,$(call sized,ROLLS,1,5),--test-threads 1)
endef

### upgrade: Upgrade three proxies under load from the last release (FROM=COMMIT)
# Also upgrades with only the ACL rules that the commit documented. Then checks that both versions
# serve each other's leases, and compares their Redis command counts.
FROM ?= 02e76990
OLD_COMMIT = $(shell git rev-parse --verify --short=7 "$(FROM)^{commit}")
define check_upgrade
$(SUBMAKE) target/upgrade/$(or $(OLD_COMMIT),$(error FROM=$(FROM) is not a commit))/redlockd
ROLLS=1 OLD=$(CURDIR)/target/upgrade/$(OLD_COMMIT)/redlockd \
  $(LONG_TEST) --test servers -- --ignored --nocapture --test-threads 1 rolling::upgrade rolling::lease_compatibility rust_client::lock_types once_per::versions
endef

### groups: Migrate prefixes while nodes and proxies restart (DURATION=30m)
define check_groups
$(call on_servers,rolling::groups --release,$(call sized,DURATION,2m,30m))
endef

### cluster: Test Redis Cluster and Sentinel, then fail over and reshard under load (DURATION=30m)
# Runs the tests on three versions, then with each mutant, and then the long run with faults.
needs_cluster := target/servers/ready
define check_cluster
@for server in redis-server $(CURDIR)/target/servers/{redis-8.8/bin/redis,valkey-9.1/bin/valkey}-server; do \
  echo "== $$server"; \
  DURATION=0s TOPOLOGY_SERVER=$$server RUST_TEST_THREADS=$(TEST_THREADS) $(LONG_TEST) --test topologies || exit 1; \
done
$(LONG_TEST) --features redlockd/mutants --test topologies mutants -- --ignored --nocapture
$(call sized,DURATION,1m,30m) $(LONG_TEST) --test topologies soak -- --nocapture
endef

### restarts: Check exclusion over restarts of nodes without persistence (RESTARTS=500)
# Erases majorities, and repeats that run with a shortened quarantine to show that the check can
# fail. Then restarts one node at a time with 10,000 locks held, and with MAX_LOCKS.
prove-restarts: export RESTARTS_SEED := $(or $(RESTARTS_SEED),1)
define check_restarts
$(call on_servers,restarts::a_majority,RESTARTS=100)
RESTARTS=100 MUTANT=quarantine-ends-early $(LONG_TEST) --features redlockd/mutants --test servers restarts::a_majority -- --include-ignored --nocapture
$(call on_servers,restarts::resync --release,$(call sized,RESTARTS,10,500) LOCKS=10000)
$(call on_servers,restarts::resync --release,RESTARTS=5 LOCKS=$(or $(MAX_LOCKS),$(call size,100000,1000000)))
endef

### counter: Check 100,000 tokens while the counter server loses its data
define check_counter
$(call on_servers,membership::counter::no_loss,TOKENS=100000)
endef

### tokens: Check token order over 50,000 grants while servers restart
define check_tokens
$(call on_servers,node_failures::tokens,GRANTS=50000)
endef

### soak: Inject faults into real servers (DURATION=30m); report in target/faults
define check_soak
$(call on_servers,faults::random::run::,$(call sized,DURATION,1m,30m),--test-threads 1)
endef

### migration: Take the redis-py and node-redlock drop-ins through all stages, with upstream tests
prove-migration: export REDLOCKD = $(abspath $(BUILT))/redlockd
define check_migration
@$(NEED_CLIENTS)
$(BUILD_PROXY)
PYTHON=$(PYTHON) clients/python/tests/migration/run
SEEDS=300 GRANTS=300 clients/node/check | $(REJECT_SKIPS)
endef

### jobs: Fire jobs in three regions during restarts and outages (PERIODS=1000)
define check_jobs
$(call on_servers,jobs::a_job_runs_once,$(call sized,PERIODS,100,1000))
endef

### conformance: Run the fault table on every client (CASES=Work/Outage ARGS=go)
define check_conformance
@$(NEED_CLIENTS)
$(call sized,CASES,Work,all) $(LONG_TEST) --test clients table::$(ARGS) -- --nocapture --test-threads 1
endef

### haproxy: Partition and restart proxies with every client behind one TCP address (ROLLS=4)
define check_haproxy
@$(NEED_CLIENTS)
$(call sized,ROLLS,1,4) $(LONG_TEST) --test clients one_address:: -- --include-ignored --nocapture --test-threads 1
endef

### failover: Check that leases survive the failure of their proxy (LEASES=1000)
define check_failover
$(call on_servers,rust_client::failover,LEASES=$(or $(LEASES),1000),--test-threads 1)
endef

### run: Check that `redlockd run` stops its command before the lease expires (TRIALS=100)
define check_run
$(call on_servers,cli::run::a_proxy_that_stops,$(call sized,TRIALS,20,100))
endef

### services: Run test-services, also on real Kvrocks, Valkey, Redis 6.0 and Redis 8
needs_services := target/servers/ready target/kvrocks/ready $(REDIS_6_0)
define check_services
REAL_SERVERS='$(realpath $(REDIS_6_0)) $(abspath target/kvrocks/bin/kvrocks \
  target/servers/valkey-9.1/bin/valkey-server target/servers/redis-8.8/bin/redis-server)' $(SUBMAKE) test-services
endef

### parity: Compare the default settings with redis-py's Lock during everyday events (ARGS=--help)
# PREVIOUS=COMMIT adds that release's proxy and clients as a third side.
PREVIOUS_BUILD = $(if $(PREVIOUS),target/previous/$(PREVIOUS)-$(PROFILE))
needs_parity := parity-programs
define check_parity
$(if $(PREVIOUS),$(SUBMAKE) $(PREVIOUS_BUILD)/redlockd)
$(PARITY) $(addprefix --previous ,$(PREVIOUS_BUILD)) $(ARGS)
endef

### steady: Sustain one-hour locks for ten minutes, and then with a node down (ARGS=--help)
define check_steady
$(BUILD_PROXY) --bin redlockd-bench
$(PYTHON) tests/deployment/steady/run $(BUILT)/redlockd --types hold $(call size,--seconds 90,) $(ARGS)
endef

### greed: Measure how one greedy client affects the latency of another, at two proxies
define check_greed
$(call on_servers,neighbour --release,GREED_MS=$(or $(GREED_MS),5000))
endef

### page: Measure the status page with a million locks and 10,000 waiters (PROFILE=dist)
define check_page
$(call on_servers,monitoring::status_page_load --profile $(PROFILE),PAGE_LOCKS=$(or $(PAGE_LOCKS),1000000) \
  PAGE_WAITERS=$(or $(PAGE_WAITERS),10000) PAGE_MS=$(or $(PAGE_MS),20000))
endef

### maintenance: Measure how long Redis restarts and failovers pause locking
define check_maintenance
$(LONG_TEST) --test topologies outages::print_the_table -- --ignored --nocapture
endef

# `make evidence` stops here. The small sizes above should take at most two hours on two cores.

### balancers: Run the client conformance suite behind nginx and behind HAProxy
define check_balancers
@$(NEED_CLIENTS)
@for balancer in nginx haproxy; do \
  BALANCER=$$balancer RUST_TEST_THREADS=$(TEST_THREADS) $(LONG_TEST) --test clients -- --skip double:: || exit 1; \
done
endef

### browser: Test the status page in Chromium; screenshots go to target/page
define check_browser
@tools/need chromium=chromium ip=iproute2 nginx=nginx
$(BUILD_PROXY)
$(PYTHON) tests/external/browser/run $(BUILT)/redlockd
endef

### connect: Call a proxy with the official Connect libraries
define check_connect
$(BUILD_PROXY)
tests/external/connect/run $(BUILT)/redlockd
endef

### frameworks: Run two instances each of real Django, FastAPI, Express, Spring and other applications
needs_frameworks := $(VENV)/ready
define check_frameworks
@$(NEED_CLIENTS)
$(BUILD_PROXY)
@for run in tests/external/frameworks/*/run; do \
  echo "$$run"; PYTHON=$(PYTHON) REDLOCKD=$(abspath $(BUILT))/redlockd $$run || exit 1; \
done
endef

### fuzz: Fuzz each parser (FUZZ_SECONDS=300), or only one (FUZZ=resp)
# The parsers have no unsafe code, so they need no sanitizer and therefore no nightly toolchain.
# Starts the binaries directly, because `cargo fuzz run` creates directories in the source tree.
FUZZ ?= $(basename $(notdir $(wildcard tests/fuzz/targets/*.rs)))
FUZZ_SECONDS ?= 300
needs_fuzz := $(CARGO_FUZZ) tests/fuzz/Cargo.lock
define check_fuzz
@tools/need c++=g++
@set -e; for name in $(FUZZ); do \
  echo "== fuzz $$name"; \
  $(CARGO_FUZZ) build --fuzz-dir tests/fuzz --target $(HOST_TRIPLE) --target-dir $(TARGET)/fuzz/build \
    --sanitizer none --debug-assertions --codegen-units 16 $$name; \
  corpus=$(TARGET)/fuzz/corpus/$$name; mkdir -p $$corpus; \
  FUZZ_CORPUS=$$corpus $(TARGET)/fuzz/build/$(HOST_TRIPLE)/release/$$name -max_total_time=$(FUZZ_SECONDS) \
    -timeout=10 -print_final_stats=1 -artifact_prefix=$(TARGET)/fuzz/$$name- $(or $(ARGS),$$corpus); \
done
endef

### kubernetes: Apply the chart and the manifests to a Kubernetes API server and scheduler
needs_kubernetes := $(VENV)/ready target/helm/ready target/kubernetes/ready
define check_kubernetes
@tools/need etcd=etcd-server openssl=openssl
$(OPERATIONS) operations.prove_kubernetes
endef

### matrix: Compare the simulated node with Redis 6.0 to 8.8 and Valkey 9.1
# Fails if a server version is missing. The first test prints the versions that it used.
needs_matrix := $(VENV)/ready target/servers/ready $(REDIS_6_0)
define check_matrix
CONTRACT=all $(CARGO_TEST) --test servers node_operations::calls::the_servers_have -- --nocapture
CONTRACT=all $(CARGO_TEST) --test servers node_operations:: -- --include-ignored
endef

### memory: Measure the memory per waiter for each transport (WAITERS=300)
needs_memory := $(VENV)/ready
define check_memory
@tools/need openssl=openssl
$(BUILD_PROXY)
WAITERS=$(or $(WAITERS),300) $(OPERATIONS) operations.test_memory -k every_transport
endef

### regions: Measure latency with nodes in one, two and three regions
define check_regions
$(call on_servers,groups::regions,,--ignored)
endef

### sentinel: Count the jobs that a planned Sentinel failover ends under min-replicas-to-write
needs_sentinel := $(VENV)/ready
define check_sentinel
$(BUILD_PROXY)
$(OPERATIONS) operations.prove_sentinel
endef

LONG_CHECKS = $(shell sed -n 's/^define check_//p' tests/long-checks.mk)
EVIDENCE = $(shell sed -n -e '/ stops here\. /q' -e 's/^define check_//p' tests/long-checks.mk)
# Stops make if one of the names in $(1) is not a check.
require_checks = $(foreach name,$(filter-out $(LONG_CHECKS),$(1)),$(error unknown check $(name); choose from: $(LONG_CHECKS)))

.SECONDEXPANSION:
prove-%: need-redis $$(needs_$$*)
	$(call require_checks,$*)$(if $(filter-out small large,$(SIZE)),$(error SIZE must be small or large, got $(SIZE)))
	$(check_$*)

## evidence: Run the small sizes of the checks up to `maintenance`; logs in target/evidence (ARGS='sweep soak')
evidence:
	$(call require_checks,$(ARGS))
	@REQUIRE_TOOLCHAINS=1 tools/run-checks 'make SIZE=small prove-' $(TARGET)/evidence $(or $(ARGS),$(EVIDENCE))

## soak: Run prove-soak
soak: prove-soak

# Builds each commit once. All commits use the same options and, through the example, the same
# dependency features, so that cargo can reuse the dependencies.
target/upgrade/%/redlockd:
	CARGO="$(CARGO)" CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_OPT_LEVEL=1 CARGO_PROFILE_DEV_LTO=off \
	  CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_CODEGEN_UNITS=16 \
	  tools/cargo-at $* $(@D) build --locked --workspace --bin redlockd --example leader
	cp $(@D)/source/docs/operations.md $(@D)
	cp $(@D)/output/debug/redlockd $@

target/previous/%/redlockd:
	CARGO="$(CARGO)" tools/cargo-at $(PREVIOUS) $(@D) build --locked --workspace --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	cp $(@D)/output/$(notdir $(BUILT))/redlockd{-bench,} $(@D)

.PHONY: evidence soak
