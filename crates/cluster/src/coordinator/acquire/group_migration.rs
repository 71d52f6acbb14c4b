//! Copies leases and raises fencing token counters while locks move from one group of Redis nodes
//! to another (`docs/design/protocol/groups.md`, "Leases during a migration").
//!
//! The caller already holds the lease in the source group, so no other client can hold it in the
//! destination.

use std::sync::Arc;

use futures::future::join_all;
use redlockd_engine::fencing::Token;
use redlockd_engine::lease::Ttl;
use redlockd_engine::membership::MembershipRecordChange;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::quorum::vote_tally::VoteTally;
use redlockd_engine::voting::reply::{NodeErrorKind, Reply};
use redlockd_engine::voting::round::{AcquireRound, LeaseRound, LeaseVerdict};
use redlockd_redis::node::Operation;
use redlockd_redis::node::reserved_keys::{COUNTERS_KEY, RECORD_KEY};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::context::Acquisition;
use super::request::{AcquireError, AcquireRequest, GroupMigrationRole};
use super::vote_collector::prepare;
use crate::coordinator::fanout::{FanOut, ask, latest_time};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::token::quorum_counter::{NodeTokenCounters, bucket};
use crate::coordinator::{Coordinator, FencingCounter, NoQuorum, NodeDiagnostic};

impl Coordinator {
    /// Copies a new lease into this node group while its lock is migrating here.
    ///
    /// Used in the phase of the migration in which this group issues the fencing tokens.
    ///
    /// Returns a fencing token above all tokens that this group granted earlier. The copy replaces
    /// the lease's previous value, `before`. A failed write is not cleaned up, because the holder
    /// might still rely on an earlier copy.
    pub(crate) async fn copy_migrating_lease(
        self: &Arc<Self>,
        id: &LockId,
        before: &LockId,
        ttl: Ttl,
        received: Instant,
        token_required: bool,
    ) -> Result<Result<Token, NodeErrorKind>, AcquireError> {
        let parts = id.parts().unwrap_or_else(|| vec![id.clone()]);
        let previous_parts = before.parts().unwrap_or_else(|| vec![before.clone()]);
        let writes = parts.iter().zip(&previous_parts).map(|(part, before)| {
            self.store_migrating_key(part, before, ttl, received, token_required)
        });
        let tokens = join_all(writes).await.into_iter().collect::<Result<Vec<_>, _>>()?;

        let highest = match tokens.iter().cloned().collect::<Result<Vec<Token>, NodeErrorKind>>() {
            Ok(tokens) => tokens.into_iter().max().ok_or(NodeErrorKind::NotAwaited),
            Err(why) => Err(why),
        };

        // All keys of a multi-key lease share one token.
        if let Ok(highest) = highest {
            let keys = parts.iter().zip(tokens.into_iter().flatten()).collect();
            if !self.raise_keys_to(keys, highest).await {
                return Ok(Err(NodeErrorKind::ServerError(
                    "all locks of the request were granted, but their common fencing token could \
                     not be stored on a quorum of nodes"
                        .into(),
                )));
            }
        }
        Ok(highest)
    }

    async fn store_migrating_key(
        self: &Arc<Self>,
        id: &LockId,
        before: &LockId,
        ttl: Ttl,
        received: Instant,
        token_required: bool,
    ) -> Result<Result<Token, NodeErrorKind>, AcquireError> {
        let spec = AcquireRequest {
            mode: id.mode,
            token_required,
            migration_role: GroupMigrationRole::Destination(id.value.clone()),
            ..AcquireRequest::new(id.name.clone(), ttl, Arc::default(), received)
        };

        let collector = prepare(self, &spec, id.name.clone(), AcquireRound::new(self.quorum()), 0);
        collector.post_migration_copy(&before.value);

        let (mut answer, _answered) = oneshot::channel();
        let grant = Acquisition::new(self, &spec, &mut answer).await_result(&collector).await?;
        let token = grant.token.clone();
        // The client already holds this lease, so dropping the grant must not release it.
        grant.disarm();
        Ok(token)
    }

    /// Raises the lock's fencing token counter on each node to `token`.
    ///
    /// Returns whether a quorum of nodes raised the counter while still holding the lease.
    pub(super) async fn raise_bucket_to(&self, id: &LockId, token: Token) -> bool {
        let fan_out = Arc::new(FanOut::new(LeaseRound::new(self.quorum())));
        let op = Operation::RaiseBucket {
            key: self.key(&id.name),
            value: id.value.clone(),
            bucket: bucket(id.name.as_str()),
            token: token.get(),
        };
        self.broadcast(&fan_out, self.now(), op);
        fan_out.answer().await == LeaseVerdict::Held
    }

    /// Updates the cluster membership data that is stored on one node. Returns whether the node
    /// confirmed the change.
    pub(crate) async fn change_record(
        &self,
        node: NodeIndex,
        change: MembershipRecordChange,
    ) -> bool {
        let op = Operation::Record { key: RECORD_KEY.into(), change };
        let (reply, _) = ask(&self.links[node], op, &*self.env).await;
        reply == Reply::Yes
    }

    /// Returns an upper bound on all fencing tokens that this group has issued.
    pub(crate) async fn token_upper_bound(&self) -> Result<u64, NoQuorum> {
        if let FencingCounter::Designated(counter) = &self.counter {
            return counter.token_upper_bound().await.map_err(counter_error);
        }

        let mut counters = NodeTokenCounters::default();
        let mut tally = VoteTally::new(self.quorum(), ());
        for (node, link) in self.links.iter().enumerate() {
            let metadata = counters.read(link, &*self.env).await.ok();
            tally.record(node, (), metadata.and_then(|metadata| metadata.vote));
        }

        if !tally.has_quorum(|()| true) {
            return Err(counter_error("too few nodes returned their fencing counters"));
        }
        Ok(counters.highest())
    }

    /// Raises the fencing counters above the nodes' current Unix time in microseconds.
    ///
    /// That time exceeds every token issued so far. A migration uses it if the source group's
    /// counters cannot be read.
    pub(crate) async fn raise_tokens_above_clock(&self) -> Result<(), NoQuorum> {
        let now_us = latest_time(&self.links, &*self.env).await;
        if now_us == 0 {
            return Err(self.no_quorum_for("the node did not return its time"));
        }
        self.raise_all_tokens(now_us).await
    }

    /// Raises the fencing counters on a quorum so that all future tokens exceed `above`.
    pub(crate) async fn raise_all_tokens(&self, above: u64) -> Result<(), NoQuorum> {
        if let FencingCounter::Designated(fence) = &self.counter {
            return fence.raise_above(above).await.map_err(counter_error);
        }

        let fan_out = Arc::new(FanOut::new(LeaseRound::new(self.quorum())));
        let op = Operation::RaiseCounters {
            key: COUNTERS_KEY.into(),
            recovery_id: "".into(),
            base: above,
            numbers: "".into(),
        };
        self.broadcast(&fan_out, self.now(), op);

        match fan_out.answer().await {
            LeaseVerdict::Held => Ok(()),
            _ => Err(self.no_quorum(fan_out.with(|state| state.round.report()))),
        }
    }
}

fn counter_error(why: impl ToString) -> NoQuorum {
    let nodes = vec![NodeDiagnostic { node: "fencing counter".into(), message: why.to_string() }];
    NoQuorum::too_few_replies(1, nodes)
}
