//! Scenarios for leader election.

use super::*;

fn lead(id: u64, name: &str, options: Value) -> Value {
    with(json!({"do": "lead", "id": id, "name": name, "ttl": TTL_MS}), options)
}

async fn resign(stage: &mut RuleFixture, id: u64) {
    stage.program.cancel(id);
    stage.program.expect_event(id, "follows").await;
    stage.program.expect_event(id, "cancelled").await;
}

pub async fn one_leader_at_a_time(mut stage: RuleFixture) {
    let first = stage.program.send_and_expect(lead(1, "a", json!({"owner": "bob"})), "leads").await
        ["token"]
        .as_u64();
    stage.program.send(&lead(2, "a", json!({})));
    stage.wait_for_waiters(1).await;
    assert_eq!(stage.leader("a").await, "bob");
    assert_eq!(stage.program.pending_event(2), None);
    resign(&mut stage, 1).await;
    let second = stage.program.expect_event(2, "leads").await["token"].as_u64();
    stage.lose("a").await;
    stage.program.expect_event(2, "follows").await;
    let third = stage.program.expect_event(2, "leads").await["token"].as_u64();
    assert!(
        first.is_some() && first < second && second < third,
        "{first:?}, {second:?}, {third:?}"
    );
    resign(&mut stage, 2).await;
    stage.assert_free("a", json!({})).await;
    assert!(stage.leader("a").await.is_null());
    stage.finish().await;
}

pub async fn a_leader_competes_again_however_its_work_reports_the_loss(mut stage: RuleFixture) {
    for (id, report) in [(1, "return"), (2, "error")] {
        stage.program.send_and_expect(lead(id, report, json!({"on_loss": report})), "leads").await;
        stage.lose(report).await;
        stage.program.expect_event(id, "follows").await;
        stage.program.expect_event(id, "leads").await;
        resign(&mut stage, id).await;
    }
    stage.finish().await;
}

pub async fn the_loss_of_another_lock_ends_lead(mut stage: RuleFixture) {
    stage.program.send_and_expect(lead(1, "a", json!({"inner": "b"})), "leads").await;
    stage.lose("b").await;
    stage.program.expect_event(1, "follows").await;
    stage.program.expect_event(1, "failed").await;
    stage.assert_free("a", json!({})).await;
    stage.finish().await;
}
