//! Tests of features that only the in-memory server has: change tracking, restarts and snapshots.

use redlockd_engine::lease::{AcquireAttemptId, LockValue, Ttl};
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::pipeline::PipelinePlanner;
use redlockd_redis::node::{BatchRoundTripLimit, NodeTimestamp, Operation};

use crate::fake_redis::{KeyChange, Server, scripts};

const START: NodeTimestamp = NodeTimestamp { micros: 1_700_000_000_000_000 };

fn value(attempt: u32) -> LockValue {
    LockValue::new(
        u128::from(attempt),
        Some(AcquireAttemptId { request: 7, attempt, try_number: 1 }),
        None,
    )
}

fn acquire(attempt: u32) -> Operation {
    Operation::Acquire {
        key: "lock:a".into(),
        value: value(attempt),
        ttl: Ttl::from_millis(1_000, Ttl::LONGEST).unwrap(),
        bucket: None,
    }
}

fn call(server: &mut Server, now: NodeTimestamp, op: Operation) -> Reply {
    server
        .call(now, &PipelinePlanner::new(scripts(), true), &[&op], BatchRoundTripLimit::RoundTrips)
        .unwrap()
        .replies
        .remove(0)
}

#[test]
fn key_changes_are_recorded() {
    let mut server = Server::new("one");
    let key = "lock:a".to_owned();
    let end = START.as_millis() + 1_000;
    let [first, second] = [1, 2].map(|attempt| value(attempt).as_str().as_bytes().to_vec());

    call(&mut server, START, acquire(1));
    let set = KeyChange::Set {
        key: key.clone(),
        value: first.clone(),
        ends_at_ms: Some(end),
        over: None,
    };
    assert_eq!(server.take_changes(), [set]);

    call(&mut server, START, acquire(2));
    let over = KeyChange::Set {
        key: key.clone(),
        value: second.clone(),
        ends_at_ms: Some(end),
        over: Some(first),
    };
    assert_eq!(server.take_changes(), [over]);

    call(&mut server, START, acquire(1));
    assert_eq!(server.take_changes(), []);

    let ttl = Ttl::from_millis(2_000, Ttl::LONGEST).unwrap();
    call(&mut server, START, Operation::Renew { key: "lock:a".into(), value: value(2), ttl });
    let renewed = KeyChange::Expiry {
        key: key.clone(),
        value: second.clone(),
        ends_at_ms: Some(end + 1_000),
    };
    assert_eq!(server.take_changes(), [renewed]);

    call(
        &mut server,
        START,
        Operation::Release { key: "lock:a".into(), value: value(2), wake: None },
    );
    assert_eq!(server.take_changes(), [KeyChange::Deleted { key, value: second }]);
}

#[test]
fn a_restart_drops_the_scripts_and_unselected_keys() {
    let mut server = Server::new("one");
    server.put("lock:a", b"x", None);
    server.put("lock:b", b"x", None);
    let ping =
        format!("*3\r\n$7\r\nEVALSHA\r\n$40\r\n{}\r\n$1\r\n0\r\n", scripts().fast_release.hash);
    let knows_script = |server: &mut Server| {
        !format!("{:?}", server.answer(START, ping.as_bytes())).contains("NOSCRIPT")
    };
    assert!(!knows_script(&mut server));

    let planner = PipelinePlanner::new(scripts(), true);
    let release = Operation::Release { key: "lock:c".into(), value: value(1), wake: None };
    // The first call of a connection uses only the batch script.
    for _ in 0..2 {
        server.call(START, &planner, &[&release], BatchRoundTripLimit::RoundTrips).unwrap();
    }
    assert!(knows_script(&mut server));

    server.restart("two", |key| key == "lock:b");
    assert_eq!(&*server.probe().run_id, "two");
    assert_eq!(server.keys(START), [("lock:b".to_owned(), Some(b"x".to_vec()), None)]);
    assert!(!knows_script(&mut server));
}

#[test]
fn a_snapshot_restores_the_earlier_keys() {
    let mut server = Server::new("one");
    server.put("lock:a", b"x", Some(START.as_millis() + 1_000));
    let snapshot = server.snapshot();

    server.delete("lock:a");
    server.put("lock:b", b"y", None);
    server.restore(snapshot);
    assert_eq!(
        server.keys(START),
        [("lock:a".to_owned(), Some(b"x".to_vec()), Some(START.as_millis() + 1_000))]
    );

    let later = START.plus_millis(1_001);
    assert_eq!(server.keys(later), []);
    assert_eq!(
        call(&mut server, later, Operation::Inspect { key: "lock:a".into() }),
        Reply::Absent
    );
    assert_eq!(server.keys(START), [], "what a call found over does not come back with the clock");
}
