//! Tests fencing tokens while the counter's server is killed and restarted with its data, and
//! proxies are replaced.
//!
//! A short run is part of the normal test suite. `make prove-tokens` runs 50,000 grants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use proto::TokenRequirement;
use proto::granted::Fencing;
use rand::RngExt;
use tokio::time::sleep;

use super::*;

const PROXIES: usize = 4;
const CALLERS: usize = 24;
const NAMES: usize = 100;

/// Lease TTL in milliseconds, which bounds how long a killed proxy's locks stay held.
const TTL_MS: u64 = 4_000;

/// Tokens and outcome counts, updated in the order in which clients receive responses.
#[derive(Default)]
struct TokenOutcomes {
    tokens: BTreeSet<u64>,
    /// The highest token received so far, across all lock names.
    highest: u64,
    newest: BTreeMap<usize, u64>,
    without_token: usize,
    unavailable: usize,
    contended: usize,
    /// Number of responses lost because their proxy was stopped.
    lost: usize,
}

impl TokenOutcomes {
    fn grants(&self) -> usize {
        self.tokens.len() + self.without_token
    }

    /// Records a grant and asserts that its token is unique and increasing.
    ///
    /// `before` is the highest token that any client had received when this request was sent. The
    /// new token must be higher, because it is fetched after the quorum is reached.
    fn granted(&mut self, name: usize, token: u64, before: u64, still_valid: bool) {
        assert!(self.tokens.insert(token), "token {token} was handed out twice");
        assert!(
            token > before,
            "token {token} for a request that was sent when {before} had been received"
        );
        self.highest = self.highest.max(token);

        // A response delayed past its lease can arrive after a later grant. Its holder can detect
        // that it has expired.
        if still_valid {
            let newest = self.newest.insert(name, token).unwrap_or_default();
            assert!(token > newest, "{name}: token {token} was granted after {newest}");
        }
    }
}

/// One client per proxy, replaced whenever its proxy is.
type ProxyClients = Arc<Mutex<Vec<LockServiceClient<Channel>>>>;

/// Returns a client that connects lazily, because its proxy may be down until it is replaced.
fn lazy_client(proxy: &Proxy) -> LockServiceClient<Channel> {
    LockServiceClient::new(Channel::from_shared(proxy.url()).unwrap().connect_lazy())
}

async fn run_one_cycle(rng: &mut StdRng, clients: &ProxyClients, history: &Mutex<TokenOutcomes>) {
    let name = rng.random_range(0..NAMES);
    let mut client = clients.lock().unwrap()[rng.random_range(0..PROXIES)].clone();
    let required = rng.random_ratio(7, 8);
    let token = if required { TokenRequirement::Required } else { TokenRequirement::BestEffort };
    let request = proto::AcquireRequest {
        ttl: millis(TTL_MS),
        token: token.into(),
        ..request_for(&format!("orders/{name}"))
    };

    let before = history.lock().unwrap().highest;
    let sent = Instant::now();
    let response = client.acquire(request).await;
    let grant = match response {
        Ok(response) => match response.into_inner().outcome.unwrap() {
            acquire_response::Outcome::Granted(grant) => grant,
            acquire_response::Outcome::Contended(_) => {
                history.lock().unwrap().contended += 1;
                sleep(Duration::from_millis(rng.random_range(1..5))).await;
                return;
            }
        },
        Err(status) => {
            let is_from_proxy =
                status.message().contains("fencing token") || status.message().contains("quorum");
            {
                let mut history = history.lock().unwrap();
                // Either the proxy returned the error, or the proxy was gone.
                if status.code() == Code::Unavailable && is_from_proxy {
                    history.unavailable += 1;
                } else {
                    history.lost += 1;
                }
            }
            sleep(Duration::from_millis(rng.random_range(1..20))).await;
            return;
        }
    };

    let ends = sent + std_duration(grant.served_for) + std_duration(grant.validity);
    {
        let mut history = history.lock().unwrap();
        match grant.fencing.as_ref().unwrap() {
            Fencing::FencingToken(token) => {
                history.granted(name, *token, before, ends > Instant::now())
            }
            Fencing::NoToken(no_token) => {
                assert!(
                    !required,
                    "granted without a token ({}) where one was required",
                    no_token.reason
                );
                history.without_token += 1;
            }
        }
    }

    // Some are left to expire.
    if rng.random_ratio(199, 200) {
        let request = proto::ReleaseRequest { lock_id: grant.lock_id, ..Default::default() };
        // Release through any proxy. If that proxy is down, the lease expires.
        let mut client = clients.lock().unwrap()[rng.random_range(0..PROXIES)].clone();
        let _ = client.release(request).await;
    }
}

