# The simulation

# One build serves `test-sim` and `mutants`. The simulation spends little time in the API crate.
SIM_TEST = $(LONG_TEST) --features redlockd-sim/mutants --config profile.dev.package.redlockd-api.opt-level=0 --test sim

## test-sim: Run the simulations of which `make test` runs a sample, with an optimized build
test-sim:
	SIM_PERCENT=$(or $(SIM_PERCENT),100) $(SIM_TEST) -- $(ARGS)

## mutants: Check that the simulation detects each deliberate protocol bug
# Prints only the results.
mutants:
	@$(SIM_TEST) mutants -- --ignored --nocapture \
	  | grep --line-buffered -E '^(caught|SURVIVED|hints:|[0-9]+/[0-9]+ caught)'

## mutants-renew: Also store the run that detects each bug, which is then tried first
mutants-renew:
	@WRITE=1 $(MAKE) --no-print-directory mutants

.PHONY: test-sim mutants mutants-renew
