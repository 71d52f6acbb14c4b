//! Tests a link with random sequences of operations, delays and broken connections.
//!
//! Every `SET` must be sent at most once and get a result, no release may overtake its `SET`, and
//! no abandoned value may remain. `SEED=n` replays one sequence.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redlockd_redis::node::link::operation_queue::QueuePermit;

use super::*;

/// One acquire attempt: its `SET` and the operation queue capacity that is reserved for its
/// release.
struct Attempt {
    value: LockValue,
    caller: Arc<AttemptTracker>,
    place: Option<QueuePermit>,
    given_up: bool,
    /// The connection that was current when the `SET` was queued. No other connection may carry it.
    connection: usize,
}

/// A reply handler that, like the coordinator's, drops an unsent `SET` when its attempt is
/// abandoned.
#[derive(Default)]
struct AttemptTracker {
    sent: AtomicBool,
    given_up: AtomicBool,
    replies: AtomicUsize,
    refused: AtomicBool,
    never_landed: AtomicBool,
}

impl ReplyHandler for AttemptTracker {
    fn on_sending(&self, _: usize) -> bool {
        if self.given_up.load(Ordering::Relaxed) {
            return false;
        }
        assert!(!self.sent.swap(true, Ordering::Relaxed), "asked to send a SET twice");
        true
    }

    fn on_reply(&self, _: usize, reply: Reply, _: Option<ReplyMetadata>) {
        self.replies.fetch_add(1, Ordering::Relaxed);
        match reply {
            Reply::Other(_) => self.refused.store(true, Ordering::Relaxed),
            Reply::Unknown(why) if !why.may_have_landed => {
                self.never_landed.store(true, Ordering::Relaxed)
            }
            _ => {}
        }
    }
}

#[derive(Default)]
struct ServerModel {
    attempts: BTreeMap<u128, Attempt>,
    /// The lock values that the server stores.
    stored: BTreeSet<LockValue>,
    sets_sent: BTreeSet<LockValue>,
    releases_run: BTreeSet<LockValue>,
    pending: Option<PendingCall>,
    ever: [usize; 6],
}

impl ServerModel {
    fn run(&mut self, ops: &[Operation]) -> Vec<Reply> {
        ops.iter()
            .map(|op| match op {
                Operation::Acquire { value, .. } => {
                    assert!(!self.releases_run.contains(value), "a release overtook its SET");
                    self.stored.insert(value.clone());
                    Reply::Yes
                }
                Operation::Release { value, .. } => {
                    self.releases_run.insert(value.clone());
                    if self.stored.remove(value) { Reply::Yes } else { Reply::Absent }
                }
                other => panic!("{other:?}"),
            })
            .collect()
    }

    /// Receives the link's pending calls and checks the `SET` operations in them.
    fn take_call(&mut self, fixture: &mut LinkFixture) {
        while let Ok(call) = fixture.calls.try_recv() {
            for op in &call.ops {
                if let Operation::Acquire { value, .. } = op {
                    assert!(self.sets_sent.insert(value.clone()), "a SET was sent twice");
                    let attempt =
                        self.attempts.values().find(|attempt| attempt.value == *value).unwrap();
                    assert_eq!(
                        call.connection, attempt.connection,
                        "a SET outlived the connection that it was queued for"
                    );
                }
            }

            assert!(
                self.pending.as_ref().is_none_or(|old| old.answer.is_closed()),
                "two calls at a time"
            );
            self.pending = Some(call);
        }
    }

    fn give_up(&mut self, fixture: &LinkFixture, number: u128) {
        let attempt = self.attempts.get_mut(&number).unwrap();
        attempt.given_up = true;
        attempt.caller.given_up.store(true, Ordering::Relaxed);
        let needed = attempt.caller.sent.load(Ordering::Relaxed)
            && !attempt.caller.refused.load(Ordering::Relaxed);
        let place = attempt.place.take();
        if needed {
            fixture.link.submit_reserved(
                place.expect("reserved with the SET"),
                release(number),
                ReplyRecorder::new(),
                Instant::now(),
            );
        }
    }
}

impl ServerModel {
    /// Releases a lease that other nodes granted, although this node's `SET` may still be unsent.
    fn release(&mut self, fixture: &LinkFixture, number: u128) {
        let attempt = self.attempts.get_mut(&number).unwrap();
        attempt.given_up = true;
        attempt.place = None;
        fixture.link.submit(release(number), ReplyRecorder::new(), Instant::now());
    }
}

