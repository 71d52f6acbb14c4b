//! Read-only queries that find a lock's holders.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use redlockd_engine::fencing::Token;
use redlockd_engine::lease::identity::{is_minimum_hold, lease_id};
use redlockd_engine::lease::validity::{self, RequestTimeSpent, Validity};
use redlockd_engine::lease::{HoldMode, LeaseId, LockName, LockValue, OwnerLabel, Ttl};
use redlockd_engine::membership::VoteStatus;
use redlockd_engine::operations::semaphore::slot_name;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::{Reply, StoredLock};
use redlockd_engine::voting::round::{LockHolderQuery, LockOccupancy, SharedHolderQuery};
use redlockd_redis::node::Operation;
use redlockd_redis::node::calls::locks;
use tokio::time::Instant;

use crate::coordinator::fanout::FanOut;
use crate::coordinator::{Coordinator, NoQuorum};

/// The current holders of a lock, and what each node stores for it.
#[derive(Clone, Debug)]
pub struct LockStatus {
    /// The lease that a quorum holds, or `None` if the lock is free. For a shared lock, this is the
    /// lease that expires last.
    pub held: Option<HolderInfo>,
    /// All holders of a shared lock. Empty if the lock is exclusive or free.
    pub shared_holders: Vec<HolderInfo>,
    /// Each node's address and what it stores for the lock.
    pub votes: Vec<(Arc<str>, NodeLockState)>,
}

/// Public information about a held lease, without its secret value.
#[derive(Clone, Debug)]
pub struct HolderInfo {
    /// The public lease ID.
    pub lease: LeaseId,
    /// Whether the lease is exclusive or shared.
    pub mode: HoldMode,
    /// The number of shared holders, or 0 for an exclusive lock.
    pub shared_holders: u32,
    /// Whether the lease was revoked and can no longer be renewed.
    pub revoked: bool,
    /// True if the lease was released, so that only its hold keeps the lock unavailable.
    pub released: bool,
    /// The holder's owner label.
    pub owner: Option<OwnerLabel>,
    /// The remaining validity of the lease on a quorum.
    pub left: Duration,
    /// The fencing token, if this proxy granted or renewed the lease.
    pub token: Option<Token>,
}

/// A lease and the secret value that the nodes store for it.
pub(crate) type StoredLease = (HolderInfo, Arc<[u8]>);

/// The state of a lock on a single node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeLockState {
    /// The node stores the same lease as a quorum of the nodes.
    Holder(StoredLock),
    /// The node stores a value that fewer than a quorum of the nodes store.
    Other(StoredLock),
    /// The node stores nothing for the lock.
    Free,
    /// The node gave no usable reply, for the given reason.
    Unknown(String),
}

impl LockStatus {
    /// Returns whether the lock was released but is still being kept unavailable.
    ///
    /// A holder requests this with the `keep_for` option of a release.
    pub fn is_released(&self) -> bool {
        self.votes.iter().any(|(_, vote)| match vote {
            NodeLockState::Holder(stored) => stored.value.as_deref().is_some_and(is_minimum_hold),
            _ => false,
        })
    }
}

impl Coordinator {
    /// Returns the holders of a lock and its state on each node.
    pub async fn get(&self, name: &LockName) -> Result<LockStatus, NoQuorum> {
        let (holders, fan_out, by) = self.all_holders(name).await?;
        let holders: Vec<HolderInfo> = holders.into_iter().map(|(held, _)| held).collect();
        let held = holders.first().cloned();
        let shared_holders =
            holders.into_iter().filter(|held| held.mode == HoldMode::Shared).collect();

        let quorum = self.quorum();
        let mut votes = Vec::new();
        fan_out.with(|state| {
            for (node, reply) in state.round.replies().enumerate() {
                if quorum.includes(node) {
                    votes.push(node_lock_state(reply, by.contains(&node)));
                } else {
                    let why = "standby: the node is not in the node list in effect";
                    votes.push(NodeLockState::Unknown(why.to_owned()));
                }
            }
        });

        Ok(LockStatus {
            held,
            shared_holders,
            votes: self.addresses().cloned().zip(votes).collect(),
        })
    }

    /// Returns the IDs of the leases on `name`: one per shared holder, or at most one for an
    /// exclusive lock.
    pub async fn leases(&self, name: &LockName) -> Result<Vec<LeaseId>, NoQuorum> {
        Ok(self.leases_with_values(name).await?.into_iter().map(|(held, _)| held.lease).collect())
    }

    /// Returns the leases on `name` with their secret values, latest expiry first.
    pub(crate) async fn leases_with_values(
        &self,
        name: &LockName,
    ) -> Result<Vec<StoredLease>, NoQuorum> {
        Ok(self.all_holders(name).await?.0)
    }

    /// Replaces the reply of each node that may need a bootstrap with its status, which has that
    /// remedy. `redlockd run` prints it while it waits.
    fn explain_new_nodes(&self, mut replies: Vec<String>) -> Vec<String> {
        for (reply, link) in replies.iter_mut().zip(self.links.iter()) {
            if link.is_up()
                && let Some(status @ VoteStatus::New { .. }) = link.status().vote_status
            {
                *reply = status.to_string();
            }
        }
        replies
    }

