//! Tests the wait for replies that a quorum needs (`docs/design/protocol/leases.md`, "Late
//! replies"). Calls to the nodes time out after one second.

use super::*;

/// A delay that outlasts every test.
const HUNG_MS: u64 = 3_600_000;

#[tokio::test(start_paused = true)]
async fn a_pause_of_three_timeouts_fails_no_acquire() {
    for nodes in [1, 3, 5] {
        let world = world(nodes).await;
        world.set_delays(&[3_000; 5]);
        let sent = world.start(named("sent", spec(30_000))).await;
        let queued = world.start(named("queued", spec(30_000))).await;
        world.set_delays(&[0; 5]);

        sleep(Duration::from_millis(1_100)).await;
        assert!(world.coordinator.ready().is_err());
        let new = world.start(named("new", spec(30_000))).await;

        for (caller, waited_ms) in [(sent, 3_000), (queued, 2_990), (new, 1_880)] {
            let grant = caller.await.unwrap().ok().unwrap();
            assert!(validity_ms(&grant).unwrap() < 30_000 - waited_ms);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_that_always_reply_late_keep_granting() {
    for delays in [&[1_200][..], &[1_200, 1_300, 1_100], &[0, 1_200, HUNG_MS, 1_300, 1_100]] {
        let world = world(delays.len()).await;
        world.set_delays(delays);

        for round in 0..20 {
            let grant = world.acquire(named(&format!("job/{round}"), spec(30_000))).await;
            grant.unwrap_or_else(|why| panic!("{delays:?}, round {round}: {why:?}")).delivered();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_suspended_node_returns_when_the_quorum_needs_it() {
    let world = world(3).await;
    world.set_delays(&[1_200, 0, 0]);
    for round in 0..5 {
        world.acquire(named(&format!("job/{round}"), spec(30_000))).await.ok().unwrap().delivered();
        sleep(Duration::from_secs(2)).await;
    }
    assert_eq!(world.coordinator.voting(), 2);

    world.set_delays(&[1_200, HUNG_MS, 0]);
    let waiting = AcquireRequest { wait: Duration::from_secs(20), ..spec(30_000) };
    assert!(world.acquire(waiting).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_renewal_waits_three_and_a_half_timeouts_or_half_of_its_ttl() {
    for (ttl_ms, expected_ms) in [(30_000, 3_500), (5_000, 2_500), (500, 1_000)] {
        let world = world(1).await;
        let grant = world.acquire(spec(30_000)).await.ok().unwrap();
        world.set_delays(&[HUNG_MS]);

        let start = Instant::now();
        let renewal = world.coordinator.renew(&grant.lock_id(), spec(ttl_ms).ttl, start).await;
        assert!(renewal.is_err());
        assert_eq!(ms_since(start), expected_ms);
    }
}

#[tokio::test(start_paused = true)]
async fn a_responsive_quorum_waits_only_one_timeout_for_a_hung_node() {
    let world = world(3).await;
    world.set_delays(&[0, 0, HUNG_MS]);
    let start = Instant::now();
    let grant = world.acquire(spec(30_000)).await.ok().unwrap();
    assert_eq!(ms_since(start), 0);

    // The other two nodes now disagree, so only the hung one could decide the renewal.
    world.nodes[0].delete_lock("a");
    assert!(world.coordinator.renew(&grant.lock_id(), spec(30_000).ttl, start).await.is_err());
    assert_eq!(ms_since(start), 1_000);
}

/// Calls to the counter server time out after ten seconds.
#[tokio::test(start_paused = true)]
async fn a_required_token_is_awaited_for_half_of_the_ttl() {
    for (delay_ms, has_token, expected_ms) in [(12_000, true, 12_000), (HUNG_MS, false, 15_000)] {
        let world = world(3).await;
        world.fence.set_delay(delay_ms);

        let start = Instant::now();
        assert_eq!(world.acquire(spec(30_000)).await.is_ok(), has_token);
        assert_eq!(ms_since(start), expected_ms);
    }
}

fn best_effort(name: &str) -> AcquireRequest {
    AcquireRequest { token_required: false, ..named(name, spec(60_000)) }
}

#[tokio::test(start_paused = true)]
async fn only_the_best_effort_acquire_of_a_batch_ends_at_the_timeout_of_the_counter_server() {
    let world = world(3).await;
    world.fence.set_delay(12_000);

    let start = Instant::now();
    let timed = async |request| {
        let grant = world.acquire(request).await.ok().unwrap();
        (grant.token.is_ok(), ms_since(start))
    };
    let (optional, required) = tokio::join!(timed(best_effort("b")), timed(spec(60_000)));
    assert_eq!(optional, (false, 10_000));
    assert_eq!(required, (true, 12_000));
}

#[tokio::test(start_paused = true)]
async fn a_best_effort_acquire_does_not_wait_behind_an_overdue_call() {
    let world = world(3).await;
    world.fence.set_delay(HUNG_MS);
    let start = Instant::now();
    let _earlier = world.start(spec(60_000)).await;
    sleep(Duration::from_secs(7)).await;

    for name in ["before-the-timeout", "after-the-timeout"] {
        let grant = world.acquire(best_effort(name)).await.ok().unwrap();
        assert!(grant.token.is_err());
        assert_eq!(ms_since(start), 10_000, "{name}");
    }
}
