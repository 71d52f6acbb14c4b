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

.PHONY: test-clients
