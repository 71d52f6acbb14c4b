# Static checks

TYPED_SCRIPTS := tests/deployment/{kubernetes,production,steady,systemd}/run tests/external/{browser,frameworks/java}/run
LINTED_PYTHON := examples/python tools tests/{compatibility,harness,tools} \
  tests/deployment/{compose/run,network,operations,stubs} tests/external/{browser,parity,services} $(TYPED_SCRIPTS)
MYPY := MYPYPATH=tests:tests/external/browser:clients/python $(VENV)/bin/mypy --strict --cache-dir target/mypy-tools

## lint-scripts: Lint the Python code in examples/, tools/ and tests/, the Lua files and the shell scripts
# mypy accepts only one script named `run` at a time. tools/cross-check splits its lists into words on purpose.
lint-scripts: target/stubs/lock_pb2.py
	@tools/need luacheck=lua-check shellcheck=shellcheck
	$(VENV)/bin/ruff format --no-cache --check $(LINTED_PYTHON)
	$(VENV)/bin/ruff check --no-cache $(LINTED_PYTHON)
	$(MYPY) tools/*.py
	$(MYPY) --exclude test_services tests/{compatibility,harness} tests/deployment/{network,operations,stubs} tests/external/{parity,services}
	MYPYPATH=target/stubs $(VENV)/bin/mypy --strict --cache-dir target/mypy-stubs \
	  --config-file examples/python/mypy.ini examples/python/{locks,worker}.py
	for script in $(TYPED_SCRIPTS); do $(MYPY) $$script || exit 1; done
	find . \( -name .git -o -name node_modules -o -name target \) -prune -o -name '*.lua' -exec luacheck --no-color {} +
	shellcheck .ci/run examples/go/generate tools/install-promtool-3 tools/need tools/run-{checks,ignored,listed,suites} tools/rustc-quick-tests tests/external/services/install-redis-6.0
	shellcheck --exclude SC2046,SC2086 tools/cross-check

# The modules that examples/python imports.
target/stubs/lock_pb2.py: proto/redlock/v1/lock.proto $(VENV)/ready
	@mkdir -p $(@D)
	$(VENV)/bin/python -m grpc_tools.protoc -I $(<D) --python_out=$(@D) --pyi_out=$(@D) --grpc_python_out=$(@D) $(<F)

## deny: Check the dependencies' licences and sources, and the banned crates
deny: $(DENY)
	$(DENY) --locked check bans licenses sources

# --all-targets omits the targets with `test = false`, even if they are named.
clippy: tests/fuzz/Cargo.lock
	@tools/need c++=g++
	$(CARGO) clippy $(CARGO_FLAGS) --workspace --all-features --all-targets -- -D warnings
	$(CARGO) clippy $(CARGO_FLAGS) --workspace --all-features --test clients --test topologies -- -D warnings
	$(CARGO) clippy $(CARGO_FLAGS) --package redlock-client --no-default-features --lib -- -D warnings
	$(CARGO) clippy --config $(COLD_BUILD_CONFIG) --manifest-path tests/fuzz/Cargo.toml --target-dir $(TARGET) -- -D warnings

tests/fuzz/Cargo.lock: Cargo.lock
	cp $< $@

# The example and --all-features select the dependency features that `clippy` has already checked.
doc:
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(CARGO_FLAGS) --workspace --no-deps --all-features --lib --bin redlockd-bench --example leader

## check-macos: Type-check the proxy and the load generator for macOS
## check-windows: Type-check the Rust client for Windows
check-macos check-windows:
	tools/cross-check $(@:check-%=%) $(ARGS)

.PHONY: lint-scripts deny clippy doc check-macos check-windows
