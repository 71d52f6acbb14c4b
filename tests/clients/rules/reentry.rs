//! Scenarios for the rule that re-entry never weakens or changes the outer lock.

use super::*;

fn outer(options: Value) -> Value {
    with(json!({"block": true, "reentrant": true, "ttl": LONG_MS}), options)
}

fn inner(outer_id: u64, options: Value) -> Value {
    with(outer(options), json!({"within": outer_id}))
}

pub async fn the_outermost_block_releases_the_lock(mut stage: RuleFixture) {
    let kinds = [
        ("a", json!({}), json!({})),
        ("b", json!({"shared": true}), json!({"shared": true})),
        ("c", json!({"and": ["d"]}), json!({"and": ["d"]})),
        ("//e", json!({"subtree": true}), json!({"subtree": true})),
        ("f", json!({}), json!({"shared": true})),
    ];
    for (id, (name, outer_kind, inner_kind)) in (1..).step_by(2).zip(kinds) {
        let token = stage.program.lock(id, name, outer(outer_kind)).await;
        assert_eq!(stage.program.lock(id + 1, name, inner(id, inner_kind)).await, token);
        stage.program.release(id + 1, "released").await;
        stage.assert_taken(name, json!({})).await;
        stage.program.release(id, "released").await;
        stage.assert_free(name, json!({})).await;
    }
    stage.finish().await;
}

/// In each case another holder is valid beside the outer block, and the inner request excludes it.
pub async fn a_stronger_request_does_not_join_the_outer_lease(mut stage: RuleFixture) {
    let cases = [
        ("a", json!({"shared": true}), ("a", json!({"shared": true})), json!({})),
        ("b", json!({"slots": 2}), ("b", json!({"slots": 2})), json!({})),
        ("c", json!({}), ("d", json!({})), json!({"and": ["d"]})),
        ("//e", json!({}), ("//e/7", json!({})), json!({"subtree": true})),
    ];
    for (id, (name, weaker, (other_name, other), stronger)) in (1..).step_by(2).zip(cases) {
        stage.program.lock(id, name, outer(weaker)).await;
        stage.rival_holds(other_name, other).await;
        assert_refused(&mut stage, lock_command(id + 1, name, inner(id, stronger))).await;
        stage.program.release(id, "released").await;
    }
    stage.program.lock(20, "f", outer(json!({}))).await;
    stage.program.send_and_expect(json!({"do": "downgrade", "id": 20}), "downgraded").await;
    stage.rival_holds("f", json!({"shared": true})).await;
    assert_refused(&mut stage, lock_command(21, "f", inner(20, json!({})))).await;
    stage.program.release(20, "released").await;
    stage.finish().await;
}

async fn assert_refused(stage: &mut RuleFixture, command: Value) {
    stage.program.send(&command);
    let event = stage.program.next_event(command["id"].as_u64().unwrap()).await;
    assert!(
        ["invalid", "contended"].contains(&event["is"].as_str().unwrap()),
        "{command}: {event}"
    );
}

pub async fn an_inner_block_cannot_downgrade_or_detach(mut stage: RuleFixture) {
    stage.program.lock(1, "a", outer(json!({}))).await;
    stage.program.lock(2, "a", inner(1, json!({}))).await;
    // Rust's `downgrade` has no error for this case, and leaves the lock exclusive.
    stage.program.send(&json!({"do": "downgrade", "id": 2}));
    let event = stage.program.next_event(2).await;
    assert!(["invalid", "downgraded"].contains(&event["is"].as_str().unwrap()), "{event}");
    stage.assert_taken("a", json!({"shared": true})).await;
    stage.program.send_and_expect(json!({"do": "detach", "id": 2}), "invalid").await;
    stage.program.release(2, "released").await;
    assert!(stage.program.valid_for(1).await > 0);
    stage.program.send_and_expect(json!({"do": "downgrade", "id": 1}), "downgraded").await;
    stage.assert_free("a", json!({"shared": true})).await;
    stage.program.release(1, "released").await;
    stage.finish().await;
}

pub async fn an_inner_block_does_not_change_the_outer_options(mut stage: RuleFixture) {
    stage.program.lock(1, "plain", outer(json!({}))).await;
    stage
        .program
        .lock(
            2,
            "plain",
            inner(1, json!({"ttl": 200, "at_most_for": 200, "at_most_every": LONG_MS})),
        )
        .await;
    stage.program.send(&json!({"do": "release", "id": 2}));
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(stage.program.valid_for(1).await > TTL_MS);
    stage.program.release(1, "released").await;
    stage.assert_free("plain", json!({})).await;

    stage.program.lock(3, "periodic", outer(json!({"at_most_every": LONG_MS}))).await;
    stage.program.lock(4, "periodic", inner(3, json!({}))).await;
    stage
        .program
        .send_and_expect(json!({"do": "release", "id": 4, "failed": true}), "released")
        .await;
    stage.program.release(3, "released").await;
    stage.assert_taken("periodic", json!({})).await;
    stage.program.end().await;
}
