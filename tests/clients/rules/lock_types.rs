//! Scenarios for shared, multi-key and subtree locks, and for semaphores.

use super::*;

pub async fn readers_share_and_a_writer_waits_for_all(mut fixture: RuleFixture) {
    let read = json!({"ttl": LONG_MS, "shared": true});
    let tokens = [
        fixture.driver.lock(1, "a", read.clone()).await,
        fixture.driver.lock(2, "a", read.clone()).await,
    ];
    fixture.assert_taken("a", json!({})).await;

    fixture.driver.release(1, "released").await;
    fixture.assert_taken("a", json!({})).await;

    let writer = fixture.send_rival("a", json!({"wait": LONG_MS}));
    // A reader that arrives after the waiting writer is refused.
    let started = Instant::now();
    loop {
        let reader = fixture.send_rival("a", read.clone());
        if fixture.driver.next_event(reader).await["is"] == "contended" {
            break;
        }
        fixture.driver.release(reader, "released").await;
        assert!(started.elapsed() < TEST_TIMEOUT, "readers keep passing the writer");
    }

    fixture.driver.release(2, "released").await;
    fixture.assert_acquires(writer, tokens[0].max(tokens[1])).await;
    fixture.driver.send_and_expect(lock_command(3, "a", read), "contended").await;
    fixture.finish().await;
}

pub async fn multi_key_acquire_is_all_or_nothing(mut fixture: RuleFixture) {
    let names = ["stock", "shelf", "truck"];
    let all = |id| lock_command(id, names[0], json!({"and": names[1..], "ttl": LONG_MS}));

    for (id, busy) in (0..).zip(names) {
        let held = fixture.rival_holds(busy, json!({})).await;
        let event = fixture.driver.send_and_expect(all(id), "contended").await;
        assert_eq!(event["owner"], "ann", "{busy} is held: {event}");
        // The Rust client's error has no name.
        assert!(event.get("name").is_none_or(|name| name == busy), "{busy} is held: {event}");

        for free in names.into_iter().filter(|name| *name != busy) {
            fixture.assert_free(free, json!({})).await;
        }
        fixture.driver.release(held, "released").await;
    }

    fixture.driver.send_and_expect(all(3), "held").await;
    for name in names {
        fixture.assert_taken(name, json!({})).await;
    }
    fixture.finish().await;
}

pub async fn a_subtree_excludes_what_is_below(mut fixture: RuleFixture) {
    let tree = json!({"ttl": LONG_MS, "subtree": true, "owner": "bob"});
    fixture.driver.lock(1, "//w/eu", tree.clone()).await;
    for excluded in ["//w/eu/7", "//w/eu", "//w"] {
        fixture.assert_taken(excluded, json!({})).await;
    }

    fixture.assert_free("//w", json!({"shared": true})).await;
    fixture.rival_holds("//w/europe", json!({})).await;
    assert_eq!(fixture.leader("//w/eu").await, "bob");
    assert_eq!(fixture.leader("//w/eu/7").await, Value::Null);

    fixture.driver.release(1, "released").await;
    let below = fixture.rival_holds("//w/eu/7", json!({})).await;
    fixture.driver.send_and_expect(lock_command(2, "//w/eu", tree.clone()), "contended").await;

    fixture.driver.release(below, "released").await;
    fixture.driver.lock(3, "//w/eu", tree).await;
    fixture.finish().await;
}

pub async fn a_semaphore_admits_one_holder_per_slot(mut fixture: RuleFixture) {
    let semaphore = json!({"ttl": LONG_MS, "slots": 2});
    let mut holders = [0; 2];
    for id in [1, 2] {
        let event =
            fixture.driver.send_and_expect(lock_command(id, "a", semaphore.clone()), "held").await;
        holders[event["slot"].as_u64().unwrap() as usize] = id;
    }
    assert!(!holders.contains(&0), "both holders have one slot");

    fixture.assert_taken("a", semaphore).await;
    fixture.assert_taken("a#1", json!({})).await;
    fixture.assert_free("a", json!({"slots": 3})).await;

    // A plain lock on the semaphore's name is its slot 0.
    fixture.assert_taken("a", json!({})).await;
    fixture.driver.release(holders[0], "released").await;
    fixture.assert_free("a", json!({})).await;
    fixture.finish().await;
}
