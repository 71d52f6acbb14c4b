//! Benchmarks encoding a batch of operations as Redis commands and decoding the replies.

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput};
use redlockd_micro::samples::{self, CannedConnection};

pub fn bench(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("codec");
    for ops_per_kind in [1, 16, 256] {
        let batch = samples::batch(ops_per_kind);
        group.throughput(Throughput::Elements(batch.len() as u64));
        let (exchange, ops) =
            (CannedConnection::new(ops_per_kind), batch.iter().collect::<Vec<_>>());
        group.bench_with_input(BenchmarkId::new("call", batch.len()), &ops, |bencher, ops| {
            bencher.iter(|| black_box(exchange.call(black_box(ops))));
        });
    }
    group.finish();
}
