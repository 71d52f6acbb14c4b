# Release files
#
# CONTRIBUTING.md lists them. `archive` and `test-archive` also run on macOS, with the BSD tools.

# target/release belongs to Cargo.
RELEASE_FILES := target/release-files
RELEASE_VERSION := $(shell sed -n '/^\[workspace.package\]/,/^$$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
# This machine's platform, with Docker's and Debian's names for the architectures.
RELEASE_HOST = $(shell uname -sm | sed 's/Linux /linux-/; s/Darwin /macos-/; s/x86_64/amd64/; s/aarch64/arm64/')
HOST_ARCHIVE = redlockd-$(RELEASE_VERSION)-$(RELEASE_HOST).tar.gz
ARM64_TRIPLE := aarch64-unknown-linux-gnu
ARM64_DIST = $(TARGET)/$(ARM64_TRIPLE)/dist
# RHEL 9 has this version, and Ubuntu 22.04 has the next one.
OLDEST_GLIBC := 2.34

## release: Build the Linux archives, the Debian package and the client packages
# The checksums come last, so a directory without them is incomplete.
release:
	@[ $(RELEASE_HOST) = linux-amd64 ] || { echo "make release needs linux-amd64; on $(RELEASE_HOST), run make archive" >&2; exit 1; }
	rm -rf $(RELEASE_FILES)
	$(MAKE) --no-print-directory archive-arm64 client-packages archive deb
	tools/release/check-glibc $(OLDEST_GLIBC) $(DIST)/redlockd $(DIST)/redlockd-bench
	cp target/deb/redlockd_$(RELEASE_VERSION)_amd64.deb $(RELEASE_FILES)
	$(MAKE) --no-print-directory checksums

## archive: Build only this machine's archive, also on macOS
archive: dist
	tools/release/archive $(DIST) $(RELEASE_FILES)/$(HOST_ARCHIVE)

# Has no profile-guided optimization, which would have to run the binary.
archive-arm64:
	@tools/need aarch64-linux-gnu-gcc=gcc-aarch64-linux-gnu \
	  $(if $(wildcard /usr/aarch64-linux-gnu/include/stdio.h),,libc6-dev-arm64-cross=libc6-dev-arm64-cross)
	@[ -d "$$(rustc --print target-libdir --target $(ARM64_TRIPLE))" ] || rustup target add $(ARM64_TRIPLE)
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
	  $(CARGO) build --profile dist --locked --package redlockd --package redlockd-bench --target $(ARM64_TRIPLE)
	tools/release/check-glibc $(OLDEST_GLIBC) $(ARM64_DIST)/redlockd $(ARM64_DIST)/redlockd-bench
	STRIP=aarch64-linux-gnu-strip \
	  tools/release/archive $(ARM64_DIST) $(RELEASE_FILES)/redlockd-$(RELEASE_VERSION)-linux-arm64.tar.gz

client-packages: $(VENV)/ready
	CARGO="$(CARGO)" PYTHON=$(VENV)/bin/python tools/release/client-packages $(RELEASE_VERSION) $(RELEASE_FILES)

checksums:
	cd $(RELEASE_FILES) && sha256sum redlockd* | tee SHA256SUMS

release-version:
	@echo $(RELEASE_VERSION)

RELEASE_TEST = PYTHONPATH=tests/deployment $(PYTHON) -B -m unittest

## test-release: Pack a faster build, and run the documented CI script with it
test-release:
	@tools/need cc=gcc redis-server=redis-server
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd --bin redlockd-bench
	GZIP_LEVEL=1 tools/release/archive $(BUILT) target/test-release/$(HOST_ARCHIVE)
	ARCHIVE=target/test-release/$(HOST_ARCHIVE) $(RELEASE_TEST) release.test_archive release.test_glibc

## test-archive: Take a lock with the result of `make archive`
test-archive:
	@tools/need redis-server=redis-server
	ARCHIVE=$(RELEASE_FILES)/$(HOST_ARCHIVE) $(RELEASE_TEST) release.test_archive

## prove-release: Install each file of `make release`, and take a lock with it
prove-release: test-archive target/glibc-$(OLDEST_GLIBC)/ready target/grpcurl/ready
	@tools/need curl=curl qemu-aarch64=qemu-user
	PATH="$$PATH:$(CURDIR)/target/grpcurl/bin" ARCHIVE=$(RELEASE_FILES)/$(HOST_ARCHIVE) OLDEST_GLIBC=$(OLDEST_GLIBC) \
	  $(RELEASE_TEST) --verbose release.prove_binaries release.prove_clients $(ARGS)

## lint-release: Lint the GitHub workflows and the release scripts
lint-release: $(VENV)/ready target/actionlint/ready
	@tools/need shellcheck=shellcheck
	target/actionlint/bin/actionlint .github/workflows/*.yml
	shellcheck tools/release/*
	$(VENV)/bin/ruff format --no-cache --check tests/deployment/release
	$(VENV)/bin/ruff check --no-cache tests/deployment/release

target/actionlint/ready: PACKAGES := actionlint
target/grpcurl/ready: PACKAGES := grpcurl
target/glibc-$(OLDEST_GLIBC)/ready: PACKAGES := sysroot_linux-64=$(OLDEST_GLIBC) libgcc
target/actionlint/ready target/grpcurl/ready target/glibc-$(OLDEST_GLIBC)/ready:
	micromamba create --quiet --yes --prefix $(CURDIR)/$(@D) --channel conda-forge $(PACKAGES) > /dev/null
	@touch $@

.PHONY: release archive archive-arm64 client-packages checksums release-version
.PHONY: lint-release test-release test-archive prove-release
