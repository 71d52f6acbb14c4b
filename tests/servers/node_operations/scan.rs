//! Tests of the node operations that read many locks: scans, multi-key reads and semaphore slots.

use std::collections::BTreeMap;
use std::sync::Arc;

use redlockd_engine::voting::reply::{Reply, StoredLock};
use redlockd_redis::node::Operation;
use redlockd_redis::node::calls::locks;

use super::*;

type Locks = BTreeMap<String, StoredLock>;

/// An upper bound for the number of keys that one scan page examines.
const MAX_PAGE_SIZE: usize = 300;

fn scan(prefix: &str, from: Arc<str>) -> Operation {
    Operation::Scan { key: prefix.into(), from }
}

/// Scans all locks with a prefix, calling `between_pages` between pages. Returns the locks and the
/// page count.
async fn scan_all(
    node: &mut NodeUnderTest,
    prefix: &str,
    mut between_pages: impl FnMut(&mut NodeUnderTest, usize),
) -> (Locks, usize) {
    let mut all = Locks::new();
    let mut from = Arc::from("0");
    let mut pages = 0;
    loop {
        let reply = node.one(scan(prefix, from)).await;
        let Reply::Scanned { next, locks } = reply else { panic!("{reply:?}") };
        assert!(locks.len() < MAX_PAGE_SIZE, "{} in one page", locks.len());
        all.extend(locks.into_iter().map(|(key, stored)| (key.to_string(), stored)));
        pages += 1;
        if &*next == "0" {
            return (all, pages);
        }
        between_pages(node, pages);
        from = next;
    }
}

async fn keys(node: &mut NodeUnderTest, prefix: &str) -> Vec<String> {
    scan_all(node, prefix, |_, _| {}).await.0.into_keys().collect()
}

#[tokio::test]
async fn one_operation_reads_all_slots_of_a_semaphore() {
    on_every_node(async |node| {
        let query = |slots, request: &str| Operation::Slots {
            key: "lock:s".into(),
            slots,
            request: request.into(),
        };
        let slots_reply =
            |taken: &str, full_for_ms| Reply::Slots { taken: taken.as_bytes().into(), full_for_ms };
        assert_eq!(node.one(query(3, "")).await, slots_reply("000", None));

        let own_value = request_value(10, 1, 1);
        node.one(acquire("lock:s#1", &own_value, LONG)).await;
        node.one(acquire("lock:s", &value(1), ttl(HALF_MS))).await;
        assert_eq!(node.one(query(3, "")).await, slots_reply("110", None));
        assert_eq!(node.one(query(3, &own_value.as_str()[..33])).await, slots_reply("120", None));
        assert_eq!(
            node.one(query(1_000, "")).await,
            slots_reply(&format!("11{}", "0".repeat(998)), None)
        );

        let Reply::Slots { taken, full_for_ms } = node.one(query(2, "")).await else {
            panic!("no slots")
        };
        assert_eq!(&*taken, b"11");
        assert_ttl_about(full_for_ms, Some(HALF_MS));

        node.control.put("lock:s", b"x", None);
        node.control.put("lock:s#1", b"x", None);
        assert_eq!(node.one(query(2, "")).await, slots_reply("11", None), "they have no end");
    })
    .await;
}

#[tokio::test]
async fn a_scan_returns_the_value_and_ttl_of_every_lock_with_the_prefix() {
    on_every_node(async |node| {
        let lock = |number: u32| (format!("lock:orders/{number}"), format!("value {number}"));
        for number in 0..1_000 {
            let (key, value) = lock(number);
            node.control.put(&key, value.as_bytes(), (number % 7 > 0).then_some(HALF_MS));
            node.control.put(&format!("other:orders/{number}"), b"x", None);
        }
        node.control.put("lock:order", b"x", None);
        node.control.put_list("lock:orders/list");

        let (locks, pages) = scan_all(node, "lock:orders/", |_, _| {}).await;
        assert!(pages >= 2_001 / MAX_PAGE_SIZE, "{pages} pages");
        assert_eq!(locks.len(), 1_001);
        assert_eq!(locks["lock:orders/list"], StoredLock::default(), "of another type");
        for number in 0..1_000 {
            let (key, value) = lock(number);
            let stored = &locks[&key];
            assert_eq!(stored.value.as_deref(), Some(value.as_bytes()));
            assert_ttl_about(stored.left_ms, (number % 7 > 0).then_some(HALF_MS));
        }

        assert_eq!(keys(node, "nothing").await, Vec::<String>::new());
        assert_eq!(keys(node, "").await.len(), 2_002, "the list too");
    })
    .await;
}

