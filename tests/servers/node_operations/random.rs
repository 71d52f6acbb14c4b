//! Runs the same random batches on the in-memory server and a real server, and compares their
//! replies and keys.
//!
//! Each run prints its seed, and `SEED=n` replays it.

use std::collections::BTreeMap;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::wire::script_args::MAX_BATCH;

use super::node_under_test::{ServerControl, StoredKey};
use super::operations::{BLOCK, assign_block};
use super::shared_locks::{
    acquire_shared, clear_writer_intent, release_shared, renew_shared, repair_shared,
    replace_shared, writer_intent,
};
use super::*;

const BATCHES: usize = 120;
/// The keys under test. There are few so that operations collide, and the last is also the counter.
const KEYS: [&str; 4] = ["lock:a", "lock:b", "lock:ü", "counter"];
/// The granularity of TTLs, which is large enough to distinguish them on a slow machine.
const STEP_MS: u64 = 2 * SLACK_MS;

#[derive(Clone)]
struct OpGenerator(Xoshiro256PlusPlus);

impl OpGenerator {
    fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        from.choose(&mut self.0).unwrap()
    }

    fn one_in(&mut self, number: u32) -> bool {
        self.0.random_ratio(1, number)
    }

    fn ttl(&mut self) -> u64 {
        STEP_MS * self.0.random_range(1..=3)
    }

    fn value(&mut self) -> LockValue {
        match self.0.random_range(0..3) {
            0 => value(self.0.random_range(0..2)),
            _ => request_value(self.0.random_range(16..18), self.0.random_range(9..11), 1),
        }
    }

    /// Returns random bytes, or a valid lock value with a few bytes changed.
    fn bytes(&mut self) -> Vec<u8> {
        let mut bytes = match self.0.random_range(0..3) {
            0 => (0..self.0.random_range(0..40)).map(|_| self.0.random()).collect(),
            1 => self.0.random_range(-1_000..1_000).to_string().into_bytes(),
            _ => self.value().as_str().as_bytes().to_vec(),
        };

        for _ in 0..self.0.random_range(0..3) {
            let at = self.0.random_range(0..=bytes.len());
            match self.0.random() {
                true => bytes.insert(at, *self.pick(b".;0aF-\0\xff")),
                false => bytes.truncate(at.max(bytes.len().saturating_sub(1))),
            }
        }
        bytes
    }

    fn op(&mut self, now: NodeTimestamp) -> Operation {
        let key = *self.pick(&KEYS);
        let value = self.value();
        let ttl_ms = self.ttl();

        match self.0.random_range(0..8) {
            0 | 1 => acquire(key, &value, ttl(ttl_ms)),
            // Never release the counter's key, so that it stays identical on both servers.
            2 => release(KEYS[self.0.random_range(0..3)], &value),
            3 if self.one_in(2) => renew(key, &value, ttl(ttl_ms)),
            3 if self.one_in(3) => revoke(key, &value, &self.value()),
            3 if self.one_in(3) => end_lease(key, &value, &self.value(), ttl_ms),
            3 => adopt(key, &value, &self.value(), ttl(ttl_ms)),
            4 if self.one_in(2) => self.shared(key, &value, ttl_ms, now),
            4 if self.one_in(4) => {
                repair(key, &value, NodeTimestamp { micros: now.micros - STEP_MS * 1_000 })
            }
            4 => repair(key, &value, now.plus_millis(ttl_ms)),
            5 if self.one_in(2) => handover(key, &value, &self.value(), ttl(ttl_ms)),
            5 => check(key, &value),
            6 => inspect(key),
            _ => match self.0.random_range(0..6) {
                0 => assign_block(self.0.random_range(0..100), self.0.random_range(1..5) * BLOCK),
                _ => tokens("counter", self.0.random_range(0..100)),
            },
        }
    }

    /// Returns a random shared-lock operation.
    fn shared(
        &mut self,
        key: &str,
        value: &LockValue,
        ttl_ms: u64,
        now: NodeTimestamp,
    ) -> Operation {
        match self.0.random_range(0..8) {
            0..3 => acquire_shared(key, value, ttl(ttl_ms), STEP_MS * self.0.random_range(0..3)),
            3 => release_shared(key, value),
            4 => renew_shared(key, value, self.one_in(2).then(|| ttl(ttl_ms))),
            5 => repair_shared(key, value, now.plus_millis(ttl_ms)),
            6 => replace_shared(key, value, &self.value(), self.one_in(2).then(|| ttl(ttl_ms))),
            _ if self.one_in(2) => clear_writer_intent(key, "somebody"),
            _ => writer_intent(key, "somebody", STEP_MS + STEP_MS / 2, ttl_ms),
        }
    }

    fn batch(&mut self, now: NodeTimestamp) -> Vec<Operation> {
        let max_size = if self.one_in(20) { MAX_BATCH } else { 12 };
        (0..self.0.random_range(0..=max_size)).map(|_| self.op(now)).collect()
    }

    /// Applies the same random change to both servers, as another program might.
    fn interfere(&mut self, servers: [&mut dyn ServerControl; 2]) {
        let key = *self.pick(&KEYS);
        let bytes = self.bytes();
        let ttl_ms = self.ttl();
        let change = self.0.random_range(0..8);
        let left_ms = (!self.one_in(3)).then_some(ttl_ms);

        for server in servers {
            match change {
                0 | 1 => server.put(key, &bytes, left_ms),
                2 => server.put_list(key),
                3..=5 if key != "counter" => server.delete(key),
                _ => server.put("counter", b"1000", None),
            }
        }
    }
}

