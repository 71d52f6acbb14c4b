//! Common locking scenarios with a holder, a competitor and a fenced register, each run for many
//! seeds.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::coordinator::lease::revoke::RevokeMode;
use redlockd_engine::lease::Ttl;
use redlockd_engine::membership::FencingCounterKind;

use crate::oracle::Assumptions;
use crate::oracle::history::{History, RunTime};
use crate::run::{settle, simulate};
use crate::sample_size::sample_of;
use crate::world::client::{Client, HeldLease, Outcome};
use crate::world::operator::revoke;
use crate::world::{World, WorldConfig};

const NAME: &str = "orders/42";
const SEEDS: u64 = 25;
const SIZE: WorldConfig =
    WorldConfig { nodes: 5, node_timeout: Duration::from_millis(50), ..crate::scripted::SIZE };

/// How long clients wait for the lock. Longer than any TTL in these scenarios.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a scenario for every seed and counter type, and returns the histories. Panics on any
/// violation.
fn run_scenario<F: Future<Output = ()>>(scenario: impl Fn(Arc<World>) -> F) -> Vec<History> {
    let both = [FencingCounterKind::Designated, FencingCounterKind::Quorum];
    let histories = (1..=sample_of(SEEDS))
        .flat_map(|seed| both.map(|counter| (seed, counter)))
        .map(|(seed, counter)| {
            let scenario = &scenario;
            let size = WorldConfig { counter, ..SIZE };
            let judged = simulate(seed, size, Assumptions::Hold, false, |world| async move {
                // Wait until every proxy has connected.
                world.shared.sleep(seconds(1)).await;
                scenario(world.clone()).await;
                settle(&world, &[NAME.to_owned()], seconds(15)).await;
            });

            assert!(judged.violations.is_empty(), "seed {seed}: {:#?}", judged.violations);
            judged.history
        });

    histories.collect()
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn client(world: &Arc<World>, label: &str) -> Arc<Client> {
    Arc::new(Client::new(world, label, 0))
}

/// Acquires the lock through `proxy`, waiting if necessary. Panics on failure.
async fn acquire(client: &Arc<Client>, proxy: usize, ttl_ms: u64) -> HeldLease {
    let want = client.request(NAME, ttl_ms, WAIT_TIMEOUT);
    match client.acquire(proxy, &want, WAIT_TIMEOUT + seconds(1), None).await {
        Outcome::Held(held) => held,
        Outcome::Refused => panic!("{} is refused", client.label),
        Outcome::NoAnswer => panic!("{} gets no answer", client.label),
    }
}

/// Returns the reference time until which the client may rely on its lease.
fn valid_until(world: &World, held: &HeldLease) -> RunTime {
    world.shared.state().history.leases[held.granted.lease]
        .held
        .expect("its client knows of it")
        .until
}

fn token(held: &HeldLease) -> u64 {
    held.granted.id.token.expect("it was required").get()
}

#[test]
fn two_clients_acquire_write_and_release_in_turn() {
    run_scenario(|world| async move {
        let alice = client(&world, "alice");
        let bob = client(&world, "bob");

        let first = acquire(&alice, 0, 10_000).await;
        assert!(alice.write(&first).await);
        assert_eq!(alice.release(&first).await, Some(ReleaseOutcome::Released));

        let asked = world.shared.now();
        let second = acquire(&bob, 1, 10_000).await;
        assert!(world.shared.now() - asked < seconds(1), "it was free");
        assert!(bob.write(&second).await);
        assert!(token(&first) < token(&second));

        assert_eq!(bob.release(&second).await, Some(ReleaseOutcome::Released));
        assert_eq!(bob.release(&second).await, Some(ReleaseOutcome::NotHeld));
    });
}

#[test]
fn a_crashed_holders_lock_becomes_free_after_its_ttl() {
    run_scenario(|world| async move {
        let alice = client(&world, "alice");
        let bob = client(&world, "bob");
        let lost = acquire(&alice, 0, 2_000).await;

        // Alice has crashed and never releases her lease.
        let found = acquire(&bob, 1, 2_000).await;

        let waited = world.shared.now() - valid_until(&world, &lost);
        assert!(waited < seconds(1), "free within the TTL and a retry, not {waited:?} later");
        assert!(bob.write(&found).await);
        bob.release(&found).await;
    });
}

/// The holder's proxy reaches two of five nodes. Renewals extend the key on those two, and it
/// expires on the others.
#[test]
fn renewals_on_a_minority_do_not_extend_a_lease() {
    run_scenario(|world| async move {
        let alice = client(&world, "alice");
        let bob = client(&world, "bob");
        let mut held = acquire(&alice, 0, 2_000).await;
        let promised = valid_until(&world, &held);

        for site in 2..5 {
            let line = &mut world.shared.state().routes[0][site];
            line.requests_held_until = world.shared.time.now() + seconds(10);
        }

        let ttl = Ttl::from_millis(2_000, Ttl::LONGEST).unwrap();
        for _ in 0..3 {
            world.shared.sleep(Duration::from_millis(500)).await;
            alice.renew(&mut held, ttl).await;
        }
        assert_eq!(valid_until(&world, &held), promised, "two of five extend nothing");

        let taken = acquire(&bob, 1, 2_000).await;
        let value = held.granted.id.value.as_str();
        let now = world.shared.now();
        let is_hers = |stored: &str| stored == value;
        let key = format!("lock:{NAME}");
        let keeps = world.shared.state().sites[..5]
            .iter()
            .filter(|site| site.keeps_until(&key, is_hers, now) > now)
            .count();
        assert_eq!(keeps, 2, "the minority keeps the old lease");

        assert!(!alice.may_use(&held), "by her own clock");
        assert!(bob.write(&taken).await);
        assert!(!alice.write(&held).await, "the register knows better");

        world.shared.time.until(now + seconds(10)).await;
        bob.release(&taken).await;
    });
}

#[test]
fn a_stale_write_after_a_pause_is_rejected() {
    let histories = run_scenario(|world| async move {
        let alice = client(&world, "alice");
        let bob = client(&world, "bob");
        let held = acquire(&alice, 0, 1_000).await;
        assert!(alice.may_use(&held));

        // Model a garbage collection pause between the validity check and the write.
        world.shared.sleep(seconds(5)).await;
        let next = acquire(&bob, 1, 10_000).await;

        assert!(bob.write(&next).await);
        assert!(!alice.write(&held).await);
        bob.release(&next).await;
    });

    assert!(histories.iter().all(|history| history.tally().refused_writes == 1));
}

/// The client retries through another proxy while the `SET` commands of its first attempt are in
/// flight. They and their cleanup arrive later and must not affect the retry.
#[test]
fn a_retry_through_another_proxy_survives_the_cancelled_attempt() {
    let histories = run_scenario(|world| async move {
        let alice = client(&world, "alice");
        for site in 0..5 {
            let line = &mut world.shared.state().routes[0][site];
            line.slow = Duration::from_millis(20);
            line.slow_until = world.shared.time.now() + seconds(5);
        }

        let mut want = alice.request(NAME, 10_000, Duration::ZERO);
        want.request = Some((b"a request id of 16+ bytes".to_vec(), 1));
        let hurried = alice.acquire(0, &want, Duration::from_millis(12), None).await;
        assert!(matches!(hurried, Outcome::NoAnswer));

        want.request = Some((b"a request id of 16+ bytes".to_vec(), 2));
        let Outcome::Held(held) = alice.acquire(1, &want, seconds(5), None).await else {
            panic!("the retry is refused")
        };
        world.shared.sleep(seconds(2)).await;

        assert!(alice.may_use(&held), "the oracle sees to it that a quorum keeps it");
        assert!(world.proxy(1).kept_until(&held.granted.id) >= valid_until(&world, &held));
        assert!(alice.write(&held).await);
        assert_eq!(alice.release(&held).await, Some(ReleaseOutcome::Released));
    });

    assert!(histories.iter().all(|history| history.losses.get("no answer") == Some(&1)));
}

/// A revoked lease cannot be renewed. The next client gets the lock only after the lease expires or
/// is released.
#[test]
fn a_revoked_lease_blocks_the_lock_until_it_expires_or_is_released() {
    run_scenario(|world| async move {
        let alice = client(&world, "alice");
        let bob = client(&world, "bob");
        for gives_back in [false, true] {
            let mut held = acquire(&alice, 0, 5_000).await;
            let promised = valid_until(&world, &held);

            assert!(revoke(&world, 1, NAME, RevokeMode::AtExpiry).await);
            assert!(revoke(&world, 0, NAME, RevokeMode::AtExpiry).await, "it is found again");

            let ttl = held.ttl;
            alice.renew(&mut held, ttl).await;
            assert_eq!(valid_until(&world, &held), promised, "nothing prolongs it");
            assert!(alice.may_use(&held), "until then it is hers");

            let asked = world.shared.now();
            if gives_back {
                assert_eq!(alice.release(&held).await, Some(ReleaseOutcome::Released));
            }
            let next = acquire(&bob, 1, 5_000).await;

            assert_eq!(
                gives_back,
                world.shared.now() - asked < seconds(1),
                "after {:?}",
                world.shared.now() - asked
            );
            assert!(gives_back || world.shared.now() >= promised);
            assert_eq!(bob.release(&next).await, Some(ReleaseOutcome::Released));
        }
    });
}

/// A waiter gets the lock when the minimum hold ends, without any wake-up message.
#[test]
fn a_minimum_hold_delays_the_next_grant() {
    run_scenario(|world| async move {
        let alice = client(&world, "alice");
        let bob = client(&world, "bob");
        let held = acquire(&alice, 0, 9_000).await;

        let asked = world.shared.now();
        let keep_for = seconds(5);
        assert_eq!(
            alice.release_with_minimum_hold(&held, keep_for).await,
            Some(ReleaseOutcome::Released)
        );
        assert_eq!(alice.release(&held).await, Some(ReleaseOutcome::NotHeld), "she has it no more");

        let next = acquire(&bob, 1, 5_000).await;
        let waited = world.shared.now() - asked;
        assert!(waited > keep_for && waited < keep_for + seconds(3), "{waited:?}");
        assert!(token(&held) < token(&next));
        assert_eq!(bob.release(&next).await, Some(ReleaseOutcome::Released));

        // A minimum hold never outlasts the original lease.
        let held = acquire(&alice, 0, 2_000).await;
        let ends = valid_until(&world, &held);
        assert_eq!(
            alice.release_with_minimum_hold(&held, seconds(9)).await,
            Some(ReleaseOutcome::Released)
        );
        let next = acquire(&bob, 1, 5_000).await;
        assert!(world.shared.now() < ends + seconds(3));
        assert_eq!(bob.release(&next).await, Some(ReleaseOutcome::Released));
    });
}

/// An immediate revocation violates mutual exclusion, which proves that the oracle detects
/// overlaps.
#[test]
fn an_immediate_revocation_allows_two_holders() {
    for seed in 1..=sample_of(SEEDS) {
        let judged = simulate(seed, SIZE, Assumptions::Hold, false, |world| async move {
            world.shared.sleep(seconds(1)).await;
            let alice = client(&world, "alice");
            let bob = client(&world, "bob");
            let held = acquire(&alice, 0, 5_000).await;

            assert!(revoke(&world, 1, NAME, RevokeMode::Now).await);
            let next = acquire(&bob, 1, 5_000).await;

            assert!(alice.may_use(&held) && bob.may_use(&next));
            assert!(token(&held) < token(&next));
        });

        assert!(
            judged.violations.iter().any(|violation| violation.invariant == "exclusion"),
            "seed {seed}"
        );
    }
}

/// Network delay shortens the lease, because the client measures it from when it sent the request.
#[test]
fn a_delayed_response_shortens_the_lease() {
    run_scenario(|world| async move {
        let alice = client(&world, "alice");
        let bob = client(&world, "bob");
        let want = alice.request(NAME, 10_000, Duration::ZERO);
        let Outcome::Held(held) = alice.acquire(0, &want, WAIT_TIMEOUT, Some(seconds(8))).await
        else {
            panic!("refused")
        };

        let left = valid_until(&world, &held) - world.shared.now();
        assert!(left > seconds(1) && left < seconds(2), "{left:?} of 10 s");
        assert!(alice.may_use(&held));

        let next = acquire(&bob, 1, 5_000).await;
        assert!(world.shared.now() >= valid_until(&world, &held));
        bob.release(&next).await;

        let want = alice.request(NAME, 5_000, Duration::ZERO);
        let Outcome::Held(held) = alice.acquire(0, &want, WAIT_TIMEOUT, Some(seconds(8))).await
        else {
            panic!("refused")
        };
        assert!(!alice.may_use(&held), "it was over before she knew of it");
    });
}
