# The client libraries

CLIENT_CHECKS := clients/*/check bench/clients/check

# Copies the output of a check. With REQUIRE_TOOLCHAINS=1, fails if the check skipped a step.
REJECT_SKIPS = awk '{ print; fflush() } /^skipped: / { skipped = 1 } \
  END { if (skipped && ENVIRON["REQUIRE_TOOLCHAINS"] == 1) { print "REQUIRE_TOOLCHAINS=1 allows no skipped step"; exit 1 } }'

## test-clients: Lint, type-check and test each client in clients/
test-clients: $(VENV)/ready
	@$(NEED_CLIENTS) redis-server=redis-server
	$(CARGO_BUILD) --bin redlockd
	@for check in $(CLIENT_CHECKS); do \
	  echo "$$check"; PYTHON=$(PYTHON) REDLOCKD=$(abspath $(TARGET))/debug/redlockd $$check | $(REJECT_SKIPS) || exit 1; \
	done

## prove-balancers: Run the client conformance suite behind nginx and behind HAProxy
prove-balancers:
	@$(NEED_CLIENTS) redis-server=redis-server
	@for balancer in nginx haproxy; do \
	  BALANCER=$$balancer RUST_TEST_THREADS=$(TEST_THREADS) $(LONG_TEST) --test clients -- --skip double:: || exit 1; \
	done

## prove-haproxy: Partition and restart proxies with every client behind one TCP address (ROLLS=4)
prove-haproxy:
	@$(NEED_CLIENTS) redis-server=redis-server
	ROLLS=$(or $(ROLLS),4) $(LONG_TEST) --test clients one_address:: -- --include-ignored --nocapture --test-threads 1

## prove-conformance: Run the whole fault table on every client (CASES=Work/Outage ARGS=go)
prove-conformance:
	@$(NEED_CLIENTS) redis-server=redis-server
	CASES=$(or $(CASES),all) $(LONG_TEST) --test clients table::$(ARGS) -- --nocapture --test-threads 1

## prove-migration: Take the redis-py and node-redlock drop-ins through all stages, with upstream tests
prove-migration: export REDLOCKD = $(abspath $(BUILT))/redlockd
prove-migration:
	@$(NEED_CLIENTS) redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	PYTHON=$(PYTHON) clients/python/tests/migration/run
	SEEDS=300 GRANTS=300 clients/node/check | $(REJECT_SKIPS)

.PHONY: test-clients prove-balancers prove-haproxy prove-conformance prove-migration