/// Stops a random proxy with SIGTERM or SIGKILL and starts a replacement.
async fn replace_proxy(
    rng: &mut StdRng,
    cluster: &Cluster,
    proxies: &mut [Proxy],
    clients: &ProxyClients,
) {
    let index = rng.random_range(0..PROXIES);
    if rng.random() {
        proxies[index].process.signal(Signal::SIGTERM);
        assert!(proxies[index].process.wait_for_exit().await.success());
    } else {
        proxies[index].process.kill();
    }

    proxies[index] = cluster.proxy().start().await;
    clients.lock().unwrap()[index] = lazy_client(&proxies[index]);
}

/// Kills the counter's server and restarts it with its data after up to 400 ms.
async fn restart_counter(rng: &mut StdRng, cluster: &mut Cluster) {
    cluster.counter_mut().kill();
    sleep(Duration::from_millis(rng.random_range(0..400))).await;
    // Blocks this thread; the callers have their own.
    cluster.counter_mut().restart();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn tokens_increase_across_counter_and_proxy_restarts() {
    let wanted: usize =
        std::env::var("GRANTS").ok().map_or(2_000, |grants| grants.parse().unwrap());
    let mut rng = seeded_rng();
    let mut cluster = Deployment::nodes(5).counter_server().patient().bootstrap().await;
    let mut proxies = Vec::new();
    for _ in 0..PROXIES {
        proxies.push(cluster.proxy().start().await);
    }

    let clients: ProxyClients = Arc::new(Mutex::new(proxies.iter().map(lazy_client).collect()));
    let history = Arc::new(Mutex::new(TokenOutcomes::default()));
    let started = Instant::now();

    let callers: Vec<_> = (0..CALLERS)
        .map(|_| {
            let clients = clients.clone();
            let history = history.clone();
            let mut rng = StdRng::seed_from_u64(rng.random());
            tokio::spawn(async move {
                while history.lock().unwrap().grants() < wanted {
                    run_one_cycle(&mut rng, &clients, &history).await;
                }
            })
        })
        .collect();

    // Spread over the whole run: each follows when there has been some progress since the last one.
    let events = (wanted / 500).clamp(16, 100);
    let mut counter_restarts = 0;
    let mut proxy_restarts = 0;
    for event in 1..events {
        until("progress", || async {
            let failed = callers
                .iter()
                .any(|caller| caller.is_finished() && history.lock().unwrap().grants() < wanted);
            (failed || history.lock().unwrap().grants() >= wanted * event / events).then_some(())
        })
        .await;

        if event % 2 == 0 {
            restart_counter(&mut rng, &mut cluster).await;
            counter_restarts += 1;
        } else {
            replace_proxy(&mut rng, &cluster, &mut proxies, &clients).await;
            proxy_restarts += 1;
        }
    }

    for caller in callers {
        caller.await.unwrap();
    }
    let history = std::mem::take(&mut *history.lock().unwrap());
    println!(
        "{} grants in {:.1?}, {} of them without a token on request; {counter_restarts} restarts of the counter, {proxy_restarts} \
         of proxies; {} unavailable, {} lost with their proxy, {} contended; highest token {}",
        history.grants(),
        started.elapsed(),
        history.without_token,
        history.unavailable,
        history.lost,
        history.contended,
        history.highest,
    );

    assert!(history.grants() >= wanted);
    assert!(history.unavailable > 0, "no request failed during a counter outage");
    assert!(history.newest.len() > NAMES / 2);

    // Compare with the value that the counter has stored.
    let stored = cluster.counter().cli(&["GET", "redlockd:fence:counter"]);
    let counter: u64 = stored
        .split(' ')
        .nth(2)
        .and_then(|last| last.parse().ok())
        .unwrap_or_else(|| panic!("{stored}"));
    assert!(counter >= history.highest, "the counter is only at {counter}");
}
