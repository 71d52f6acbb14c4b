//! Tests the hedged connection attempts that start while a reconnect hangs.

use super::*;

const HANGS: Option<Duration> = Some(Duration::from_secs(3_600));
const SLOW: Option<Duration> = Some(Duration::from_millis(800));
const REFUSED: Option<Duration> = None;

/// Breaks the connection, and waits until shortly before the reconnect would time out.
async fn reconnect(fixture: &LinkFixture, connect_times: &[Option<Duration>]) {
    fixture.server.0.connect_times.lock().unwrap().extend(connect_times);
    fixture.server.break_connection();
    sleep(timing().connect_timeout).await;
}

/// Returns the number of the connection that carries the next operation.
async fn connection_in_use(fixture: &mut LinkFixture) -> usize {
    assert!(fixture.link.is_up());
    fixture.post(set(1));
    fixture.call().await.connection
}

#[tokio::test(start_paused = true)]
async fn a_hedged_attempt_replaces_a_reconnect_that_hangs() {
    let mut fixture = LinkFixture::up().await;

    reconnect(&fixture, &[HANGS, REFUSED, HANGS]).await;

    assert_eq!(connection_in_use(&mut fixture).await, 5);
}

#[tokio::test(start_paused = true)]
async fn a_slow_reconnect_outlasts_refused_attempts() {
    let mut fixture = LinkFixture::up().await;

    reconnect(&fixture, &[SLOW, REFUSED, REFUSED, REFUSED]).await;

    assert_eq!(connection_in_use(&mut fixture).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_slow_reconnect_outlasts_an_attempt_that_reaches_a_replica() {
    let mut fixture = LinkFixture::up().await;
    let replica = ServerInfo { role: "slave".into(), ..probe("replica") };
    fixture.server.set_probes([replica, probe("first")]);

    reconnect(&fixture, &[SLOW, HANGS, HANGS]).await;

    assert_eq!(connection_in_use(&mut fixture).await, 2);
    assert_eq!(fixture.server.open(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_prompt_reconnect_opens_one_connection() {
    let fixture = LinkFixture::up().await;

    reconnect(&fixture, &[]).await;

    assert_eq!(fixture.server.connects(), 2);
}

#[tokio::test(start_paused = true)]
async fn only_the_first_reconnect_of_an_outage_is_hedged() {
    let fixture = LinkFixture::up().await;

    reconnect(&fixture, &[HANGS; 8]).await;
    assert_eq!(fixture.server.connects(), 5);

    sleep(timing().connect_timeout).await;
    assert_eq!(fixture.server.connects(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_load_balancer_gets_one_attempt_at_a_time() {
    let fixture = LinkFixture::up().await;
    fixture.server.0.is_load_balanced.store(false, Ordering::Relaxed);

    reconnect(&fixture, &[HANGS]).await;

    assert_eq!(fixture.server.connects(), 2);
}
