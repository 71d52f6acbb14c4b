//! Scenarios for requests that a proxy with the default limits rejects.

use super::*;

/// Checks that conflicting options are rejected with a message that names them.
pub async fn invalid_option_combinations_are_rejected(mut fixture: RuleFixture) {
    let cases: [(&str, Value, [&str; 2]); 8] = [
        ("a", json!({"shared": true, "slots": 2}), ["slots", "shared"]),
        ("a", json!({"and": ["b"], "slots": 2}), ["slots", "names"]),
        ("a", json!({"and": ["a"]}), ["names", "twice"]),
        ("a", json!({"subtree": true}), ["name", "subtree"]),
        ("//a", json!({"shared": true, "subtree": true}), ["subtree", "shared"]),
        ("a", json!({"shared": true, "at_most_every": 1_000}), ["every", "shared"]),
        ("a", json!({"and": ["b"], "at_most_every": 1_000}), ["every", "and"]),
        ("//a", json!({"subtree": true, "at_most_every": 1_000}), ["every", "subtree"]),
    ];

    for (id, (name, options, words)) in (0..).zip(cases) {
        let event =
            fixture.driver.send_and_expect(lock_command(id, name, options), "invalid").await;
        let detail = event["detail"].as_str().unwrap().to_lowercase();
        assert!(words.iter().all(|word| detail.contains(word)), "{event}");
    }
    fixture.finish().await;
}

/// Sends one request beyond each limit, and one at the limit.
pub async fn requests_beyond_the_default_limits_are_rejected(mut fixture: RuleFixture) {
    let text = |length: usize| "x".repeat(length);
    let more_names = |count: u32| Vec::from_iter((0..count).map(|number| format!("more{number}")));
    let requests = |excess: usize| {
        [
            (text(512 + excess), json!({})),
            ("é".repeat(256 + excess), json!({})),
            (text(508 + excess), json!({"slots": 2})),
            ("ttl".to_owned(), json!({"ttl": 300_000 + excess})),
            ("owner".to_owned(), json!({"owner": text(128 + excess)})),
            ("reason".to_owned(), json!({"reason": text(256 + excess)})),
            ("slots".to_owned(), json!({"slots": 1_000 + excess})),
            ("names".to_owned(), json!({"and": more_names(63 + excess as u32)})),
        ]
    };

    let malformed = [
        ("", json!({})),
        ("a\nb", json!({})),
        ("redlockd:member", json!({})),
        ("a", json!({"and": ["redlockd:member"]})),
        ("a", json!({"ttl": 9})),
        ("a", json!({"owner": "a;b"})),
        ("a", json!({"reason": "a\nb"})),
        ("a", json!({"at_most_every": 36 * 86_400_000_u64})),
        ("//", json!({"subtree": true})),
        ("//a/", json!({"subtree": true})),
        ("//a//b", json!({"subtree": true})),
        ("//a", json!({"subtree": true, "and": ["b"]})),
        ("//a", json!({"subtree": true, "slots": 2})),
    ];
    let malformed = malformed.map(|(name, options)| (name.to_owned(), options));

    for (name, options) in requests(1).into_iter().chain(malformed) {
        let id = fixture.send_rival(&name, options.clone());
        let event = fixture.driver.next_event(id).await;
        assert_eq!(event["is"], "invalid", "{name:?} with {options}: {event}");
    }

    for (name, options) in requests(0) {
        fixture.assert_free(&name, options).await;
    }
    fixture.finish().await;
}