#[tokio::test]
async fn a_scan_skips_other_keys_in_larger_steps_and_can_read_given_keys() {
    on_every_node(async |node| {
        (0..1_500).for_each(|number| node.control.put(&format!("cache:{number}"), b"x", None));
        ["lock:a", "lock:b"].iter().for_each(|key| node.control.put(key, b"x", None));

        let (locks, pages) = scan_all(node, "lock:", |_, _| {}).await;
        assert_eq!(locks.len(), 2);
        assert_eq!(pages, 2);

        let keys = ["lock:b", "lock:gone"].map(Arc::from);
        let locks = vec![("lock:b".into(), locks["lock:b"].clone())];
        assert_eq!(
            node.one(locks::read_keys("lock:".into(), &keys).into()).await,
            Reply::Scanned { next: "0".into(), locks }
        );
    })
    .await;
}

#[tokio::test]
async fn a_multi_key_read_returns_the_requested_locks() {
    on_every_node(async |node| {
        let keys = ["lock:a", "lock:12:b", "lock:", "lock:ü\n:7:", "lock:list", "lock:gone"]
            .map(Arc::from);
        keys[..4].iter().for_each(|key| node.control.put(key, key.as_bytes(), Some(HALF_MS)));
        node.control.put_list("lock:list");
        node.control.put("lock:other", b"x", None);

        let read_locks = |keys: &[Arc<str>]| locks::read_locks("lock:".into(), keys).into();
        let Reply::Scanned { next, locks } = node.one(read_locks(&keys)).await else {
            panic!("it is no scan")
        };
        assert_eq!(&*next, "0");
        assert_eq!(locks.len(), 5);
        for ((key, stored), expected) in locks.iter().zip(&keys[..4]) {
            assert_eq!(key, expected);
            assert_eq!(stored.value.as_deref(), Some(expected.as_bytes()));
            assert_ttl_about(stored.left_ms, Some(HALF_MS));
        }
        assert_eq!(locks[4], ("lock:list".into(), StoredLock::default()));

        assert_eq!(
            node.one(read_locks(&[])).await,
            Reply::Scanned { next: "0".into(), locks: Vec::new() }
        );
    })
    .await;
}

