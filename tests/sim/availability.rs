//! Checks during a run that proxies heal and that a running job keeps its lease.

use std::sync::Arc;
use std::time::Duration;

use crate::deployments::pick;
use crate::oracle::Violation;
use crate::world::World;
use crate::world::client::{Client, HeldLease, Outcome};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Records a violation that the history alone does not show.
pub fn violate(world: &World, invariant: &'static str, what: String) {
    let what = format!("at {:?}: {what}", world.shared.now());
    world.shared.state().violations.push(Violation { invariant, what });
}

/// Requires that every node votes at each of `proxies` within `limit`.
pub async fn require_all_votes(
    world: &World,
    proxies: impl Iterator<Item = usize> + Clone,
    limit: Duration,
) {
    let deadline = world.shared.now() + limit;
    loop {
        world.shared.sleep(POLL_INTERVAL).await;
        let problem = proxies.clone().find_map(|proxy| {
            let nodes = world.proxy(proxy).router.weakest().nodes();
            let why = nodes.iter().map(|node| node.condition().1).find(|why| !why.is_empty())?;
            Some(format!("a node has not voted at proxy {proxy} for {limit:?}: {why}"))
        });

        match problem {
            None => return,
            Some(what) if world.shared.now() > deadline => return violate(world, "recovery", what),
            Some(_) => {}
        }
    }
}

/// A client that holds one lock through one proxy, with the longest TTL.
pub struct Job {
    pub client: Arc<Client>,
    pub held: HeldLease,
}

impl Job {
    /// Tries once to acquire the lock `name`.
    pub async fn try_start(world: &Arc<World>, proxy: usize, name: &str) -> Option<Self> {
        let client = Arc::new(Client::new(world, format!("job at {proxy}"), 0));
        let want = client.request(name, world.size.max_ttl.as_millis(), Duration::ZERO);
        match client.acquire(proxy, &want, Duration::from_secs(1), None).await {
            Outcome::Held(held) => Some(Self { client, held }),
            _ => None,
        }
    }

    /// Acquires the lock `name`. Records a violation if that takes a minute.
    pub async fn start(world: &Arc<World>, proxy: usize, name: &str) -> Self {
        let mut deadline = Some(world.shared.now() + Duration::from_secs(60));
        loop {
            if deadline.take_if(|deadline| world.shared.now() > *deadline).is_some() {
                violate(world, "recovery", format!("proxy {proxy} does not grant {name}"));
            }

            match Self::try_start(world, proxy, name).await {
                Some(job) => return job,
                None => world.shared.sleep(2 * POLL_INTERVAL).await,
            }
        }
    }

    /// Renews the lease until it is lost.
    pub async fn run(mut self, world: &World) {
        while self.client.may_use(&self.held) {
            self.client.renew(&mut self.held, world.size.max_ttl).await;
            world.shared.sleep(2 * POLL_INTERVAL).await;
        }
    }
}

/// Runs short jobs through one proxy, under four lock names that start with `prefix`. Never returns.
pub async fn run_short_jobs(world: Arc<World>, proxy: usize, prefix: &str) {
    let shared = &world.shared;
    loop {
        shared.sleep(shared.span(100, 2_000)).await;
        let name = format!("{prefix} {}", pick(&world, 4));
        let Some(Job { client, held }) = Job::try_start(&world, proxy, &name).await else {
            continue;
        };

        client.write(&held).await;
        shared.sleep(shared.span(0, 1_500)).await;
        client.release(&held).await;
    }
}
