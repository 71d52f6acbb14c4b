# Installs the programs that other targets need.

# The argument of tools/need for a target that works with either server.
REDIS_OR_VALKEY = $(if $(shell command -v valkey-server),,redis-server=redis-server)

need-redis:
	@tools/need redis-server=redis-server

# The programs that the tests of the clients use. The toolchains are not among them, because Debian's
# are too old.
NEED_CLIENTS := PATH="$$PATH:/usr/sbin" tools/need haproxy=haproxy nginx=nginx php=php-cli ruby=ruby

# Debian installs PostgreSQL's programs in a versioned directory that is not on PATH.
test-programs: target/servers/default $(VENV)/ready
	@$(NEED_CLIENTS) curl=curl etcd=etcd-server promtool=prometheus ps=procps redis-server=redis-server \
	  $(if $(wildcard /usr/lib/postgresql/*/bin/initdb),,initdb=postgresql)

# Installs conda-forge's oldest and newest supported servers. `ready` adds two in between.
target/servers/default: SERVERS := redis-server=6.2 valkey-server=9.1
target/servers/ready: SERVERS := redis-server=7.2 redis-server=8.8
target/servers/ready: target/servers/default
target/servers/default target/servers/ready: tools/programs.mk
	@mkdir -p $(@D)
	@if command -v micromamba > /dev/null; then \
	  for server in $(SERVERS); do \
	    folder=$(@D)/$${server%-server=*}-$${server#*=}; \
	    [ -x $$folder/bin/$${server%=*} ] || micromamba create --quiet --yes --prefix $$folder --channel conda-forge $$server > /dev/null || exit 1; \
	  done; touch $@; \
	else echo "micromamba is not installed: testing only this system's Redis version"; fi

REDIS_6_0 := target/servers/redis-6.0/bin/redis-server
$(REDIS_6_0):
	tests/external/services/install-redis-6.0 target/servers/redis-6.0 || \
	  echo "cannot install Redis 6.0, which needs apt and Debian's archive keys" >&2

PROMTOOL_3 := target/promtool-3/usr/bin/promtool
$(PROMTOOL_3):
	tools/install-promtool-3 target/promtool-3 || \
	  echo "cannot install promtool 3, which needs apt and Debian's archive keys" >&2

# Installs the Python test dependencies, including a Redlock library and a generic gRPC client.
$(VENV)/ready: tests/requirements.txt
	@$(PYTHON) -c 'import ensurepip' 2> /dev/null || tools/need ensurepip=python3-venv
	$(PYTHON) -m venv $(VENV)
	$(VENV)/bin/pip install --quiet --disable-pip-version-check --requirement tests/requirements.txt
	touch $@

# Debian does not package kustomize.
target/kustomize/ready:
	@mkdir -p $(@D)
	@command -v kustomize kubectl > /dev/null || \
	  micromamba create --quiet --yes --prefix $(CURDIR)/$(@D) --channel conda-forge kustomize > /dev/null || \
	  { echo "install kustomize or kubectl" >&2; exit 1; }
	@touch $@

target/cargo-deny/ready: PACKAGES := cargo-deny
target/helm/ready: PACKAGES := kubernetes-helm kustomize
target/kubernetes/ready: PACKAGES := kubernetes-client kubernetes-server
target/kvrocks/ready: PACKAGES := kvrocks=2.14
target/cargo-deny/ready target/helm/ready target/kubernetes/ready target/kvrocks/ready:
	micromamba create --quiet --yes --prefix $(CURDIR)/$(@D) --channel conda-forge $(PACKAGES) > /dev/null
	@touch $@

# Cargo plugins are installed under target/, so that they do not replace globally installed ones.
TOOLS := $(abspath $(TARGET))/tools
AUDITABLE := $(TOOLS)/cargo-auditable-0.7.8/bin/cargo-auditable
CYCLONEDX := $(TOOLS)/cargo-cyclonedx-0.5.10/bin/cargo-cyclonedx
DENY_FROM_SOURCE := $(TOOLS)/cargo-deny-0.22.3/bin/cargo-deny
CARGO_FUZZ := $(TOOLS)/cargo-fuzz-0.13.2/bin/cargo-fuzz

# Each directory is named PROGRAM-VERSION.
$(AUDITABLE) $(CYCLONEDX) $(DENY_FROM_SOURCE) $(CARGO_FUZZ):
	$(CARGO) install --locked --root $(patsubst %/bin,%,$(@D)) $(@F)@$(patsubst $(TOOLS)/$(@F)-%/bin,%,$(@D))

# conda-forge's build saves compiling it.
DENY := $(if $(shell command -v micromamba),target/cargo-deny/bin/cargo-deny,$(DENY_FROM_SOURCE))
target/cargo-deny/bin/cargo-deny: | target/cargo-deny/ready ;

.PHONY: need-redis test-programs
