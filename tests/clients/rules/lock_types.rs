//! Scenarios for shared, multi-key and subtree locks, and for semaphores.

use super::*;

pub async fn readers_share_and_a_writer_waits_for_all(mut stage: RuleFixture) {
    let read = json!({"ttl": LONG_MS, "shared": true});
    let tokens = [
        stage.program.lock(1, "a", read.clone()).await,
        stage.program.lock(2, "a", read.clone()).await,
    ];
    stage.assert_taken("a", json!({})).await;
    stage.program.release(1, "released").await;
    stage.assert_taken("a", json!({})).await;
    let writer = stage.send_rival("a", json!({"wait": LONG_MS}));
    // A reader that arrives after the waiting writer is refused.
    let began = Instant::now();
    loop {
        let reader = stage.send_rival("a", read.clone());
        if stage.program.next_event(reader).await["is"] == "contended" {
            break;
        }
        stage.program.release(reader, "released").await;
        assert!(began.elapsed() < TEST_TIMEOUT, "readers keep passing the writer");
    }
    stage.program.release(2, "released").await;
    stage.assert_acquires(writer, tokens[0].max(tokens[1])).await;
    stage.program.send_and_expect(lock_command(3, "a", read), "contended").await;
    stage.finish().await;
}

pub async fn multi_key_acquire_is_all_or_nothing(mut stage: RuleFixture) {
    let names = ["stock", "shelf", "truck"];
    let all = |id| lock_command(id, names[0], json!({"and": names[1..], "ttl": LONG_MS}));
    for (id, busy) in (0..).zip(names) {
        let held = stage.rival_holds(busy, json!({})).await;
        let event = stage.program.send_and_expect(all(id), "contended").await;
        assert_eq!(event["owner"], "ann", "{busy} is held: {event}");
        // The Rust client's error has no name.
        assert!(event.get("name").is_none_or(|name| name == busy), "{busy} is held: {event}");
        for free in names.into_iter().filter(|name| *name != busy) {
            stage.assert_free(free, json!({})).await;
        }
        stage.program.release(held, "released").await;
    }
    stage.program.send_and_expect(all(3), "held").await;
    for name in names {
        stage.assert_taken(name, json!({})).await;
    }
    stage.finish().await;
}

pub async fn a_subtree_excludes_what_is_below(mut stage: RuleFixture) {
    let tree = json!({"ttl": LONG_MS, "subtree": true, "owner": "bob"});
    stage.program.lock(1, "//w/eu", tree.clone()).await;
    for excluded in ["//w/eu/7", "//w/eu", "//w"] {
        stage.assert_taken(excluded, json!({})).await;
    }
    stage.assert_free("//w", json!({"shared": true})).await;
    stage.rival_holds("//w/europe", json!({})).await;
    assert_eq!(
        [stage.leader("//w/eu").await, stage.leader("//w/eu/7").await],
        [json!("bob"), Value::Null]
    );
    stage.program.release(1, "released").await;
    let below = stage.rival_holds("//w/eu/7", json!({})).await;
    stage.program.send_and_expect(lock_command(2, "//w/eu", tree.clone()), "contended").await;
    stage.program.release(below, "released").await;
    stage.program.lock(3, "//w/eu", tree).await;
    stage.finish().await;
}

pub async fn a_semaphore_admits_one_holder_per_slot(mut stage: RuleFixture) {
    let semaphore = json!({"ttl": LONG_MS, "slots": 2});
    let mut holders = [0; 2];
    for id in [1, 2] {
        let event =
            stage.program.send_and_expect(lock_command(id, "a", semaphore.clone()), "held").await;
        holders[event["slot"].as_u64().unwrap() as usize] = id;
    }
    assert!(!holders.contains(&0), "both holders have one slot");
    stage.assert_taken("a", semaphore).await;
    stage.assert_taken("a#1", json!({})).await;
    stage.assert_free("a", json!({"slots": 3})).await;
    // A plain lock on the semaphore's name is its slot 0.
    stage.assert_taken("a", json!({})).await;
    stage.program.release(holders[0], "released").await;
    stage.assert_free("a", json!({})).await;
    stage.finish().await;
}
