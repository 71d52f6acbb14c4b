# Parts of `make test-all`

# The test binaries that `make test` builds, apart from the simulation. Only `make test-all` builds the others.
QUICK_BINARIES := --lib --test paused --test servers
OTHER_BINARIES := --bins --test clients --test load --test topologies
# The sample of the simulation in `make test`. CI omits it, and runs `make test-sim`.
QUICK_SIM := --test sim

# macOS allows 256 open files by default, which is too few for tests that run in parallel.
RAISE_FILE_LIMIT := [ $$(ulimit -Sn) != 256 ] || ulimit -Sn 4096

# The start of a command for tools/run-suites.
SUITE = $(CARGO_TEST) --no-fail-fast
# Repeats the variable in a command, so that the report of a failure has it.
SLOW_NODE = $(if $(SLOW_NODE_SEED),SLOW_NODE_SEED=$(SLOW_NODE_SEED))

# The commands of `make test`, apart from the simulation. $(1) has further options of Cargo.
quick_suites = \
  $(SUITE) $(1) --lib --test paused \; \
  $(SLOW_NODE) tools/run-listed only tests/quick-servers.txt $(SUITE) $(1) --test servers \;
QUICK_SIM_SUITE = tools/run-listed only tests/quick-sim.txt $(SUITE) $(QUICK_FEATURES) $(QUICK_SIM) \;

# Each fault run has several proxies under load, so fewer of them run at once.
# TEST_PORTABLE_PLATFORM repeats the tests of `run` and `dev` with the process supervision of macOS.
# The tests of the clients control the timing themselves, so they get no slow node.
SLOW_SUITES = \
  $(SLOW_NODE) RUST_TEST_THREADS=$(WAITING_TEST_THREADS) tools/run-listed except tests/quick-servers.txt $(SUITE) --test servers \; \
  $(SLOW_NODE) tools/run-ignored slow $(SUITE) $(QUICK_BINARIES) $(OTHER_BINARIES) \; \
  $(SLOW_NODE) RUST_TEST_THREADS=3 tools/run-ignored 'slow fault run' $(SUITE) --test servers \; \
  $(SLOW_NODE) TEST_PORTABLE_PLATFORM=1 $(SUITE) --test servers -- cli::run:: cli::terminal:: cli::dev:: cli::failures:: \
    cli::leftovers:: cli::nested_runs:: cli::stop_signals:: cli::unread_stderr:: \; \
  SLOW_NODE_SEED= $(SUITE) --test clients \; \
  $(SLOW_NODE) $(SUITE) --bins --test load --test topologies \; \
  $(SUITE) --doc \;

test test-rust test-slow: export RUST_TEST_THREADS = $(TEST_THREADS)

test-build:
	$(HUGE_PAGES) $(CARGO_TEST) $(QUICK_BINARIES) $(OTHER_BINARIES) --no-run
	$(HUGE_PAGES) $(CARGO) build $(CARGO_FLAGS) --workspace --bins --examples

## test-rust: Run the Rust tests of `make test-all`, except the simulation
test-rust: test-programs test-build
	@tools/run-suites $(call quick_suites) $(SLOW_SUITES)

## test-slow: Run the part of test-rust that `make test` omits
test-slow: test-programs test-build
	@tools/run-suites $(SLOW_SUITES)

# Compares `crates/proto` with the code generated from the protobuf schema. WRITE=1 replaces it.
# The generator needs its own build of prost-reflect, with more features.
GENERATED_TEST = $(CARGO_TEST) --features redlock-proto/regenerate --test generated \
  --config profile.dev.package.prost-reflect.opt-level=0

## test-generated: Check that crates/proto matches proto/
test-generated:
	$(GENERATED_TEST)

## test-alerts: Test the Prometheus alert rules, also with Prometheus 3 if apt can install it
test-alerts: $(PROMTOOL_3)
	@tools/need promtool=prometheus
	promtool check rules deploy/prometheus/*alerts.yml
	promtool check config deploy/prometheus/prometheus.yml
	promtool test rules deploy/prometheus/*_test.yml
	[ ! -x $(PROMTOOL_3) ] || $(PROMTOOL_3) test rules deploy/prometheus/*_test.yml

## test-tools: Test tools/need and the Makefile with stand-ins for other programs
test-tools:
	$(PYTHON) -B -m unittest discover --start-directory tests/tools

.PHONY: test-build test-rust test-slow test-generated test-alerts test-tools
