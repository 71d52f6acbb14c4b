# The variables that all targets share.

CARGO ?= cargo
PYTHON ?= python3
ARGS ?=
# More threads than cores, because most tests spend their time waiting for servers.
TEST_THREADS ?= $(if $(filter test,$@),$(WAITING_TEST_THREADS),6)
# For the suites without the slow tests, which keep the processor busy.
WAITING_TEST_THREADS ?= 10

# The option is part of SHELL, because make 3.81 ignores .SHELLFLAGS.
SHELL := /bin/bash -o pipefail

HOST_TRIPLE = $(shell rustc -vV | sed -n 's/^host: //p')

VENV := target/venv
# Cargo's output directory.
TARGET := $(or $(CARGO_TARGET_DIR),target)

# The build profile for `micro` and the `test-*` targets. PROFILE=dev reuses most of the build of
# `make test`, or for `micro` that of `make test-all`.
PROFILE ?= release
BUILT := $(TARGET)/$(if $(filter dev,$(PROFILE)),debug,$(PROFILE))

# Every command that uses the dev profile passes these compiler settings, so that all share their
# dependencies. The test that builds the examples reads the variable.
export COLD_BUILD_CONFIG := .cargo/cold-build.toml
CARGO_FLAGS := --locked --config $(COLD_BUILD_CONFIG)
# --workspace selects the same dependency features for every target, so cargo reuses their builds.
CARGO_TEST = $(CARGO) test $(CARGO_FLAGS) --workspace

# Lets rustc's allocator use huge pages and keep them. Tests must not inherit this, because Redis
# also reads it.
ifeq ($(shell uname),Linux)
HUGE_PAGES := MALLOC_CONF=thp:always,metadata_thp:always,narenas:1,dirty_decay_ms:-1
endif

# Builds binaries with the dependency features of the tests. --benches selects no target in these
# packages, but makes cargo include their dev-dependencies when it resolves features.
CARGO_BUILD = $(HUGE_PAGES) $(CARGO) build $(CARGO_FLAGS) --benches $(addprefix --package ,redlockd redlockd-bench redlockd-micro)
# The features of `make run` and `make test`, which share one unoptimized build without mimalloc.
QUICK_FEATURES := --no-default-features

# The load tests and long checks need an optimized build.
OPT_LEVEL ?= 1
LONG_TEST = CARGO_PROFILE_DEV_OPT_LEVEL=$(OPT_LEVEL) $(CARGO_TEST)

# The targets that share the optimized build. `.ci/run` sets the same variables.
OPTIMIZED := test-build test-rust test-slow test-generated test-clients test-sim mutants evidence \
  $(if $(filter dev,$(PROFILE)),micro micro-renew)
$(OPTIMIZED): export CARGO_PROFILE_DEV_OPT_LEVEL = $(OPT_LEVEL)
ifneq ($(OPT_LEVEL),0)
$(OPTIMIZED): export RUSTC_WORKSPACE_WRAPPER = $(CURDIR)/tools/rustc-quick-tests
endif
