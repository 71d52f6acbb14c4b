//! Conformance scenarios with a thousand locks.
//!
//! A busy machine can make a correct client lose a lease here. Each scenario therefore repeats
//! after a loss, with new servers, a new program and longer times.

use std::ops::Range;
use std::time::{Duration, Instant};

use serde_json::json;

use super::driver::{ConformanceDriver, lock_command};
use super::fixture::{LONG_MS, Servers, TTL};
use super::languages::Program;
use crate::support::fault_gate::{FaultGate, GateFaults};
use crate::support::*;

const IDS: Range<u64> = 1_000..2_000;

/// The most concurrent calls. A slow proxy answers this many within the timeout of a call.
const MAX_CALLS: usize = 50;

pub async fn a_thousand_leases(mut program: Program) {
    for ttl in [3 * TTL, 9 * TTL, 27 * TTL] {
        let servers = Servers::start(&program).await;
        let mut driver = ConformanceDriver::start(&mut program.command, &servers.urls());
        if holds_all_leases(&mut driver, ttl).await {
            servers.cluster.wait_for_no_keys().await;
            return driver.end().await;
        }
    }
    panic!("a lease was lost or a release timed out in every round");
}

/// Holds a lease for each ID beyond its first expiry, and releases them. Returns `false` if the
/// client reports a loss in time, or a timeout.
async fn holds_all_leases(driver: &mut ConformanceDriver, ttl: Duration) -> bool {
    let ids = Vec::from_iter(IDS);
    let options = json!({"ttl": ttl.as_millis(), "wait": LONG_MS});

    for batch in ids.chunks(MAX_CALLS) {
        for id in batch {
            driver.send(&lock_command(*id, &format!("a{id}"), options.clone()));
        }
        for id in batch {
            driver.expect_event(*id, "held").await;
        }
        if driver.has_lost(&IDS) {
            return false;
        }
    }

    if !are_kept_for(driver, IDS, ttl).await {
        return false;
    }

    for batch in ids.chunks(MAX_CALLS) {
        for id in batch {
            driver.send(&json!({"do": "release", "id": id}));
        }
        for id in batch {
            // A release succeeds only if the nodes still store the lease.
            let event = driver.next_event(*id).await;
            assert_ne!(event["is"], "not_held", "the loss was not reported in time: {event}");
            if event["is"] != "released" {
                return false;
            }
        }
    }
    true
}

/// Queues more acquires than a client with a few dozen connections can send within one TTL. The
/// latency grows with the TTL, so that this is true of every round.
pub async fn a_backlog_of_acquires_does_not_delay_a_renewal(mut program: Program) {
    for ttl in [TTL, 2 * TTL, 3 * TTL] {
        let servers = Servers::start(&program).await;
        let port = servers.urls()[0].rsplit_once(':').unwrap().1.parse().unwrap();
        let gate = FaultGate::in_front_of(port).await;
        let mut driver =
            ConformanceDriver::start(&mut program.command, &[format!("http://{}", gate.address)]);
        driver.lock(1, "a", json!({"ttl": ttl.as_millis(), "wait": LONG_MS})).await;

        gate.set(GateFaults { delay: ttl / 20, ..GateFaults::default() });
        for id in IDS {
            driver.send(&lock_command(id, &format!("b{id}"), json!({"ttl": LONG_MS})));
        }

        if are_kept_for(&driver, 1..2, 2 * ttl).await {
            return driver.kill();
        }
    }
    panic!("the lease was lost in every round");
}

/// Waits for `time`. Returns `false` as soon as one of the leases is reported as lost.
async fn are_kept_for(driver: &ConformanceDriver, ids: Range<u64>, time: Duration) -> bool {
    let started = Instant::now();
    until_within(time + TEST_TIMEOUT, "the end of the hold", async || {
        let is_kept = !driver.has_lost(&ids);
        (!is_kept || started.elapsed() > time).then_some(is_kept)
    })
    .await
}
