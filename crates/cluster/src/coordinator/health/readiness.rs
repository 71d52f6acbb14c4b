//! Checks that the nodes accept writes and that the fencing counter works, without taking a lock.

use std::sync::Arc;

use futures::future::join_all;
use redlockd_engine::voting::reply::NodeErrorKind;
use redlockd_redis::node::Operation;
use redlockd_redis::node::calls::notes;
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::reserved_keys::RECORD_KEY;
use tokio::sync::mpsc;

use crate::coordinator::fanout::ask;
use crate::coordinator::token::designated_counter::{IssuedToken, TokenReceiver};
use crate::coordinator::{Coordinator, FencingCounter, NoQuorum, NodeDiagnostic, named_call};

/// The key that [`Coordinator::probe_writes`] sets. Nothing reads it.
const WRITE_PROBE_KEY: &str = "redlockd:about:probe";

/// The outages that a readiness check ignores, because held leases survive them. Not offered to
/// users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadinessCheck {
    /// Whether a server may be out of memory, or may have become unsafe while the proxy ran.
    pub ignores_full: bool,
    /// Whether a counter server that has worked before may be unreachable or reject writes.
    pub ignores_counter: bool,
    /// Whether the data loss policy in effect may conflict with the proxy's, and a server may have
    /// been unsafe from the start. No form of `/readyz` allows that, so that a rollout keeps the
    /// proxies that grant locks.
    pub ignores_policy: bool,
}

impl ReadinessCheck {
    /// The check that the proxy can grant new locks.
    pub const GRANTS_LOCKS: Self =
        Self { ignores_full: false, ignores_counter: false, ignores_policy: false };

    /// The check that the proxy can renew and release leases.
    pub const KEEPS_LEASES: Self =
        Self { ignores_full: true, ignores_counter: true, ignores_policy: true };

    pub(super) fn accepts(self, link: &NodeLink) -> bool {
        let is_safe_enough =
            !link.is_unsafe() || self.ignores_policy || (self.ignores_full && link.has_been_safe());
        is_safe_enough && (link.can_serve() || (self.ignores_full && link.is_only_full()))
    }
}

struct ProbeTokenReceiver(mpsc::UnboundedSender<Result<IssuedToken, NodeErrorKind>>);

impl TokenReceiver for ProbeTokenReceiver {
    fn on_token(&self, token: Result<IssuedToken, NodeErrorKind>) {
        // The receiver is gone if the request was cancelled.
        let _ = self.0.send(token);
    }
}

/// Makes each server's periodic test write need the same Redis permissions as an acquire, a
/// renewal and a release.
pub(in crate::coordinator) fn configure_write_probes(
    links: &[Arc<NodeLink>],
    counter: &FencingCounter,
    key_prefix: &str,
) {
    for link in links {
        link.probe_acquires(key_prefix, matches!(counter, FencingCounter::Quorum));
    }
    if let FencingCounter::Designated(counter) = counter {
        // The counter's server stores no locks, and its ACL allows only the reserved prefix.
        counter.link().probe_acquires("", false);
    }
}

impl Coordinator {
    /// Reads every node's membership record, which updates the membership view.
    pub(crate) async fn probe_records(&self) {
        let read = Operation::Replication { key: RECORD_KEY.into() };
        join_all(self.links.iter().map(|link| ask(link, read.clone(), &*self.env))).await;
    }

    /// Writes a key that expires after a second on every node. A node can vote and still reject
    /// writes, for example when it is out of memory.
    pub(crate) async fn probe_writes(&self) -> Result<(), NoQuorum> {
        let write = notes::write(WRITE_PROBE_KEY.into(), "probe".into(), 1_000);
        let links: Vec<_> = self.quorum().members().map(|node| &self.links[node]).collect();
        let writes = links.iter().map(|link| named_call::send(link, write.clone(), &*self.env));
        let results = join_all(writes).await;

        let failures = links.iter().zip(results).filter_map(|(link, result)| {
            let message = format!("a test write failed: {}", result.err()?);
            Some(NodeDiagnostic { node: link.address().clone(), message })
        });
        let nodes: Vec<NodeDiagnostic> = failures.collect();
        if nodes.is_empty() { Ok(()) } else { Err(NoQuorum::too_few_replies(links.len(), nodes)) }
    }

    /// Checks that fencing tokens can be issued, without taking a lock.
    ///
    /// With a counter server, fetches tokens and discards them. Counters on the lock nodes issue
    /// tokens only with a lock, so they are read from a quorum of voting nodes instead.
    pub(crate) async fn probe_counter(&self) -> Result<(), NoQuorum> {
        let FencingCounter::Designated(counter) = &self.counter else {
            return self.token_upper_bound().await.map(drop);
        };

        let (sender, mut receiver) = mpsc::unbounded_channel();
        // The first token can come with a new block, which uses other commands than later ones.
        for _ in 0..2 {
            counter.request(Arc::new(ProbeTokenReceiver(sender.clone())));
            if let Err(error) = receiver.recv().await.unwrap_or(Err(NodeErrorKind::NotAwaited)) {
                let message = format!("the counter server issued no token: {error}");
                let counter = NodeDiagnostic { node: counter.link().address().clone(), message };
                return Err(NoQuorum::too_few_replies(1, vec![counter]));
            }
        }
        Ok(())
    }

    /// Returns whether the group's counter server has accepted a write since the process started.
    ///
    /// Until then, a failure may be a mistake in `fencing.url`, which must halt a rollout.
    pub(in crate::coordinator) fn counter_has_worked(&self) -> bool {
        let FencingCounter::Designated(counter) = &self.counter else { return false };
        self.counter_worked_before_reload || counter.link().has_accepted_writes()
    }

    /// Returns whether the counter server is reachable and writable, or `true` if there is none.
    pub(crate) fn counter_can_serve(&self) -> bool {
        match &self.counter {
            FencingCounter::Designated(counter) => counter.link().can_serve(),
            FencingCounter::Quorum => true,
        }
    }
}
