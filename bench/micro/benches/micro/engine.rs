//! Benchmarks the protocol engine: vote counting, quorum calculation and lease validity.

use std::hint::black_box;
use std::time::Duration;

use criterion::Criterion;
use redlockd_engine::lease::validity::{DriftFactor, RequestTimeSpent, validity};
use redlockd_engine::lease::{LockName, LockValue, Ttl};
use redlockd_engine::membership::MembershipProof;
use redlockd_engine::quorum::Quorum;
use redlockd_engine::voting::reply::{Reply, StoredLock};
use redlockd_engine::voting::round::{AcquireRound, AcquireStep};

pub fn bench(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("engine");
    let quorum = Quorum::of(5).expect("5 is a valid node count");
    group.bench_function("granted acquire round", |bencher| {
        bencher.iter(|| granted(black_box(quorum)))
    });
    group.bench_function("refused acquire round", |bencher| {
        bencher.iter(|| refused(black_box(quorum)))
    });
    group.bench_function("value reached by a quorum", |bencher| {
        bencher.iter(|| quorum.reached_by_quorum(black_box(vec![30, 10, 50, 20, 40])));
    });
    let ttl = Ttl::from_millis(10_000, Ttl::LONGEST).expect("10 s is a valid TTL");
    let start = Duration::ZERO;
    group.bench_function("validity", |bencher| {
        bencher.iter(|| {
            let spent = RequestTimeSpent::between(
                black_box(start),
                start,
                black_box(Duration::from_micros(1_234)),
            );
            validity(black_box(ttl), spent, DriftFactor::DEFAULT)
        });
    });
    group.bench_function("validate a lock name", |bencher| {
        bencher.iter(|| LockName::new(black_box("orders/42")))
    });
    group.bench_function("create a lock value", |bencher| {
        bencher.iter(|| LockValue::new(black_box(1 << 100), None, None))
    });
    group.finish();
}

fn granted(quorum: Quorum) -> bool {
    let mut round = AcquireRound::new(quorum);
    let mut granted = false;
    for node in 0..quorum.nodes() {
        round.on_sending(node);
        granted |=
            round.on_reply(node, Reply::Yes, MembershipProof::default()) == AcquireStep::Grant;
    }
    assert!(granted);
    granted
}

fn refused(quorum: Quorum) -> usize {
    let mut round = AcquireRound::new(quorum);
    let mut given_up = false;
    for node in 0..quorum.nodes() {
        round.on_sending(node);
        let stored = StoredLock { left_ms: Some(1_000), ..StoredLock::default() };
        given_up |= matches!(
            round.on_reply(node, Reply::Other(stored), MembershipProof::default()),
            AcquireStep::GiveUp(_)
        );
    }
    assert!(given_up);
    round.give_up().len()
}
