# `make run` and `make test` need Rust and a C compiler. They install Redis on Debian and Ubuntu,
# and elsewhere name what is missing. `make help` lists the main targets.
#
# macOS has GNU make 3.81 and bash 3.2, so use no newer syntax here or in the included files.

.DEFAULT_GOAL := help

include tools/settings.mk
include tools/programs.mk

## run: Start three Redis nodes, a counter server and a proxy (ARGS='--nodes 5')
run:
	@tools/need $(REDIS_OR_VALKEY)
	$(CARGO_BUILD) $(QUICK_FEATURES) --bin redlockd
	$(TARGET)/debug/redlockd dev $(ARGS)

## test: Run the quick tests to pass before a commit; installs only Redis, curl and ps
# tests/suites.mk selects the test binaries.
test:
	@tools/need curl=curl ps=procps $(REDIS_OR_VALKEY)
	$(HUGE_PAGES) $(CARGO_TEST) $(QUICK_FEATURES) $(QUICK_BINARIES) $(QUICK_SIM) --no-run
	@$(RAISE_FILE_LIMIT); tools/run-suites $(call quick_suites,$(QUICK_FEATURES)) $(if $(QUICK_SIM),$(QUICK_SIM_SUITE))

## test-all: Run all tests except the long checks, with an optimized build
test-all: test-tools test-alerts test-rust test-generated test-clients test-sim

## lint: Run rustfmt, clippy, rustdoc and the linters for Lua, Python and shell
lint: lint-scripts clippy doc
	$(CARGO) fmt --all --check
	$(CARGO) fmt --manifest-path tests/fuzz/Cargo.toml --check

## proto: Regenerate crates/proto after a change in proto/
proto:
	WRITE=1 $(GENERATED_TEST)

## install: Build with optimization, and install redlockd and redlockd-bench
install:
	$(CARGO) install --locked --profile dist --path .
	$(CARGO) install --locked --profile dist --path bench

## clean: Remove the build output
clean:
	$(CARGO) clean

help:
	@awk -f tools/help.awk Makefile

## help-all: Also list the long checks, the benchmarks and the packaging targets
help-all:
	@awk -f tools/help.awk $(MAKEFILE_LIST)

.PHONY: run test test-all lint proto install clean help help-all

# The other targets are beside their subjects.
include tools/lint.mk
include tests/suites.mk
include tests/sim/sim.mk
include tests/clients/clients.mk
include tests/deployment/deployment.mk
include tests/external/external.mk
include bench/bench.mk
include deploy/packaging.mk
include deploy/release.mk
include tests/long-checks.mk
