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

## test-services: Run user tasks on imitations of hosted services
test-services: $(VENV)/ready
	@tools/need openssl=openssl redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	REDLOCKD=$(BUILT)/redlockd $(PARITY_PYTHON) -m unittest services.test_services $(ARGS)

.PHONY: parity-programs test-parity test-services
