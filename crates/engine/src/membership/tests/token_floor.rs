//! Tests of the lowest base from which a proxy restarts the quorum counter.

use super::*;

const BASE: u64 = 1_700_000_000_000_000;

/// Returns the floor of a proxy that saw [`BASE`] `elapsed` ago.
fn floor_after(elapsed: Duration) -> u64 {
    let TestCluster { mut members, now, .. } = TestCluster::of(cluster(&NAMES), "");
    members.on_token(BASE, now);
    members.token_floor(now + elapsed)
}

#[test]
fn nodes_that_recover_together_get_the_same_base() {
    assert_eq!(floor_after(Duration::from_micros(17)), BASE);
}

#[test]
fn the_floor_follows_the_clock_for_one_second() {
    assert_eq!(floor_after(Duration::from_millis(250)), BASE + 250_000);
    assert_eq!(floor_after(Duration::from_secs(60)), BASE + 1_000_000);
}
