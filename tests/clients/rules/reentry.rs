//! Scenarios for the rule that re-entry never weakens or changes the outer lock.

use super::*;

pub(super) fn outer(options: Value) -> Value {
    with(json!({"block": true, "reentrant": true, "ttl": LONG_MS}), options)
}

pub(super) fn inner(outer_id: u64, options: Value) -> Value {
    with(outer(options), json!({"within": outer_id}))
}

pub async fn the_outermost_block_releases_the_lock(mut fixture: RuleFixture) {
    let kinds = [
        ("a", json!({}), json!({})),
        ("b", json!({"shared": true}), json!({"shared": true})),
        ("c", json!({"and": ["d"]}), json!({"and": ["d"]})),
        ("//e", json!({"subtree": true}), json!({"subtree": true})),
        ("f", json!({}), json!({"shared": true})),
    ];

    for (id, (name, outer_kind, inner_kind)) in (1..).step_by(2).zip(kinds) {
        let token = fixture.driver.lock(id, name, outer(outer_kind)).await;
        assert_eq!(fixture.driver.lock(id + 1, name, inner(id, inner_kind)).await, token);

        fixture.driver.release(id + 1, "released").await;
        fixture.assert_taken(name, json!({})).await;

        fixture.driver.release(id, "released").await;
        fixture.assert_free(name, json!({})).await;
    }
    fixture.finish().await;
}

/// In each case another holder is valid beside the outer block, and the inner request excludes it.
pub async fn a_stronger_request_does_not_join_the_outer_lease(mut fixture: RuleFixture) {
    let cases = [
        ("a", json!({"shared": true}), ("a", json!({"shared": true})), json!({})),
        ("b", json!({"slots": 2}), ("b", json!({"slots": 2})), json!({})),
        ("c", json!({}), ("d", json!({})), json!({"and": ["d"]})),
        ("//e", json!({}), ("//e/7", json!({})), json!({"subtree": true})),
    ];

    for (id, (name, weaker, (other_name, other), stronger)) in (1..).step_by(2).zip(cases) {
        fixture.driver.lock(id, name, outer(weaker)).await;
        fixture.rival_holds(other_name, other).await;
        assert_refused(&mut fixture, lock_command(id + 1, name, inner(id, stronger))).await;
        fixture.driver.release(id, "released").await;
    }

    fixture.driver.lock(20, "f", outer(json!({}))).await;
    fixture.driver.send_and_expect(json!({"do": "downgrade", "id": 20}), "downgraded").await;
    fixture.rival_holds("f", json!({"shared": true})).await;
    assert_refused(&mut fixture, lock_command(21, "f", inner(20, json!({})))).await;
    fixture.driver.release(20, "released").await;
    fixture.finish().await;
}

async fn assert_refused(fixture: &mut RuleFixture, command: Value) {
    fixture.driver.send(&command);
    let event = fixture.driver.next_event(command["id"].as_u64().unwrap()).await;
    assert!(
        ["invalid", "contended"].contains(&event["is"].as_str().unwrap()),
        "{command}: {event}"
    );
}

pub async fn an_inner_block_cannot_downgrade_or_detach(mut fixture: RuleFixture) {
    fixture.driver.lock(1, "a", outer(json!({}))).await;
    fixture.driver.lock(2, "a", inner(1, json!({}))).await;

    // Rust's `downgrade` has no error for this case, and leaves the lock exclusive.
    fixture.driver.send(&json!({"do": "downgrade", "id": 2}));
    let event = fixture.driver.next_event(2).await;
    assert!(["invalid", "downgraded"].contains(&event["is"].as_str().unwrap()), "{event}");
    fixture.assert_taken("a", json!({"shared": true})).await;

    fixture.driver.send_and_expect(json!({"do": "detach", "id": 2}), "invalid").await;
    fixture.driver.release(2, "released").await;
    assert!(fixture.driver.valid_for(1).await > 0);

    fixture.driver.send_and_expect(json!({"do": "downgrade", "id": 1}), "downgraded").await;
    fixture.assert_free("a", json!({"shared": true})).await;
    fixture.driver.release(1, "released").await;
    fixture.finish().await;
}

pub async fn an_inner_block_does_not_change_the_outer_options(mut fixture: RuleFixture) {
    fixture.driver.lock(1, "plain", outer(json!({}))).await;
    let options = json!({"ttl": 200, "at_most_for": 200, "at_most_every": LONG_MS});
    fixture.driver.lock(2, "plain", inner(1, options)).await;
    fixture.driver.send(&json!({"do": "release", "id": 2}));

    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(fixture.driver.valid_for(1).await > TTL_MS);
    fixture.driver.release(1, "released").await;
    fixture.assert_free("plain", json!({})).await;

    fixture.driver.lock(3, "periodic", outer(json!({"at_most_every": LONG_MS}))).await;
    fixture.driver.lock(4, "periodic", inner(3, json!({}))).await;
    fixture.driver.release_after_failure(4).await;
    fixture.driver.release(3, "released").await;
    fixture.assert_taken("periodic", json!({})).await;
    fixture.driver.end().await;
}
