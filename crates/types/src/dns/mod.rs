//! Looks up hostnames for the proxy and the Rust client.
//!
//! With a dead name server, every lookup takes longer than a connection attempt may. A lookup
//! therefore runs on a detached thread and outlives its attempt, and its answer can serve a later
//! one. Unlike with Tokio's blocking pool, no shutdown waits for that thread.
//!
//! A proxy refuses a request for another cluster, so a client that has had a response uses
//! [`resolve_or_reuse`]. The old address of a Redis server can be an old primary, so the proxy uses
//! the stricter [`resolve`].

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io, thread};

use tokio::sync::watch;
use tokio::time::timeout;

use crate::clock;

mod lookups;

use lookups::{Lookups, Reuse};

/// How long to wait for a new answer before using an earlier one.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);

type Hosts = BTreeMap<String, watch::Sender<Lookups>>;

static HOSTS: Mutex<Hosts> = Mutex::new(BTreeMap::new());

/// The addresses of a host. Its lookups are numbered in the order of their start.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// The addresses, each with the requested port.
    pub addresses: Vec<SocketAddr>,
    /// The number of the lookup that has returned the addresses.
    pub answered_by: u64,
    /// The number of the caller's own lookup.
    pub lookup: u64,
}

impl Resolved {
    /// Returns whether the addresses are older than the call, and so may be outdated.
    pub fn is_earlier(&self) -> bool {
        self.answered_by < self.lookup
    }
}

/// Looks up `host`. While lookups take `slow` or longer, a recent answer can replace the new one.
pub async fn resolve(host: &str, port: u16, slow: Duration) -> io::Result<Vec<SocketAddr>> {
    Ok(resolve_with(host, port, Reuse::SlowAnswer(slow)).await?.addresses)
}

/// Looks up `host`. While lookups take over 100 ms, a recent answer can replace the new one.
pub async fn resolve_or_reuse_recent(host: &str, port: u16) -> io::Result<Resolved> {
    resolve_with(host, port, Reuse::SlowAnswer(REFRESH_TIMEOUT)).await
}

/// Looks up `host`, and returns the last known addresses if that fails or takes over 100 ms.
pub async fn resolve_or_reuse(host: &str, port: u16) -> io::Result<Resolved> {
    resolve_with(host, port, Reuse::LastAddresses).await
}

/// Starts to look up `host`, so that a later [`resolve_or_reuse`] has addresses to fall back on.
pub fn prefetch(host: &str) {
    if host.parse::<IpAddr>().is_err() {
        start_lookup(host, &lookups_of(host));
    }
}

/// A hostname for whose lookup connection attempts have been waiting in vain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unanswered(String);

impl fmt::Display for Unanswered {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the DNS lookup of {} has no answer", self.0)
    }
}

/// Returns `host` if its lookup explains why a connection attempt has just timed out.
pub fn unanswered(host: &str) -> Option<Unanswered> {
    let is_stalled = hosts().get(host)?.borrow().is_stalled(clock::now());
    is_stalled.then(|| Unanswered(host.to_owned()))
}

async fn resolve_with(host: &str, port: u16, reuse: Reuse) -> io::Result<Resolved> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(Resolved {
            addresses: vec![SocketAddr::new(ip, port)],
            answered_by: 0,
            lookup: 0,
        });
    }

    let lookups = lookups_of(host);
    let mut changes = lookups.subscribe();
    lookups.send_modify(|lookups| lookups.on_waiting(clock::now()));
    let number = start_lookup(host, &lookups);

    let _ = timeout(REFRESH_TIMEOUT, changes.wait_for(|lookups| lookups.has_ended(number))).await;
    let (result, answered_by) = loop {
        let (result, answered_by) = {
            let lookups = changes.borrow_and_update();
            (lookups.result(number, reuse, clock::now()), lookups.last_successful())
        };
        match result {
            Some(result) => break (result, answered_by),
            None => changes.changed().await.map_err(io::Error::other)?,
        }
    };
    lookups.send_modify(Lookups::on_served);

    let failed = |why| io::Error::other(format!("the DNS lookup of {host} failed: {why}"));
    let mut addresses = result.map_err(failed)?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(Resolved { addresses, answered_by, lookup: number })
}

fn hosts() -> MutexGuard<'static, Hosts> {
    HOSTS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn lookups_of(host: &str) -> watch::Sender<Lookups> {
    hosts().entry(host.to_owned()).or_default().clone()
}

/// Starts a lookup, unless too many are pending. Returns the number of the lookup to wait for.
fn start_lookup(host: &str, lookups: &watch::Sender<Lookups>) -> u64 {
    let (mut is_started, mut number) = (false, 0);
    lookups.send_modify(|lookups| (is_started, number) = (lookups.try_start(), lookups.latest()));
    if !is_started {
        return number;
    }

    let started = clock::now();
    let finish = move |lookups: &watch::Sender<Lookups>, result: io::Result<Vec<SocketAddr>>| {
        let result = result.map_err(|error| error.to_string());
        lookups.send_modify(|lookups| lookups.on_end(number, result, started, clock::now()));
    };

    let (host, shared) = (host.to_owned(), lookups.clone());
    let look_up = move || finish(&shared, (host, 0).to_socket_addrs().map(Vec::from_iter));
    if let Err(error) = thread::Builder::new().name("redlock-dns".to_owned()).spawn(look_up) {
        finish(lookups, Err(error));
    }
    number
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_address_gets_the_port() {
        for host in ["localhost", "127.0.0.1", "::1"] {
            let addresses = resolve_or_reuse(host, 7).await.unwrap().addresses;

            assert!(!addresses.is_empty());
            assert!(addresses.iter().all(|it| it.ip().is_loopback() && it.port() == 7));
            assert_eq!(unanswered(host), None);
        }
    }

    #[tokio::test]
    async fn a_failure_names_dns_and_the_host() {
        // The NUL byte fails the lookup before any query is sent.
        let error = resolve("a\0b", 7, Duration::MAX).await.unwrap_err();

        assert!(error.to_string().starts_with("the DNS lookup of a\0b failed: "), "{error}");
    }
}
