# Long checks on real servers

# $(call prove,FILTER,VARIABLES,OPTIONS) runs the tests on real servers that FILTER selects.
# That includes the slow ones, which Cargo ignores by default. The checks that resync nodes many
# times under load add --release, because each resync copies up to 100,000 tombstones.
prove = $(strip $(2) $(LONG_TEST) --test servers $(1) -- --nocapture $(if $(filter --ignored,$(3)),,--include-ignored) $(3))

$(addprefix prove-,tokens counter replace rolling failover run jobs groups regions restarts upgrade greed page): need-redis

## prove-tokens: Check token order over 50,000 grants while servers restart
prove-tokens:
	$(call prove,node_failures::tokens,GRANTS=50000)

## prove-counter: Check 100,000 tokens while the designated counter loses its data
prove-counter:
	$(call prove,membership::counter::no_loss,TOKENS=100000)

## prove-replace: Replace every node with an empty server under load (ROLLS=3)
prove-replace:
	$(call prove,rolling::replace --release,ROLLS=$(or $(ROLLS),3))

## prove-rolling: Restart proxies and nodes one at a time under load (ROLLS=5)
prove-rolling:
	$(call prove,rolling::rolling_restarts --release,ROLLS=$(or $(ROLLS),5),--test-threads 1)

## prove-failover: Check that 1,000 leases survive the failure of their proxy
prove-failover:
	$(call prove,rust_client::failover,LEASES=$(or $(LEASES),1000),--test-threads 1)

## prove-run: Check that `redlockd run` stops its command before the lease expires
prove-run:
	$(call prove,cli::run::a_proxy_that_stops,TRIALS=$(or $(TRIALS),100))

## prove-jobs: Fire jobs in three regions during restarts and outages (PERIODS=1000)
prove-jobs:
	$(call prove,jobs::a_job_runs_once,PERIODS=$(or $(PERIODS),1000))

## prove-groups: Migrate prefixes while nodes and proxies restart (DURATION=30m)
prove-groups:
	$(call prove,rolling::groups --release,DURATION=$(DURATION))

## prove-regions: Measure latency with nodes in one, two and three regions
prove-regions:
	$(call prove,groups::regions,,--ignored)

## prove-restarts: Check exclusion over 500 restarts of nodes without persistence
# Erases majorities, and repeats that run with a shortened quarantine to show that the check can
# fail. Then restarts one node at a time with 10,000 locks held, and with MAX_LOCKS (a million).
prove-restarts: export RESTARTS_SEED := $(or $(RESTARTS_SEED),1)
prove-restarts:
	$(call prove,restarts::a_majority,RESTARTS=100)
	RESTARTS=100 MUTANT=quarantine-ends-early $(LONG_TEST) --features redlockd/mutants --test servers restarts::a_majority -- --include-ignored --nocapture
	$(call prove,restarts::resync --release,RESTARTS=$(or $(RESTARTS),500) LOCKS=10000)
	$(call prove,restarts::resync --release,RESTARTS=5 LOCKS=$(or $(MAX_LOCKS),1000000))

## prove-upgrade: Upgrade three proxies under load (FROM='362faa5 04e3ea4 ad4384d 0d6f4e74 dbe9e5da 9f123b5c 2856f8f6 13c0cf9d fd2fcf71 89fb42d0')
# Upgrades from each commit in FROM, also with only the ACL rules that the commit documented. Then
# checks that both versions serve each other's leases, and compares their Redis command counts.
prove-upgrade: FROM := $(or $(FROM),362faa5 04e3ea4 ad4384d 0d6f4e74 dbe9e5da 9f123b5c 2856f8f6 13c0cf9d fd2fcf71 89fb42d0)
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

## prove-greed: Measure how one greedy client affects another client's latency
# Runs each kind of greedy client against the same proxy and against another one.
prove-greed:
	$(call prove,neighbour --release,GREED_MS=$(or $(GREED_MS),5000))

## prove-page: Measure the status page with a million locks and 10,000 waiters
# Measures a release build. PROFILE=dist selects the packaged build.
prove-page:
	$(call prove,monitoring::status_page_load --profile $(PROFILE),PAGE_LOCKS=$(or $(PAGE_LOCKS),1000000) \
	  PAGE_WAITERS=$(or $(PAGE_WAITERS),10000) PAGE_MS=$(or $(PAGE_MS),20000))

## prove-cluster: Test Redis Cluster and Sentinel, then fail over and reshard under load (DURATION=30m)
# Runs the tests on three versions, then with each mutant, and then the long run with faults.
prove-cluster: need-redis target/servers/ready
	@for server in redis-server $(CURDIR)/target/servers/{redis-8.8/bin/redis,valkey-9.1/bin/valkey}-server; do \
	  echo "== $$server"; \
	  DURATION=0s TOPOLOGY_SERVER=$$server RUST_TEST_THREADS=$(TEST_THREADS) $(LONG_TEST) --test topologies || exit 1; \
	done
	$(LONG_TEST) --features redlockd/mutants --test topologies mutants -- --ignored --nocapture
	DURATION=$(DURATION) $(LONG_TEST) --test topologies soak -- --nocapture

## prove-maintenance: Measure how long Redis restarts and failovers pause locking
prove-maintenance: need-redis
	$(LONG_TEST) --test topologies outages::print_the_table -- --ignored --nocapture

## test-matrix: Compare the simulated node with Redis 6.0 to 8.8 and Valkey 9.1
# Fails if a server version is missing. The first test prints the versions that it used.
test-matrix: $(VENV)/ready target/servers/ready $(REDIS_6_0) need-redis
	CONTRACT=all $(CARGO_TEST) --test servers node_operations::calls::the_servers_have -- --nocapture
	CONTRACT=all $(CARGO_TEST) --test servers node_operations:: -- --include-ignored

## soak: Inject faults into real servers (DURATION=30m); report in target/faults
soak: need-redis
	DURATION=$(DURATION) $(LONG_TEST) --test servers faults::random::run:: -- --include-ignored --nocapture --test-threads 1

.PHONY: prove-tokens prove-counter prove-replace prove-rolling prove-failover prove-run prove-jobs
.PHONY: prove-groups prove-regions prove-restarts prove-upgrade prove-greed
.PHONY: prove-page prove-cluster prove-maintenance test-matrix soak
