//! Benchmarks acquiring and releasing a lock through a coordinator with in-memory nodes, without
//! networking or gRPC.

use criterion::{Criterion, Throughput};
use redlockd_micro::memory_cluster::{MemoryCluster, name, runtime};

pub fn bench(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("acquire and release");
    let runtime = runtime();
    let cluster = runtime.block_on(MemoryCluster::start());
    let one = name(0);
    group.bench_function("1 client", |bencher| {
        bencher.iter(|| runtime.block_on(cluster.acquire_and_release(&one)))
    });
    let many: Vec<_> = (0..64).map(name).collect();
    group.throughput(Throughput::Elements(many.len() as u64));
    group.bench_function("64 concurrent clients", |bencher| {
        bencher.iter(|| {
            runtime.block_on(futures::future::join_all(
                many.iter().map(|name| cluster.acquire_and_release(name)),
            ))
        });
    });
    group.finish();
}