#[tokio::test]
async fn a_scan_prefix_is_not_treated_as_a_glob() {
    let names = [
        "*", "?", "[", "]", "\\", "^", "-", "a", "b", "ab", "a*", "a?b", "[ab]", "[^a]", "[a-c]",
        "\\a", "\\*", "a[", "ü*",
    ];
    on_every_node(async |node| {
        for name in names {
            for more in ["", "x", "*"] {
                node.control.put(&format!("lock:{name}{more}"), b"x", None);
            }
        }

        let all: Vec<String> = node.control.keys().into_iter().map(|(key, ..)| key).collect();
        for name in names {
            let prefix = format!("lock:{name}");
            let expected: Vec<String> =
                all.iter().filter(|key| key.starts_with(&prefix)).cloned().collect();
            assert_eq!(keys(node, &prefix).await, expected, "{prefix}");
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_scan_returns_all_stable_keys_despite_concurrent_changes() {
    on_every_node(async |node| {
        for number in 0..1_000 {
            node.control.put(&format!("lock:stays/{number}"), b"x", Some(HALF_MS));
            node.control.put(&format!("lock:goes/{number}"), b"x", Some(HALF_MS));
        }

        // Make the server's hash table grow and shrink during the scan.
        let churn = |node: &mut NodeUnderTest, page: usize| {
            for number in (page % 10 * 100)..(page % 10 * 100 + 100) {
                node.control.delete(&format!("lock:goes/{number}"));
                (0..8).for_each(|more| {
                    node.control.put(&format!("lock:new/{number}/{more}"), b"x", Some(HALF_MS))
                });
            }
        };

        let (locks, pages) = scan_all(node, "lock:", churn).await;
        assert!(pages >= 2_000 / MAX_PAGE_SIZE, "{pages} pages");
        let missing: Vec<u32> = (0..1_000)
            .filter(|number| !locks.contains_key(&format!("lock:stays/{number}")))
            .collect();
        assert_eq!(missing, Vec::<u32>::new());
    })
    .await;
}

#[tokio::test]
async fn a_scan_returns_values_unchanged_up_to_256_bytes() {
    on_every_node(async |node| {
        let longest_of_ours = LockValue::new(
            u128::MAX,
            Some(AcquireAttemptId {
                request: u128::MAX,
                attempt: u32::MAX,
                try_number: 9_999_999_999_999_999,
            }),
            OwnerLabel::new(&"o".repeat(OwnerLabel::MAX_BYTES)).unwrap().as_ref(),
        );
        let values: [&[u8]; 4] =
            [b"", b"\0\xff\r\n", longest_of_ours.as_str().as_bytes(), &[7; 256]];

        for value in values {
            node.control.put("lock:a", value, None);
            let (locks, _) = scan_all(node, "lock:", |_, _| {}).await;
            assert_eq!(
                locks["lock:a"],
                StoredLock { value: Some(value.into()), ..StoredLock::default() }
            );
        }

        node.control.put("lock:a", &[7; 100_000], None);
        let (locks, _) = scan_all(node, "lock:", |_, _| {}).await;
        assert_eq!(
            locks["lock:a"],
            StoredLock { value: Some([7; 256].as_slice().into()), ..StoredLock::default() }
        );
    })
    .await;
}

#[tokio::test]
async fn a_scan_omits_expired_keys() {
    on_every_node(async |node| {
        node.control.put("lock:ends", b"x", Some(20));
        node.control.put("lock:stays", b"x", Some(HALF_MS));
        node.until(inspect("lock:ends"), &Reply::Absent).await;
        assert_eq!(keys(node, "lock:").await, ["lock:stays"]);
    })
    .await;
}

/// The in-memory server must match patterns like real servers, or it would hide a missing escape.
#[tokio::test]
async fn patterns_mean_the_same_on_every_node() {
    let patterns = [
        "*", "a*c", "a?c", "a[bx]c", "a[^b]c", "a[a-c]c", "a[c-a]c", "a[\\]]c", "a\\*c", "a[",
        "a\\", "", "**c", "a[b",
    ];
    let keys = ["abc", "axc", "a*c", "a]c", "a-c", "ac", "a[", "a\\", "ab"];

    let mut simulated = Vec::new();
    on_every_node(async |node| {
        keys.iter().for_each(|key| node.control.put(key, b"x", None));
        let script = "local k = redis.call('SCAN', '0', 'MATCH', ARGV[1], 'COUNT', 1000) table.sort(k[2]) return k";
        let results: Vec<_> = patterns.iter().map(|pattern| node.control.eval(script, &[pattern.as_bytes()])).collect();
        if simulated.is_empty() {
            simulated = results;
        } else {
            patterns.iter().zip(simulated.iter().zip(results)).for_each(|(p, (ours, theirs))| assert_eq!(*ours, theirs, "{p}"));
        }
    })
    .await;

    let refused = ["'x'", "'0', 'COUNT', 0", "'0', 'MATCH'", "'0', 'FROM', 'x'"];
    on_every_node(async |node| {
        for words in refused {
            let script = format!("return redis.call('SCAN', {words})");
            assert!(node.control.eval(&script, &[]).is_err(), "{words}");
        }
    })
    .await;
}
