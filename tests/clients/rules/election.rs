//! Scenarios for leader election.

use super::*;

fn lead(id: u64, name: &str, options: Value) -> Value {
    with(json!({"do": "lead", "id": id, "name": name, "ttl": TTL_MS}), options)
}

async fn resign(fixture: &mut RuleFixture, id: u64) {
    fixture.driver.cancel(id);
    fixture.driver.expect_event(id, "follows").await;
    fixture.driver.expect_event(id, "cancelled").await;
}

pub async fn one_leader_at_a_time(mut fixture: RuleFixture) {
    let event =
        fixture.driver.send_and_expect(lead(1, "a", json!({"owner": "bob"})), "leads").await;
    let first = event["token"].as_u64().unwrap();

    fixture.driver.send(&lead(2, "a", json!({})));
    fixture.wait_for_waiters(1).await;
    assert_eq!(fixture.leader("a").await, "bob");
    assert_eq!(fixture.driver.pending_event(2), None);

    resign(&mut fixture, 1).await;
    let second = fixture.driver.expect_event(2, "leads").await["token"].as_u64().unwrap();
    assert!(second > first, "token {second} follows {first}");

    fixture.lose("a").await;
    fixture.driver.expect_event(2, "follows").await;
    let third = fixture.driver.expect_event(2, "leads").await["token"].as_u64().unwrap();
    assert!(third > second, "token {third} follows {second}");

    resign(&mut fixture, 2).await;
    fixture.assert_free("a", json!({})).await;
    assert!(fixture.leader("a").await.is_null());
    fixture.finish().await;
}

pub async fn a_leader_competes_again_however_its_work_reports_the_loss(mut fixture: RuleFixture) {
    for (id, report) in [(1, "return"), (2, "error")] {
        fixture.driver.send_and_expect(lead(id, report, json!({"on_loss": report})), "leads").await;

        fixture.lose(report).await;
        fixture.driver.expect_event(id, "follows").await;
        fixture.driver.expect_event(id, "leads").await;
        resign(&mut fixture, id).await;
    }
    fixture.finish().await;
}

pub async fn the_loss_of_another_lock_ends_lead(mut fixture: RuleFixture) {
    fixture.driver.send_and_expect(lead(1, "a", json!({"inner": "b"})), "leads").await;

    fixture.lose("b").await;
    fixture.driver.expect_event(1, "follows").await;
    fixture.driver.expect_event(1, "failed").await;
    fixture.assert_free("a", json!({})).await;
    fixture.finish().await;
}
