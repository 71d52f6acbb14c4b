//! What stories are told with: one rule of the protocol each, in a world where leaving it out gives one lock to two holders, lets tokens fall, or
//! keeps everybody waiting. `make mutants` leaves it out.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use redlockd::engine::lease::Ttl;
use redlockd::engine::membership::CounterKind;
use tokio::task::JoinHandle;

use crate::oracle::history::{At, Recovery};
use crate::oracle::{Assumptions, Violation};
use crate::run::simulate;
use crate::seeds::number;
use crate::world::client::{Client, InHand, Outcome};
use crate::world::{Second, Size, World};
use crate::{answers, counters, moves, seats};

/// A lease that outlasts every story; its votes may take six seconds.
pub const LONG: u64 = 60_000;

const NAME: &str = "orders/42";

pub const SIZE: Size = Size {
    nodes: 3,
    proxies: 2,
    node_timeout: Duration::from_secs(5),
    latency: Duration::from_millis(1),
    max_ttl: Ttl::LONGEST,
    established: true,
    counter: CounterKind::Designated,
    second: Second::Alike,
    moves: false,
};

#[derive(Clone)]
pub struct Story {
    pub name: &'static str,
    pub size: Size,
    pub tell: fn(Stage) -> BoxFuture<'static, ()>,
}

impl Story {
    /// Whether somebody got what was another's, or a holder heard what is not true. Where proxies wait for nodes that answer late and are gone
    /// for long, what else the judges say is no matter.
    fn violation(&self, seed: u64, verbose: bool) -> Option<Violation> {
        let judged = simulate(seed, self.size, Assumptions::Guarded, verbose, |world| async move {
            let stage = Stage { world };
            // Until every proxy has connected.
            stage.wait(1_000).await;
            (self.tell)(stage).await;
        });
        judged.history.lines().iter().filter(|_| verbose).for_each(|line| println!("{line}"));
        let is_patient = self.size.node_timeout >= Duration::from_secs(1);
        let counts = |violation: &Violation| ["exclusion", "tokens", "recovery", "words"].contains(&violation.invariant);
        judged.violations.into_iter().find(|violation| !is_patient || counts(violation))
    }
}

fn all() -> Vec<Story> {
    [seats::stories(), counters::stories(), answers::stories(), moves::stories()].concat()
}

/// The first story that ends badly.
pub fn first_bad_end(seeds: u64) -> Option<(u64, &'static str, String)> {
    let stories = all();
    let mut told = stories.iter().flat_map(|story| (1..=seeds).map(move |seed| (story, seed)));
    told.find_map(|(story, seed)| Some((seed, story.name, story.violation(seed, false)?.to_string())))
}

/// `SIM_STORY="one teacher" SIM_SEED=3` tells one story, with its history.
#[test]
fn every_story_ends_well() {
    let Ok(name) = std::env::var("SIM_STORY") else { return assert_eq!(first_bad_end(10), None) };
    let story = all().into_iter().find(|story| story.name == name).unwrap_or_else(|| panic!("SIM_STORY={name}: there is none"));
    assert_eq!(story.violation(number("SIM_SEED").unwrap_or(1), true), None);
}

pub struct Stage {
    pub world: Arc<World>,
}

impl Stage {
    pub async fn wait(&self, ms: u64) {
        self.world.shared.sleep(Duration::from_millis(ms)).await;
    }

    /// Until two milliseconds before `at`.
    pub async fn until(&self, at: At) {
        self.world.shared.time.until(at - Duration::from_millis(2)).await;
    }

    /// What the proxy sends to these servers arrives so much later: when.
    pub fn holds(&self, proxy: usize, sites: &[usize], ms: u64) -> At {
        let until = self.world.shared.now() + Duration::from_millis(ms);
        sites.iter().for_each(|site| self.world.shared.state().lines[proxy][*site].requests_held_until = until);
        until
    }

    /// Kills a server that has nothing when it comes back.
    pub async fn forgets(&self, site: usize) {
        let wires = self.world.shared.state().sites[site].crash();
        for wire in wires {
            wire.cut(&self.world.shared, &self.world.proxy(wire.proxy).gate, "connection reset by a server that died");
        }
        self.wait(1).await;
        self.world.shared.state().sites[site].restart(|_| false);
    }