    /// Reads every lease on `name`.
    ///
    /// Also returns the nodes' replies to the first round of reads, and the nodes that store the
    /// lock.
    async fn all_holders(
        &self,
        name: &LockName,
    ) -> Result<(Vec<StoredLease>, Arc<FanOut<LockHolderQuery>>, Vec<NodeIndex>), NoQuorum> {
        let started = self.env.now();
        let fan_out = self.inspect_all(name);
        let mut occupancy = fan_out.answer().await;

        let is_exclusive = matches!(occupancy, LockOccupancy::Held { shared_holders: 0, .. });
        if !is_exclusive && fan_out.with(|state| state.round.has_shared_holders()) {
            let (holders, is_confirmed) = self.shared_holders(name).await?;
            match occupancy {
                _ if holders.is_empty() && occupancy != LockOccupancy::Unknown => {
                    occupancy = LockOccupancy::Free
                }
                LockOccupancy::Held { by, .. } => return Ok((holders, fan_out, by)),
                // A partly downgraded lease is exclusive on some nodes and shared on others.
                _ if is_confirmed => return Ok((holders, fan_out, Vec::new())),
                _ => occupancy = LockOccupancy::Unknown,
            }
        }

        match occupancy {
            LockOccupancy::Unknown => {
                let replies = fan_out.with(|state| state.round.report());
                Err(self.no_quorum(self.explain_new_nodes(replies)))
            }
            LockOccupancy::Free => Ok((Vec::new(), fan_out, Vec::new())),
            LockOccupancy::Held { value, left_ms, by, shared_holders } => {
                let holder = self.holder_info(name, &value, left_ms, shared_holders, started);
                Ok((vec![(holder, value)], fan_out, by))
            }
        }
    }

    /// Returns one holder of a lock, or `None` if the lock is free. Takes one round trip and does
    /// not read the other holders of a shared lock.
    pub(super) async fn holder(&self, name: &LockName) -> Result<Option<HolderInfo>, NoQuorum> {
        let started = self.env.now();
        let fan_out = self.inspect_all(name);

        match fan_out.answer().await {
            LockOccupancy::Unknown => {
                Err(self.no_quorum(fan_out.with(|state| state.round.report())))
            }
            LockOccupancy::Free => Ok(None),
            LockOccupancy::Held { value, left_ms, shared_holders, .. } => {
                Ok(Some(self.holder_info(name, &value, left_ms, shared_holders, started)))
            }
        }
    }

    /// Returns the possible holders of a shared lock, latest expiry first.
    ///
    /// The flag is `true` if a quorum stores at least one of their leases.
    async fn shared_holders(&self, name: &LockName) -> Result<(Vec<StoredLease>, bool), NoQuorum> {
        let started = self.env.now();
        let fan_out = Arc::new(FanOut::new(SharedHolderQuery::new(self.quorum())));
        let key = self.key(name);
        self.broadcast(&fan_out, started, locks::read_locks(key.clone(), &[key]).into());
        let Some(holders) = fan_out.answer().await else {
            return Err(self.no_quorum_for("too few nodes returned the holders of the shared lock"));
        };

        let count = u32::try_from(holders.len()).unwrap_or(u32::MAX);
        let mut leases = Vec::with_capacity(holders.len());
        for (value, left_ms) in holders {
            let holder = self.holder_info(name, &value, Some(left_ms), count, started);
            leases.push((holder, value));
        }

        let is_confirmed = fan_out.with(|state| state.round.has_confirmed_holder());
        Ok((leases, is_confirmed))
    }

    /// Returns the index and holder of each occupied semaphore slot, ordered by index.
    pub async fn holders(
        &self,
        semaphore: &LockName,
        slots: u32,
    ) -> Result<Vec<(u32, HolderInfo)>, NoQuorum> {
        let names: Vec<LockName> = (0..slots).map(|slot| slot_name(semaphore, slot)).collect();
        // All queries are posted before the first reply arrives, so each node gets one or two
        // batches.
        let held = try_join_all(names.iter().map(|name| self.holder(name))).await?;
        Ok((0..slots).zip(held).filter_map(|(slot, held)| Some((slot, held?))).collect())
    }

    fn inspect_all(&self, name: &LockName) -> Arc<FanOut<LockHolderQuery>> {
        let fan_out = Arc::new(FanOut::new(LockHolderQuery::new(self.quorum())));
        self.broadcast(&fan_out, self.env.now(), Operation::Inspect { key: self.key(name) });
        fan_out
    }

    fn holder_info(
        &self,
        name: &LockName,
        value: &[u8],
        left_ms: Option<u64>,
        shared_holders: u32,
        started: Instant,
    ) -> HolderInfo {
        let spent =
            RequestTimeSpent { elapsed: self.env.now() - started, ..RequestTimeSpent::default() };
        let left = validity::remaining(
            left_ms.unwrap_or(Ttl::LONGEST.as_millis()),
            spent,
            self.settings.drift,
        );

        HolderInfo {
            lease: lease_id(value),
            mode: if shared_holders > 0 { HoldMode::Shared } else { HoldMode::Exclusive },
            shared_holders,
            revoked: LockValue::revoked_lease(value).is_some(),
            released: is_minimum_hold(value),
            owner: LockValue::public_label(value),
            left: left.map(Validity::as_duration).unwrap_or_default(),
            token: self.lease_cache.token(name, value),
        }
    }
}

fn node_lock_state(reply: &Reply, holder: bool) -> NodeLockState {
    match reply {
        Reply::Other(stored) if holder => NodeLockState::Holder(stored.clone()),
        Reply::Other(stored) => NodeLockState::Other(stored.clone()),
        Reply::Absent => NodeLockState::Free,
        Reply::Unknown(why) => NodeLockState::Unknown(why.kind.to_string()),
        _ => NodeLockState::Unknown("unexpected reply type from the Redis server".to_owned()),
    }
}
