# Parts of `make test-all`

# The test binaries of `make test`, apart from the simulation. Only `make test-all` builds the others.
QUICK_BINARIES := --lib --test paused --test servers
OTHER_BINARIES := --bins --test api --test clients --test load --test topologies
# The sample of the simulation in `make test`. CI omits it, and runs `make test-sim`.
QUICK_SIM := --test sim

# macOS allows 256 open files by default, which is too few for tests that run in parallel.
RAISE_FILE_LIMIT := [ $$(ulimit -Sn) != 256 ] || ulimit -Sn 4096

# Each fault run has several proxies under load, so fewer of them run at once.
# TEST_PORTABLE_PLATFORM repeats the tests of `run` and `dev` with the process supervision of macOS.
define RUN_SLOW_TESTS
tools/run-ignored slow $(CARGO_TEST) $(QUICK_BINARIES) $(OTHER_BINARIES)
RUST_TEST_THREADS=3 tools/run-ignored 'slow fault run' $(CARGO_TEST) --test servers
TEST_PORTABLE_PLATFORM=1 $(CARGO_TEST) --test servers -- cli::run:: cli::terminal:: cli::dev:: cli::failures::
$(CARGO_TEST) $(OTHER_BINARIES)
$(CARGO_TEST) --doc
endef

test test-rust test-slow: export RUST_TEST_THREADS = $(TEST_THREADS)

test-build:
	$(HUGE_PAGES) $(CARGO_TEST) $(QUICK_BINARIES) $(OTHER_BINARIES) --no-run
	$(HUGE_PAGES) $(CARGO) build $(CARGO_FLAGS) --workspace --bins --examples

## test-rust: Run the Rust tests of `make test-all`, except the simulation
test-rust: test-programs test-build
	$(CARGO_TEST) $(QUICK_BINARIES)
	$(RUN_SLOW_TESTS)

## test-slow: Run the part of test-rust that `make test` omits
test-slow: test-programs test-build
	$(RUN_SLOW_TESTS)

# Compares `crates/proto` with the code generated from the protobuf schema. WRITE=1 replaces it.
# The generator needs its own build of prost-reflect, with more features.
GENERATED_TEST = $(CARGO_TEST) --features redlock-proto/regenerate --test generated \
  --config profile.dev.package.prost-reflect.opt-level=0

## test-generated: Check that crates/proto matches proto/
test-generated:
	$(GENERATED_TEST)

## test-alerts: Test the Prometheus alert rules
test-alerts:
	@tools/need promtool=prometheus
	promtool check rules deploy/prometheus/alerts.yml
	promtool check config deploy/prometheus/prometheus.yml
	promtool test rules deploy/prometheus/alerts_test.yml

## test-tools: Test tools/need and the Makefile with stand-ins for other programs
test-tools:
	$(PYTHON) -B -m unittest discover --start-directory tests/tools

.PHONY: test-build test-rust test-slow test-generated test-alerts test-tools
