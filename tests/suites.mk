# Parts of `make test-all`

# The test binaries of `make test`, apart from the simulation. Only `make test-all` builds the others.
QUICK_BINARIES := --lib --test paused --test servers
OTHER_BINARIES := --bins --test api --test clients --test load --test topologies
# The sample of the simulation in `make test`. CI omits it, and runs `make test-sim`.
QUICK_SIM := --test sim

# The tests that need etcd, PostgreSQL, Prometheus or packages from PyPI.
NEED_MORE_PROGRAMS := examples::fencing:: monitoring::dashboard:: api::interop:: python_client_authenticates
# Each of these tests runs several proxies under load, so fewer of them run at once.
FAULT_RUNS := faults::
# This test needs a signal to arrive within 40 ms, so no other test runs beside it.
RUNS_ALONE := a_proxy_that_stops_terminates
# The tests that keep the processor busy: load, random faults and the example programs.
SLOW := $(FAULT_RUNS) examples:: noisy_neighbour:: resource_limits:: mass_loss:: access::overhead:: status_page_load:: \
  node_failures::tokens:: node_operations::random:: cancelled_waiters_leak pipelined_requests_with_unread \
  no_loss_of_counter_data resizing_with_the any_two_of_five_may closing_a_session_releases_any granted_after_a_long_wait \
  a_scan_returns_all_stable_keys $(RUNS_ALONE)

SKIP_SLOW := $(addprefix --skip ,$(NEED_MORE_PROGRAMS) $(SLOW))

# macOS allows 256 open files by default, which is too few for tests that run in parallel.
RAISE_FILE_LIMIT := [ $$(ulimit -Sn) != 256 ] || ulimit -Sn 4096

# TEST_PORTABLE_PLATFORM repeats the tests of `run` and `dev` with the process supervision of macOS.
define RUN_SLOW_TESTS
$(CARGO_TEST) $(QUICK_BINARIES) -- $(NEED_MORE_PROGRAMS) $(SLOW) --skip $(FAULT_RUNS) --skip $(RUNS_ALONE)
$(CARGO_TEST) --test servers -- $(RUNS_ALONE)
$(CARGO_TEST) --test servers -- $(FAULT_RUNS) --test-threads 3
TEST_PORTABLE_PLATFORM=1 $(CARGO_TEST) --test servers -- cli::run:: cli::terminal:: cli::dev:: cli::failures:: --skip $(RUNS_ALONE)
$(CARGO_TEST) $(OTHER_BINARIES)
$(CARGO_TEST) --doc
endef

test test-rust test-slow: export RUST_TEST_THREADS = $(TEST_THREADS)

test-build:
	$(HUGE_PAGES) $(CARGO_TEST) $(QUICK_BINARIES) $(OTHER_BINARIES) --no-run
	$(HUGE_PAGES) $(CARGO) build $(CARGO_FLAGS) --workspace --bins --examples

## test-rust: Run the Rust tests of `make test-all`, except the simulation
test-rust: test-programs test-build
	$(CARGO_TEST) $(QUICK_BINARIES) -- $(SKIP_SLOW)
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
