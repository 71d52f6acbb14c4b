# Packaging

# The binaries for packages. PGO=no skips profile-guided optimization, which needs
# llvm-profdata and two more builds. tools/pgo needs the GNU tools, which macOS lacks.
PGO ?= $(if $(filter Darwin,$(shell uname)),no,yes)
DIST := $(TARGET)/$(if $(filter no,$(PGO)),dist,pgo)

dist-build:
	$(CARGO) build --profile dist --locked --package redlockd --package redlockd-bench

## dist: Build the release binaries in target/pgo, with profile-guided optimization (PGO=no)
dist: dist-build
ifneq ($(PGO),no)
	$(MAKE) --no-print-directory $(DIST)/redlockd
endif

$(TARGET)/pgo/redlockd: $(TARGET)/dist/redlockd $(TARGET)/dist/redlockd-bench tools/pgo
	@tools/need redis-server=redis-server
	CARGO="$(CARGO)" PYTHON="$(PYTHON)" tools/pgo $(TARGET)/dist/redlockd-bench $(@D)

## deb: Build target/deb/redlockd_VERSION_ARCHITECTURE.deb
deb: dist
	@tools/need dh=debhelper
	tools/deb $(DIST)/redlockd target/deb

## static: Build a statically linked target/static/redlockd
# Links glibc statically, so hostnames resolve only through /etc/hosts and DNS. The explicit
# --target keeps RUSTFLAGS away from build scripts and procedural macros.
static:
	RUSTFLAGS="-C target-feature=+crt-static" \
	  $(CARGO) build --profile dist --locked --bin redlockd --target $(HOST_TRIPLE) --target-dir target/static/build
	install --strip target/static/build/$(HOST_TRIPLE)/dist/redlockd target/static/redlockd

## auditable: Build a binary that embeds its dependency list, for cargo audit bin
auditable: $(AUDITABLE)
	PATH="$(dir $(AUDITABLE)):$$PATH" $(CARGO) auditable build --profile dist --locked --bin redlockd

## sbom: Write a CycloneDX bill of materials to target/sbom
# The plugin writes one file per workspace binary, with absolute paths. It unifies the features of
# all binaries, so the list includes a few libraries that only the benchmarks need.
sbom: $(CYCLONEDX)
	@mkdir -p target/sbom
	SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct) \
	  $(CYCLONEDX) cyclonedx --format json --spec-version 1.5 --describe binaries --no-build-deps
	@sed 's|file://$(CURDIR)|file://.|g' redlockd_bin.cdx.json > target/sbom/redlockd.cdx.json
	@find . -path ./target -prune -o -name '*_bin.cdx.json' -exec rm {} +
	@echo "target/sbom/redlockd.cdx.json"

## advisories: Check the dependencies for security advisories (needs the network)
advisories: $(DENY)
	@$(DENY) fetch db || { echo "advisories: cannot fetch the advisory database; this needs git and network access" >&2; exit 1; }
	$(DENY) check advisories

.PHONY: dist-build dist deb static auditable sbom advisories
