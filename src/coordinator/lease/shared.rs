//! Leases that several callers have together (kinds.md, section 2): what is different when one of them ends, or when one caller lets others in.

use std::sync::{Arc, Mutex, PoisonError};

use crate::coordinator::acquire::spec::Demand;
use crate::coordinator::ask::Question;
use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, NoQuorum};
use crate::engine::lease::{LockName, Mode, Ttl};
use crate::engine::quorum::NodeIndex;
use crate::engine::reply::Reply;
use crate::engine::round::LeaseRound;
use crate::node::mailbox::ReplyTo;
use crate::node::{Heard, Op};

use super::Lease;

/// One of those who share a lock goes. When the last has gone on a quorum, the next in line here may have it; other proxies are told by the nodes.
pub(super) struct Leaving {
    question: Question<LeaseRound>,
    coordinator: Arc<Coordinator>,
    name: LockName,
    /// On how many nodes it was the last.
    was_last: Mutex<usize>,
}

impl ReplyTo for Leaving {
    fn on_reply(&self, node: NodeIndex, reply: Reply, heard: Option<Heard>) {
        let was_last = matches!(reply, Reply::Released { .. });
        self.question.take(node, reply, heard);
        if !was_last {
            return;
        }
        let count = {
            let mut count = self.was_last.lock().unwrap_or_else(PoisonError::into_inner);
            *count += 1;
            *count
        };
        if count == self.coordinator.settings.quorum.size() {
            self.coordinator.waiting.on_freed(&self.name);
        }
    }
}

impl Coordinator {
    /// Whether a quorum had it.
    pub(super) async fn stop_sharing(self: &Arc<Self>, id: &LockId) -> Result<bool, NoQuorum> {
        let leaving = self.post_leaving(id);
        let verdict = leaving.question.answer().await;
        self.is_held(verdict, &leaving.question)
    }

    pub(super) fn post_leaving(self: &Arc<Self>, id: &LockId) -> Arc<Leaving> {
        let leaving = Arc::new(Leaving {
            question: Question::new(LeaseRound::release(self.settings.quorum)),
            coordinator: self.clone(),
            name: id.name.clone(),
            was_last: Mutex::default(),
        });
        let op = Op::release(Mode::Shared, self.key(&id.name), id.value.clone(), Some(self.wake_up()));
        self.ask(&leaving, self.env.now(), op);
        leaving
    }

    /// Lets others share a lock that its holder has alone: the same lease, with the same token. In one step on each node, so that nobody gets the lock
    /// alone in between. One that was done half can be repeated.
    pub async fn let_others_in(self: &Arc<Self>, id: &LockId, ttl: Ttl, demand: impl Into<Demand>) -> Result<Lease, NoQuorum> {
        let parts = id.parts().unwrap_or_else(|| vec![id.clone()]);
        parts.iter().for_each(|part| self.ledger.forget(part));
        let lease = self.renew(&id.shared(), ttl, demand).await?;
        if lease.held {
            parts.iter().for_each(|part| self.waiting.on_freed(&part.name));
        }
        Ok(lease)
    }
}
