# Steady load with a new lock name per cycle

steady-build: need-redis
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench

## test-steady: Check that a few seconds of cycles of every lock type leave no keys behind
test-steady: steady-build
	$(PYTHON) tests/deployment/steady/run $(BUILT)/redlockd --patient --seconds 3 --rate 300 $(ARGS)

## prove-steady: Sustain one-hour locks for ten minutes, and then with a node down (ARGS=--help)
prove-steady: steady-build
	$(PYTHON) tests/deployment/steady/run $(BUILT)/redlockd --types hold $(ARGS)

.PHONY: steady-build test-steady prove-steady
