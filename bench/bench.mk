# Benchmarks

# Benchmarks use the build of `make install` and the Docker image, without profile-guided optimization.
MEASURED := $(TARGET)/dist
BENCH := $(MEASURED)/redlockd-bench

bench-build: dist-build
	@tools/need etcd=etcd-server redis-server=redis-server

## bench: Run the benchmark suite; report in target/bench
# Writes the report even if a benchmark misses its floor.
bench: bench-build
	$(BENCH) suite --json target/bench/results.json $(ARGS); code=$$?; $(BENCH) report && exit $$code

## bench-long: Run the large-scale benchmarks
bench-long: bench-build
	$(BENCH) suite --long --json target/bench/results-long.json $(ARGS); code=$$?; \
	  $(BENCH) report --in target/bench/results-long.json --out target/bench/report-long.html && exit $$code

## bench-clients: Compare each client library with its language's Redlock library
bench-clients: dist-build
	@$(NEED_CLIENTS) redis-server=redis-server
	@mkdir -p target/bench
	REDLOCKD=$(abspath $(MEASURED))/redlockd RUST_HOLDER="$(abspath $(BENCH)) holder" \
	  bench/clients/run --json target/bench/clients.json $(ARGS)

## bench-production: Measure the main deployment with TLS, an audit log and appendfsync always
bench-production: bench-build
	REDLOCKD=$(abspath $(MEASURED))/redlockd bench/clients/production.py $(ARGS)

## bench-chart: Redraw docs/performance.svg from the results of bench and bench-clients
bench-chart:
	$(PYTHON) tools/performance_chart.py target/bench/results.json target/bench/clients.json > target/bench/performance.svg
	mv target/bench/performance.svg docs/

## compare: Compare throughput with rslock (ARGS='--clients 1,64')
compare: bench-build
	$(BENCH) load --targets unary,tonic,stream,rslock $(ARGS)

## stream: Compare sessions with unary calls and rslock, on all cores
# Runs the clients on one thread per core, as `#[tokio::main]` does.
stream: bench-build
	$(BENCH) load --targets stream,tonic,unary,rslock --threads $$(nproc) $(ARGS)

## contended: Compare a contended lock with etcd and rslock
contended: bench-build
	$(BENCH) load --targets unary,etcd,rslock --names one --wait 1m $(ARGS)
	$(BENCH) contended $(ARGS)

## micro: Compare the acquire path's instruction counts with the stored ones
## micro-renew: Store the current instruction counts
# Instruction counts do not depend on machine load, so they show regressions that timings would
# hide.
micro micro-renew:
	@tools/need valgrind=valgrind
	$(CARGO_BUILD) --profile $(PROFILE) --bin redlockd-micro
	$(BUILT)/redlockd-micro $(if $(filter micro,$@),check,renew)

.PHONY: bench-build bench bench-long bench-clients bench-chart compare stream contended micro
.PHONY: bench-production micro-renew
