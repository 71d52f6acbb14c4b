# Deployments

## test-compose: Start docker-compose.yml and take a lock through it
test-compose:
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	tests/deployment/compose/run $(BUILT)/redlockd

## test-production: Run docs/production.md as written, on real servers
test-production:
	@tools/need openssl=openssl redis-server=redis-server redis-cli=redis-tools
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	tests/deployment/production/run $(BUILT)/redlockd

## test-systemd: Run a proxy under the system call filter of the systemd unit
test-systemd:
	@tools/need openssl=openssl redis-server=redis-server scmp_sys_resolver=seccomp systemd-analyze=systemd
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	tests/deployment/systemd/run $(BUILT)/redlockd

# The earlier name of `test-systemd`.
test-unit: test-systemd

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

## prove-memory: Measure the memory per waiter for each transport (WAITERS=300)
prove-memory: $(VENV)/ready
	@tools/need openssl=openssl redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	WAITERS=$(or $(WAITERS),300) $(OPERATIONS) operations.test_memory -k every_transport

## prove-sentinel: Count the jobs that a planned Sentinel failover ends under min-replicas-to-write
prove-sentinel: $(VENV)/ready
	@tools/need redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd
	$(OPERATIONS) operations.prove_sentinel

## prove-kubernetes: Apply the chart and the manifests to a Kubernetes API server and scheduler
prove-kubernetes: $(VENV)/ready target/helm/ready target/kubernetes/ready
	@tools/need etcd=etcd-server openssl=openssl
	$(OPERATIONS) operations.prove_kubernetes

## test-packages: Install the Debian package and run one cron job on two hosts
# Builds the package as `make deb` does, but uncompressed and from a binary that is faster to compile.
test-packages:
	@tools/need cc=gcc curl=curl dh=debhelper mmdebstrap=mmdebstrap redis-server=redis-server systemd-analyze=systemd
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	rm -rf target/deb/test
	DPKG_DEB_COMPRESSOR_TYPE=none tools/deb $(BUILT)/redlockd target/deb/test
	tests/deployment/packages/run target/deb/test/redlockd_*.deb

.PHONY: test-compose test-production test-systemd test-unit test-kubernetes test-operations
.PHONY: prove-memory prove-sentinel prove-kubernetes test-packages
