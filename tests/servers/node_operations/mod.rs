//! Tests of the behaviour that redlockd expects from a node.
//!
//! Each test runs on the in-memory server and on real servers, which keeps the simulation accurate.
//! By default, the real servers are the system's Redis and the oldest and newest supported
//! versions. `CONTRACT=all` (`make prove-matrix`) adds the remaining versions.
mod ballot;
mod batch_cost;
mod calls;
mod clock_step;
mod hold_marks;
mod holds;
mod leases;
mod lua;
mod metadata;
mod native_counting;
mod node_under_test;
mod operations;
mod random;
mod real_servers;
mod replica_flag;
mod resync;
mod scan;
mod shared_locks;
mod simulated;
mod wakeups;
mod watching;
mod write_probe;

use node_under_test::NodeUnderTest;
use redlockd_engine::lease::{AcquireAttemptId, LockValue, OwnerLabel, Ttl};
use redlockd_engine::voting::reply::{Reply, StoredLock};
use redlockd_redis::node::{BatchRoundTripLimit, NodeTimestamp, Operation, ReleaseNotification};

/// Runs the body of a test on the simulated node, then on each of the real servers.
async fn on_every_node(mut body: impl AsyncFnMut(&mut NodeUnderTest)) {
    println!("on the simulated node");
    body(&mut NodeUnderTest::simulated().await).await;
    for server in real_servers::servers() {
        println!("on {}", server.name);
        body(&mut NodeUnderTest::real(&server).await).await;
    }
}

/// A TTL of one hour, so that no key expires during a test.
const LONG: Ttl = Ttl::LONGEST;
const LONG_MS: u64 = 3_600_000;
const HALF_MS: u64 = LONG_MS / 2;
/// The tolerance for remaining times on slow machines. No test runs this long.
const SLACK_MS: u64 = 10 * 60 * 1_000;

fn ttl(ms: u64) -> Ttl {
    Ttl::from_millis(ms, LONG).unwrap()
}

/// Returns a lock value that has no request ID.
fn value(number: u128) -> LockValue {
    LockValue::new(number << 32, None, None)
}

/// Returns a lock value with a request ID and an owner label.
fn request_value(request: u128, attempt: u32, try_number: u64) -> LockValue {
    let owner = OwnerLabel::new("somebody").unwrap();
    LockValue::new(
        (request << 64) + (u128::from(attempt) << 32),
        Some(AcquireAttemptId { request, attempt, try_number }),
        owner.as_ref(),
    )
}

fn acquire(key: &str, value: &LockValue, ttl: Ttl) -> Operation {
    Operation::Acquire { key: key.into(), value: value.clone(), ttl, bucket: None }
}

fn release(key: &str, value: &LockValue) -> Operation {
    Operation::Release { key: key.into(), value: value.clone(), wake: None }
}

fn handover(key: &str, old: &LockValue, new: &LockValue, ttl: Ttl) -> Operation {
    let wake = ReleaseNotification { sender: "me".into() };
    Operation::HandOver {
        key: key.into(),
        old: old.clone(),
        new: new.clone(),
        ttl,
        bucket: None,
        wake,
    }
}

fn renew(key: &str, value: &LockValue, ttl: Ttl) -> Operation {
    Operation::Renew { key: key.into(), value: value.clone(), ttl }
}

fn adopt(key: &str, old: &LockValue, new: &LockValue, ttl: Ttl) -> Operation {
    Operation::Adopt { key: key.into(), old: old.clone(), new: new.clone(), ttl }
}

fn revoke(key: &str, old: &LockValue, new: &LockValue) -> Operation {
    Operation::Revoke { key: key.into(), old: old.clone(), new: new.clone() }
}

fn end_lease(key: &str, value: &LockValue, keeper: &LockValue, ms: u64) -> Operation {
    Operation::EndLease { key: key.into(), value: value.clone(), keeper: keeper.clone(), ms }
}

fn repair(key: &str, value: &LockValue, ends_at: NodeTimestamp) -> Operation {
    Operation::Repair { key: key.into(), value: value.clone(), ends_at }
}

fn check(key: &str, value: &LockValue) -> Operation {
    Operation::Check { key: key.into(), value: value.clone() }
}

fn inspect(key: &str) -> Operation {
    Operation::Inspect { key: key.into() }
}

fn tokens(key: &str, count: usize) -> Operation {
    Operation::Tokens { key: key.into(), count }
}

/// Asserts that the key held the operation's value with about `left_ms` remaining. `None` means no
/// expiry, which is reported as the longest TTL.
#[track_caller]
fn assert_held(reply: &Reply, left_ms: Option<u64>) {
    let Reply::Held { left_ms: found } = reply else { panic!("{reply:?}") };
    match left_ms {
        Some(left_ms) => assert!(
            (left_ms - SLACK_MS..=left_ms).contains(found),
            "{found} ms, not about {left_ms}"
        ),
        None => assert_eq!(*found, LONG_MS),
    }
}

/// Asserts that the key holds `value` with about `left_ms` remaining. `None` means a non-string
/// type and no expiry, respectively.
#[track_caller]
fn assert_other_value(reply: &Reply, value: Option<&[u8]>, left_ms: Option<u64>) {
    let Reply::Other(StoredLock { value: found, left_ms: found_left, .. }) = reply else {
        panic!("{reply:?}")
    };
    assert_eq!(found.as_deref(), value);
    assert_ttl_about(*found_left, left_ms);
}

/// Asserts that the key holds `lease`, as [`assert_other_value`] does for any bytes.
#[track_caller]
fn assert_other_lease(reply: &Reply, lease: &LockValue, left_ms: Option<u64>) {
    assert_other_value(reply, Some(lease.as_str().as_bytes()), left_ms);
}

#[track_caller]
fn assert_ttl_about(found: Option<u64>, expected: Option<u64>) {
    match (found, expected) {
        (Some(found), Some(expected)) => {
            assert!(
                (expected - SLACK_MS..=expected).contains(&found),
                "{found} ms, not about {expected}"
            );
        }
        _ => assert_eq!(found, expected),
    }
}

/// Asserts that the operation failed with an error that contains `text`.
#[track_caller]
fn assert_error(reply: &Reply, text: &str) {
    let Reply::Unknown(error) = reply else { panic!("{reply:?}") };
    assert!(error.kind.to_string().contains(text), "{error:?}");
    assert!(error.may_have_landed, "{error:?}");
}
