//! Compares a test double with a proxy on seeded random calls that do not depend on time.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

/// Each round uses names of its own, because a period blocks its name for the rest of the test.
const ROUNDS: u64 = 20;
const CALLS_PER_ROUND: u64 = 25;

/// Returns a random `lock` command. Some are invalid.
fn random_request(random: &mut StdRng, round: u64, id: u64) -> Value {
    let plain = ["a", "b"].map(|name| format!("{name}{round}"));
    let paths = ["", "/x", "/x/1", "/y"].map(|below| format!("//p{round}{below}"));
    let names = [plain.as_slice(), paths.as_slice()].concat();
    let mut options = json!({"ttl": LONG_MS, "rival": random.random_bool(0.5)});

    match random.random_range(0..10) {
        // A proxy may choose any free slot, so the semaphore has a name of its own.
        0 => lock_command(id, &format!("s{round}"), with(options, json!({"slots": 2}))),
        1 => lock_command(
            id,
            plain.choose(random).unwrap(),
            with(options, json!({"at_most_every": LONG_MS})),
        ),
        _ => {
            options = with(
                options,
                json!({"shared": random.random_bool(0.3), "subtree": random.random_bool(0.25)}),
            );
            if random.random_bool(0.2) {
                options["and"] = json!([names.choose(random)]);
            }
            lock_command(id, names.choose(random).unwrap(), options)
        }
    }
}

/// Set `SEED` to try other calls.
pub async fn compare_random_calls(real: Program, double: Program) {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = StdRng::seed_from_u64(seed);

    let mut fixtures =
        [RuleFixture::with_proxies(real).await, RuleFixture::with_double(double).await];
    // A first request can fail while a busy machine reserves the first token block.
    fixtures[0].assert_free("first", json!({})).await;

    for round in 0..ROUNDS {
        let mut held = Vec::<Value>::new();
        let mut log = String::new();
        for id in (0..CALLS_PER_ROUND).map(|call| 10_000 + round * CALLS_PER_ROUND + call) {
            let request = random_request(&mut random, round, id);
            let index = random.random_range(0..held.len().max(1));
            let command = match (random.random_range(0..10), held.get(index)) {
                (0..3, Some(_)) => {
                    let lease = held.remove(index);
                    json!({"do": "release", "id": lease["id"], "failed": random.random_bool(0.5)})
                }
                (3, Some(lease)) if lease["slots"].is_null() => {
                    json!({"do": "downgrade", "id": lease["id"]})
                }
                (4, _) if request["slots"].is_null() => {
                    json!({"do": "leader", "id": id, "name": request["name"]})
                }
                _ => request,
            };

            let mut results = Vec::new();
            for fixture in &mut fixtures {
                fixture.driver.send(&command);
                let event = fixture.driver.next_event(command["id"].as_u64().unwrap()).await;
                log += &format!("{command} -> {event}\n");
                let has_no_leader = event["is"] == "leader" && event["owner"].is_null();
                results.push((event["is"].clone(), has_no_leader));
            }

            assert_eq!(
                results[0], results[1],
                "seed {seed}; each call goes to the proxy and then to the double:\n{log}"
            );
            if results[0].0 == "held" {
                held.push(command);
            }
        }
    }

    for fixture in fixtures {
        fixture.driver.end().await;
    }
}
