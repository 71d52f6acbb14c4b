//! Scenarios for locks without a fencing token.

use nix::sys::signal::Signal;

use super::reentry::{inner, outer};
use super::*;

fn best_effort(options: Value) -> Value {
    with(json!({"best_effort_token": true, "ttl": TTL_MS}), options)
}

impl RuleFixture {
    async fn stop_counter_server(&mut self) {
        match &mut self.servers {
            Some(servers) => servers.cluster.counter_mut().kill(),
            None => {
                self.call(json!({"do": "outage", "on": true, "counter": true}), "done").await;
            }
        }
    }

    async fn expect_without_token(&mut self, id: u64, is: &str) {
        let event = self.driver.expect_event(id, is).await;
        assert_eq!(event.get("token"), Some(&Value::Null), "{event}");
    }
}

pub async fn only_a_request_that_opts_in_gets_a_lock_without_a_token(mut fixture: RuleFixture) {
    let token = fixture.driver.lock(1, "fenced", outer(best_effort(json!({})))).await;
    fixture.stop_counter_server().await;
    assert_eq!(fixture.driver.lock(2, "fenced", inner(1, json!({}))).await, token);

    fixture.driver.send(&lock_command(3, "strict", json!({})));
    fixture.driver.send(&lock_command(4, "a", outer(best_effort(json!({})))));
    fixture.expect_without_token(4, "held").await;
    fixture.driver.send(&lock_command(5, "a", inner(4, best_effort(json!({})))));
    fixture.expect_without_token(5, "held").await;
    fixture.driver.release(5, "released").await;

    fixture.driver.send(&lock_command(6, "a", inner(4, json!({}))));
    let event = fixture.driver.next_event(6).await;
    let refusals = ["invalid", "contended", "unavailable"];
    assert!(refusals.contains(&event["is"].as_str().unwrap()), "{event}");

    // The advice names the client's own option.
    let event = fixture.driver.expect_event(3, "unavailable").await;
    let advice = event["detail"].as_str().unwrap().to_lowercase().replace('_', "");
    assert_contains(&advice, &["bestefforttoken"]);

    for id in [4, 2, 1] {
        fixture.driver.release(id, "released").await;
    }
    fixture.finish().await;
}

pub async fn a_lock_without_a_token_is_renewed_and_handed_over(mut fixture: RuleFixture) {
    fixture.stop_counter_server().await;
    fixture.driver.send(&lock_command(1, "a", best_effort(json!({}))));
    fixture.expect_without_token(1, "held").await;

    let detached =
        fixture.driver.send_and_expect(json!({"do": "detach", "id": 1}), "detached").await;
    let attach = json!({"do": "attach", "id": 2, "lock_id": detached["lock_id"], "ttl": TTL_MS});
    fixture.driver.send(&attach);
    fixture.expect_without_token(2, "held").await;

    let waiter = fixture.send_rival("a", best_effort(json!({"wait": LONG_MS})));
    fixture.wait_for_waiters(1).await;
    if let Some(servers) = &fixture.servers {
        servers.first.process.signal(Signal::SIGKILL);
    }
    fixture.assert_held_for(2, waiter, TTL * 3 / 2).await;

    fixture.driver.release(2, "released").await;
    fixture.expect_without_token(waiter, "held").await;
    fixture.driver.release(waiter, "released").await;

    fixture.driver.send(&best_effort(json!({"do": "lead", "id": 3, "name": "a"})));
    fixture.expect_without_token(3, "leads").await;
    fixture.driver.end().await;
}
