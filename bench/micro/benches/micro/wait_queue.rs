//! Benchmarks the wait queue: joining, leaving and handing a lock to the next waiter.

use std::time::Duration;

use criterion::{BenchmarkId, Criterion};
use redlockd_engine::lease::HoldMode;
use redlockd_engine::waiting::wait_queue::{ReleaseAction, WaitQueues};
use redlockd_micro::memory_cluster::name;

const MAX_QUEUE_LENGTH: usize = 10_000;

pub fn bench(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("line");
    for waiters in [1, 64, 4_096] {
        group.bench_function(BenchmarkId::new("handover by queue length", waiters), |bencher| {
            bench_handover(bencher, waiters)
        });
    }
    group.bench_function("join and leave an empty queue", |bencher| {
        let (mut queues, name) = (WaitQueues::<usize, ()>::new(MAX_QUEUE_LENGTH), name(0));
        bencher.iter(|| {
            let ticket = queues
                .join(&name, 7, HoldMode::Alone, 1)
                .expect("the wait queue is below its length limit");
            queues.leave(&name, ticket)
        });
    });
    group.finish();
}

/// Times one handover: the first waiter gets the lock and leaves the queue, and a new waiter joins
/// at the back.
fn bench_handover(bencher: &mut criterion::Bencher<'_>, waiters: usize) {
    let (mut queues, name) = (WaitQueues::<usize, ()>::new(MAX_QUEUE_LENGTH), name(0));
    let mut tickets: std::collections::VecDeque<_> = (0..waiters)
        .map(|waiter| {
            queues
                .join(&name, waiter, HoldMode::Alone, 1)
                .expect("the wait queue is below its length limit")
        })
        .collect();
    let (mut now, mut number) = (Duration::ZERO, waiters);
    bencher.iter(|| {
        let next = queues.on_release(&name, 0, false);
        assert!(matches!(next, ReleaseAction::Heir(_)), "{next:?}");
        now += Duration::from_micros(200);
        let head = tickets.pop_front().expect("the wait queue is not empty");
        queues.on_grant(&name, head, Some(()), now);
        tickets.push_back(
            queues
                .join(&name, number, HoldMode::Alone, 1)
                .expect("the wait queue is below its length limit"),
        );
        number += 1;
        queues.leave(&name, head)
    });
}
