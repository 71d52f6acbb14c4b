//! Benchmarks a node's send queue: enqueuing operations and dequeuing them as one batch.

use std::sync::Arc;
use std::time::Duration;

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput};
use futures::FutureExt;
use redlockd_cluster::node::link::operation_queue::{
    DiscardReplyHandler, OperationQueue, Reachability,
};
use redlockd_cluster::node::wire::script_args::MAX_BATCH;
use redlockd_micro::samples;
use tokio::time::Instant;

/// The send queue's capacity, which exceeds the size of every benchmarked batch.
const CAPACITY: usize = 4_096;

pub fn bench(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("mailbox");
    let now = Instant::now();
    let mailbox = OperationQueue::new(0, CAPACITY, Duration::from_secs(300));
    mailbox.set_reach(Reachability::Up, now);
    let no_reply = Arc::new(DiscardReplyHandler);
    for ops_per_kind in [1, 16, 256] {
        let batch = samples::batch(ops_per_kind);
        group.throughput(Throughput::Elements(batch.len() as u64));
        group.bench_function(BenchmarkId::new("post and take", batch.len()), |bencher| {
            let post_and_take = |batch: Vec<_>| {
                let posted = batch.len();
                batch.into_iter().for_each(|op| mailbox.submit(op, no_reply.clone(), now));
                let taken = take(&mailbox);
                assert_eq!(taken, posted);
            };
            bencher.iter_batched(|| batch.clone(), post_and_take, BatchSize::SmallInput);
        });
    }
    group.finish();
}

/// Dequeues the next batch and returns its size. Polls in a loop, because `next_batch` yields
/// before it returns a batch.
fn take(mailbox: &OperationQueue) -> usize {
    let mut next = std::pin::pin!(mailbox.next_entries(MAX_BATCH));
    loop {
        if let Some(batch) = next.as_mut().now_or_never() {
            return batch.len();
        }
    }
}