/// Abandons all attempts, and answers calls without faults until the link is idle.
async fn drain(world: &mut ServerModel, fixture: &mut LinkFixture) {
    let open: Vec<u128> =
        world.attempts.iter().filter(|(_, a)| !a.given_up).map(|(number, _)| *number).collect();
    for number in open {
        world.give_up(fixture, number);
    }
    for _ in 0..1_000 {
        if let Some(call) = world.pending.take() {
            let replies = world.run(&call.ops);
            call.answer(replies);
        }
        sleep(Duration::from_millis(20)).await;
        settle().await;
        world.take_call(fixture);
        if world.pending.is_none() && fixture.link.is_idle() && fixture.link.is_up() {
            break;
        }
    }
}

fn assert_nothing_leaked(world: &ServerModel, fixture: &LinkFixture) {
    assert!(fixture.link.is_idle(), "places are still taken: {:?}", fixture.link.status());
    assert_eq!(world.stored.len(), 0, "values that were given up are still there");
    for (number, attempt) in &world.attempts {
        let sent = attempt.caller.sent.load(Ordering::Relaxed);
        let replies = attempt.caller.replies.load(Ordering::Relaxed);
        assert!(!sent || replies > 0, "SET {number} was sent, but its caller got no reply");
        assert_eq!(sent, world.sets_sent.contains(&value(*number)));
        assert!(
            !(sent && attempt.caller.never_landed.load(Ordering::Relaxed)),
            "SET {number} was sent after all"
        );
    }
}

async fn run_schedule(seed: u64) -> [usize; 6] {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut fixture = LinkFixture::up().await;
    let mut world = ServerModel::default();

    for number in 0..rng.random_range(20..150) {
        match rng.random_range(0..10) {
            0..=3 => {
                let caller = Arc::new(AttemptTracker::default());
                let place =
                    fixture.link.submit_acquire(set(number), caller.clone(), Instant::now());
                world.attempts.insert(
                    number,
                    Attempt {
                        value: value(number),
                        caller,
                        place,
                        given_up: false,
                        connection: fixture.server.connects(),
                    },
                );
            }
            4..=5 => {
                let open: Vec<u128> = world
                    .attempts
                    .iter()
                    .filter(|(_, a)| !a.given_up)
                    .map(|(number, _)| *number)
                    .collect();
                if !open.is_empty() {
                    let number = open[rng.random_range(0..open.len())];
                    if rng.random() {
                        world.give_up(&fixture, number);
                        world.ever[0] += 1;
                    } else {
                        world.release(&fixture, number);
                        world.ever[1] += 1;
                    }
                }
            }
            6..=7 => {
                if let Some(call) = world.pending.take() {
                    if call.answer.is_closed() {
                        // The link abandoned this connection, so the call executes now or never.
                        if rng.random() {
                            world.run(&call.ops);
                        }
                    } else {
                        world.ever[2] += 1;
                        let replies = world.run(&call.ops);
                        call.answer(replies);
                    }
                }
            }
            8 => {
                // The batch in flight may or may not have reached the server.
                if let Some(call) = world.pending.take()
                    && rng.random()
                {
                    world.run(&call.ops);
                }
                fixture.server.break_connection();
                world.ever[3] += 1;
            }
            _ => {
                let pause = [1, 60, 150, 1_200][rng.random_range(0..4)];
                if rng.random() {
                    sleep(Duration::from_millis(pause)).await;
                } else {
                    advance(Duration::from_millis(pause)).await;
                }
                world.ever[4] += 1;
            }
        }

        settle().await;
        // Decide whether a call on a replaced connection executes, before taking the next call.
        if world.pending.as_ref().is_some_and(|call| call.answer.is_closed()) {
            let call = world.pending.take().unwrap();
            world.ever[5] += 1;
            if rng.random() {
                world.run(&call.ops);
            }
        }
        world.take_call(&mut fixture);
    }

    drain(&mut world, &mut fixture).await;
    assert_nothing_leaked(&world, &fixture);
    world.ever
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_value_leaks_and_no_set_is_sent_twice() {
    let seeds = match std::env::var("SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (0..400).collect(),
    };
    let mut total = [0; 6];
    for seed in &seeds {
        println!("SEED={seed}");
        let ever = run_schedule(*seed).await;
        total.iter_mut().zip(ever).for_each(|(sum, count)| *sum += count);
    }
    let [given_up, released, answered, broken, pauses, replaced] = total;
    println!(
        "given up {given_up}, released {released}, answered {answered}, broken {broken}, pauses {pauses}, replaced {replaced}"
    );
    assert!(seeds.len() == 1 || total.iter().all(|count| *count > 20), "{total:?}");
}