/// Splits a reply into text that must match exactly and a remaining time that may differ slightly.
fn parts(reply: &Reply, run_id: &str) -> (String, Option<u64>) {
    let (text, left) = parts_of(reply);
    (text.replace(run_id, "RUN"), left)
}

fn parts_of(reply: &Reply) -> (String, Option<u64>) {
    match reply {
        Reply::Held { left_ms } => ("Held".to_owned(), Some(*left_ms)),
        Reply::Other(stored) => {
            // If several shared holders expire almost together, any of them may be reported as the
            // last.
            let value = stored
                .value
                .as_deref()
                .filter(|_| stored.shared_holders < 2)
                .map(String::from_utf8_lossy);
            (format!("Other {value:?} {}", stored.shared_holders), stored.left_ms)
        }
        Reply::Unknown(why) => (format!("Unknown {}", error(&why.kind.to_string())), None),
        Reply::HandedOver { released, no_vote: Some(why), .. } => {
            (format!("HandedOver {released}: {}", error(&why.to_string())), None)
        }
        other => (format!("{other:?}"), None),
    }
}

/// Returns an error's code, because its message differs between servers.
fn error(text: &str) -> &str {
    let known = ["OOM", "WRONGTYPE"];
    known
        .iter()
        .find(|word| text.contains(**word))
        .unwrap_or_else(|| panic!("an unexpected error: {text}"))
}

fn same_time(a: Option<u64>, b: Option<u64>) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => a.abs_diff(b) < SLACK_MS,
        _ => a == b,
    }
}

fn assert_same_keys(simulated: &[StoredKey], real: &[StoredKey], run_ids: [&str; 2]) {
    let content = |bytes: &Option<Vec<u8>>, run_id: &str| {
        bytes.as_deref().map(|bytes| String::from_utf8_lossy(bytes).replace(run_id, "RUN"))
    };
    let names = |keys: &[StoredKey], run_id: &str| {
        let known = |(key, bytes, _): &StoredKey| {
            let mut content = content(bytes, run_id);
            // Drop the marker's timestamp, which comes from each server's own clock.
            if key.starts_with("redlockd:first:") {
                content = content.and_then(|mark| Some(mark.split_once(' ')?.0.to_owned()));
            }
            (key.clone(), content)
        };
        keys.iter().map(known).collect::<Vec<_>>()
    };

    assert_eq!(names(simulated, run_ids[0]), names(real, run_ids[1]));
    for (a, b) in simulated.iter().zip(real) {
        assert!(same_time(a.2, b.2), "{a:?} {b:?}");
    }
}

/// The number of replies of each kind.
type ReplyCounts = BTreeMap<String, usize>;

async fn compare(
    simulated: &mut NodeUnderTest,
    real: &mut NodeUnderTest,
    seed: u64,
    seen: &mut ReplyCounts,
) {
    let mut generator = OpGenerator(Xoshiro256PlusPlus::seed_from_u64(seed));
    for node in [&mut *simulated, &mut *real] {
        node.control.put("counter", &node.counter_state(0, 200), None);
    }

    for number in 0..BATCHES {
        if generator.one_in(2) {
            generator.interfere([&mut *simulated.control, &mut *real.control]);
        }
        let full = generator.one_in(10);

        // The batches are identical except for the times, which come from each server's clock.
        let our_batch = generator.clone().batch(simulated.control.now());
        let batch = generator.batch(real.control.now());
        let ours = call(simulated, &our_batch, full).await;
        let theirs = call(real, &batch, full).await;

        assert_eq!(ours.len(), theirs.len());
        for ((op, ours), theirs) in batch.iter().zip(&ours).zip(&theirs) {
            let (kind, left) = parts(ours, &simulated.run_id);
            let (expected, expected_left) = parts(theirs, &real.run_id);
            let same = kind == expected && same_time(left, expected_left);
            assert!(same, "batch {number}, full {full}, {op:?}: {ours:?}, really {theirs:?}");
            *seen.entry(kind.split(' ').next().unwrap().to_owned()).or_default() += 1;
        }

        assert_same_keys(
            &simulated.control.keys(),
            &real.control.keys(),
            [&simulated.run_id, &real.run_id],
        );
    }
}

async fn call(node: &mut NodeUnderTest, batch: &[Operation], full: bool) -> Vec<Reply> {
    node.control.set_full(full);
    // Let time pass so that a renewal writes on both servers. After a write, `maxmemory` no longer
    // stops the script.
    node.control.pause(2_000);
    let replies = node.call(batch).await.replies;
    node.control.set_full(false);
    replies
}

#[tokio::test]
#[ignore = "slow"]
async fn the_simulated_node_matches_real_servers() {
    let seeds = match std::env::var("SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (0..3).collect(),
    };

    for server in real_servers::servers() {
        let mut total = ReplyCounts::new();
        for seed in &seeds {
            println!("{} SEED={seed}", server.name);
            let mut simulated = NodeUnderTest::simulated().await;
            let mut real = NodeUnderTest::real(&server).await;
            compare(&mut simulated, &mut real, *seed, &mut total).await;
        }

        println!("{total:?}");
        assert!(
            seeds.len() == 1 || total.values().filter(|count| **count > 20).count() >= 8,
            "{total:?}"
        );
    }
}
