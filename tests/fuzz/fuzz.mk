# Fuzzing

FUZZ ?= $(basename $(notdir $(wildcard tests/fuzz/targets/*.rs)))
FUZZ_SECONDS ?= 300

## fuzz: Fuzz each parser (FUZZ_SECONDS=300), or only one (FUZZ=resp)
# The parsers have no unsafe code, so they need no sanitizer and therefore no nightly toolchain.
# Starts the binaries directly, because `cargo fuzz run` creates directories in the source tree.
fuzz: HOST = $(shell rustc -vV | sed -n 's/^host: //p')
fuzz: $(CARGO_FUZZ) tests/fuzz/Cargo.lock
	@tools/need c++=g++
	@set -e; for name in $(FUZZ); do \
	  echo "== fuzz $$name"; \
	  $(CARGO_FUZZ) build --fuzz-dir tests/fuzz --target $(HOST) --target-dir $(TARGET)/fuzz/build \
	    --sanitizer none --debug-assertions --codegen-units 16 $$name; \
	  corpus=$(TARGET)/fuzz/corpus/$$name; mkdir -p $$corpus; \
	  FUZZ_CORPUS=$$corpus $(TARGET)/fuzz/build/$(HOST)/release/$$name -max_total_time=$(FUZZ_SECONDS) \
	    -timeout=10 -print_final_stats=1 -artifact_prefix=$(TARGET)/fuzz/$$name- $(or $(ARGS),$$corpus); \
	done

tests/fuzz/Cargo.lock: Cargo.lock
	cp $< $@

.PHONY: fuzz