    /// It answers nobody.
    pub fn stops(&self, site: usize) {
        self.world.shared.state().sites[site].paused_until = self.world.shared.now() + Duration::from_secs(300);
    }

    /// Whether it has memory for no more keys.
    pub fn is_full(&self, site: usize, full: bool) {
        self.world.shared.state().sites[site].server.set_full(full);
    }

    /// Until so many nodes vote in the eyes of a proxy, or twenty seconds have passed.
    pub async fn votes(&self, proxy: usize, nodes: usize) {
        // What has happened just now is seen a moment later.
        self.wait(500).await;
        for _ in 0..1_000 {
            if self.world.proxy(proxy).coordinator.weakest().voting() >= nodes {
                break;
            }
            self.wait(20).await;
        }
    }

    /// What these servers answer arrives so much later.
    pub fn keeps_answers(&self, proxy: usize, sites: &[usize], ms: u64) {
        let until = self.world.shared.now() + Duration::from_millis(ms);
        sites.iter().for_each(|site| self.world.shared.state().lines[proxy][*site].replies_held_until = until);
    }

    /// Asks for the lock.
    pub fn asks(&self, who: &str, proxy: usize, ttl_ms: u64) -> JoinHandle<Option<(Arc<Client>, InHand)>> {
        self.asks_for(NAME, who, proxy, ttl_ms)
    }

    /// Asks for a lock.
    pub fn asks_for(&self, name: &str, who: &str, proxy: usize, ttl_ms: u64) -> JoinHandle<Option<(Arc<Client>, InHand)>> {
        let client = Arc::new(Client::new(&self.world, who, 0));
        let want = client.want(name, ttl_ms, Duration::ZERO);
        tokio::spawn(async move {
            match client.acquire(proxy, &want, Duration::from_secs(15), None).await {
                Outcome::Held(held) => Some((client, held)),
                Outcome::Refused | Outcome::NoAnswer => None,
            }
        })
    }

    /// Takes it, if it can be had.
    pub async fn takes(&self, who: &str, proxy: usize, ttl_ms: u64) -> Option<(Arc<Client>, InHand)> {
        self.asks(who, proxy, ttl_ms).await.ok().flatten()
    }

    /// Else the story ends badly.
    pub fn expects(&self, what: &str, is_so: bool) {
        let now = self.world.shared.now();
        let recovery = Recovery { name: what.to_owned(), asked: now, granted: is_so.then_some(now), due: now };
        self.world.shared.state().history.recoveries.push(recovery);
    }

    /// Takes it with the votes of nodes 0 and 1 alone, as after a split vote.
    pub async fn barely_takes(&self, who: &str, ttl_ms: u64) -> Option<(Arc<Client>, InHand)> {
        self.is_full(2, true);
        let taken = self.takes(who, 0, ttl_ms).await;
        self.wait(20).await;
        self.is_full(2, false);
        self.expects("a lock on two nodes", taken.is_some());
        taken
    }

    /// Takes it again and again until it is had, and gives it back.
    pub async fn has_a_turn(&self, who: &str, proxy: usize) {
        for _ in 0..2_000 {
            if let Some((client, held)) = self.takes(who, proxy, LONG).await {
                client.release(&held).await;
                return;
            }
            self.wait(20).await;
        }
    }

    /// The same, and it has to be had within so much time.
    pub async fn has_a_turn_within(&self, ms: u64, who: &str, proxy: usize) {
        let asked = self.world.shared.now();
        self.has_a_turn(who, proxy).await;
        let (granted, due) = (Some(self.world.shared.now()), asked + Duration::from_millis(ms));
        self.world.shared.state().history.recoveries.push(Recovery { name: who.to_owned(), asked, granted, due });
    }

    /// The machine of a proxy is suspended, and its clock does not know.
    pub async fn sleeps(&self, proxy: usize, ms: u64) {
        let (proxy, span) = (self.world.proxy(proxy), Duration::from_millis(ms));
        *proxy.still.lock().expect("nobody panics with it") = Some((self.world.shared.now(), span));
        proxy.pause(span);
        self.wait(ms).await;
    }
}

/// For the lists of stories.
pub fn boxed(story: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
    story.boxed()
}
