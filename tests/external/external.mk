# Checks with other software

PARITY_PYTHON := PYTHONPATH=tests/external:clients/python $(VENV)/bin/python -B
# BINARY=.. tests that proxy instead of building one.
PARITY = $(PARITY_PYTHON) -m parity $(or $(BINARY),$(BUILT)/redlockd)

parity-programs: $(VENV)/ready
	@PATH="$$PATH:/usr/sbin" tools/need cc=gcc haproxy=haproxy redis-server=redis-server
	$(if $(BINARY),,$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench)

## test-parity: Run a few rows of prove-parity, and the tests of its verdict
test-parity: parity-programs
	$(PARITY_PYTHON) -m unittest discover --start-directory tests/external/parity --top-level-directory tests/external
	$(PARITY) --short $(ARGS)

## prove-parity: Compare the default settings with redis-py's Lock during everyday events (ARGS=--help)
# PREVIOUS=COMMIT adds that release's proxy and clients as a third side.
prove-parity: PREVIOUS_BUILD = $(if $(PREVIOUS),target/previous/$(PREVIOUS)-$(PROFILE))
prove-parity: parity-programs
	$(if $(PREVIOUS),$(MAKE) --no-print-directory $(PREVIOUS_BUILD)/redlockd)
	$(PARITY) $(addprefix --previous ,$(PREVIOUS_BUILD)) $(ARGS)

target/previous/%/redlockd:
	CARGO="$(CARGO)" tools/cargo-at $(PREVIOUS) $(@D) build --locked --workspace --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	cp $(@D)/output/$(notdir $(BUILT))/redlockd{-bench,} $(@D)

## test-services: Run user tasks on imitations of hosted services
## prove-services: Also run test-services on real Kvrocks, Valkey, Redis 6.0 and Redis 8
test-services prove-services: $(VENV)/ready
	@tools/need openssl=openssl redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	REDLOCKD=$(BUILT)/redlockd $(PARITY_PYTHON) -m unittest services.test_services $(ARGS)

prove-services: target/servers/ready target/kvrocks/ready $(REDIS_6_0)
prove-services: export REAL_SERVERS = $(realpath $(REDIS_6_0)) $(abspath target/kvrocks/bin/kvrocks \
  target/servers/valkey-9.1/bin/valkey-server target/servers/redis-8.8/bin/redis-server)

## prove-frameworks: Run two instances each of real Django, FastAPI, Express, Spring and other applications
prove-frameworks: $(VENV)/ready
	@$(NEED_CLIENTS) redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	@for run in tests/external/frameworks/*/run; do \
	  echo "$$run"; PYTHON=$(PYTHON) REDLOCKD=$(abspath $(BUILT))/redlockd $$run || exit 1; \
	done

## test-connect: Call a proxy with the official Connect libraries
test-connect:
	@tools/need go=golang-go node=nodejs npm=npm redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	tests/external/connect/run $(BUILT)/redlockd

## test-page: Test the status page in a browser; screenshots go to target/page
test-page:
	@tools/need chromium=chromium nginx=nginx redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	$(PYTHON) tests/external/browser/run $(BUILT)/redlockd

.PHONY: parity-programs test-parity prove-parity test-services prove-services prove-frameworks
.PHONY: test-connect test-page
