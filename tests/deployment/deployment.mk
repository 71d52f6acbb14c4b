# Deployments

## test-compose: Start docker-compose.yml and take a lock through it
test-compose:
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	tests/deployment/compose/run $(BUILT)/redlockd

## test-production: Run docs/production.md as written, on real servers
test-production: $(VENV)/ready
	@tools/need openssl=openssl prometheus=prometheus redis-server=redis-server redis-cli=redis-tools
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	$(VENV)/bin/python -B tests/deployment/production/run $(BUILT)/redlockd

## test-systemd: Run a proxy under the system call filter of the systemd unit
test-systemd:
	@tools/need openssl=openssl redis-server=redis-server scmp_sys_resolver=seccomp systemd-analyze=systemd
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	tests/deployment/systemd/run $(BUILT)/redlockd

## test-kubernetes: Check the Kubernetes manifests against the binary
test-kubernetes: $(VENV)/ready target/kustomize/ready
	@tools/need openssl=openssl redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	PATH="$$PATH:$(CURDIR)/target/kustomize/bin" $(VENV)/bin/python tests/deployment/kubernetes/run $(BUILT)/redlockd

DEPLOYMENT_PYTHON = PATH="$(CURDIR)/target/helm/bin:$(CURDIR)/target/kubernetes/bin:$$PATH" \
  REDLOCKD=$(BUILT)/redlockd PYTHONPATH=tests/deployment $(VENV)/bin/python -B
OPERATIONS = $(DEPLOYMENT_PYTHON) -m unittest

# Builds the test binary that has the Rust client's conformance driver, and prints its path.
BUILD_RUST_DRIVER = $(CARGO_TEST) --test clients --no-run --message-format json-render-diagnostics \
  | sed -n 's|.*"executable":"\([^"]*/clients-[^"/]*\)".*|\1|p'

## test-operations: Test the Python harness, the README, the Helm chart, the memory limits, the alerts, and callers during outages and network faults
test-operations: $(VENV)/ready target/helm/ready
	@$(NEED_CLIENTS) ip=iproute2 openssl=openssl promtool=prometheus redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	$(OPERATIONS) discover --start-directory tests/harness --top-level-directory tests
	$(OPERATIONS) discover --start-directory tests/deployment/operations --top-level-directory tests/deployment
	RUST_DRIVER=$$($(BUILD_RUST_DRIVER)) $(DEPLOYMENT_PYTHON) -m network

## test-stubs: Lint the Go helper, and test the helpers in examples/ for Python and Go through faults
test-stubs: target/stubs/lock_pb2.py
	@tools/need openssl=openssl redis-server=redis-server
	source clients/go/environment && cd examples/go && \
	  PROTOC='../../$(VENV)/bin/python -m grpc_tools.protoc' ./generate && \
	  gofmt -d . && go vet ./... && go build -o ../../target/stubs/worker .
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	$(OPERATIONS) stubs.test_workers

## test-steady: Check that a few seconds of cycles of every lock type leave no keys behind
test-steady: need-redis
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	$(PYTHON) tests/deployment/steady/run $(BUILT)/redlockd --patient --seconds 3 --rate 300 $(ARGS)

## test-packages: Install the Debian package and run one cron job on two hosts
# Builds the package as `make deb` does, but uncompressed and from a binary that is faster to compile.
test-packages:
	@tools/need cc=gcc curl=curl dh=debhelper mmdebstrap=mmdebstrap redis-server=redis-server systemd-analyze=systemd
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	rm -rf target/deb/test
	DPKG_DEB_COMPRESSOR_TYPE=none tools/deb $(BUILT)/redlockd target/deb/test
	tests/deployment/packages/run target/deb/test/redlockd_*.deb

.PHONY: test-compose test-production test-systemd test-kubernetes test-operations test-stubs test-steady test-packages
