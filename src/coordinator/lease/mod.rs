//! What becomes of a lease that stands: it is released, handed over, renewed, or adopted.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;

use crate::coordinator::acquire::handover::hand_over;
use crate::coordinator::acquire::line::{self, Waiter, WakeReason};
use crate::coordinator::ask::Question;
use crate::coordinator::history::Fate;
use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, NoQuorum};
use crate::engine::lease::{Mode, Ttl};
use crate::engine::line::Next;
use crate::engine::quorum::NodeIndex;
use crate::engine::reply::Reply;
use crate::engine::round::{LeaseRound, Verdict};
use crate::engine::validity::Validity;
use crate::metrics::LossReason;
use crate::node::mailbox::ReplyTo;
use crate::node::{Channel, Heard, Op};

mod keep;
mod renewal;
pub(crate) mod several;
mod shared;

pub(super) use renewal::Renewals;

use several::all_released;

/// What became of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// A quorum deleted the lease.
    Released,
    /// A quorum did not hold it.
    NotHeld,
}

impl Released {
    /// What that says of the lease.
    pub fn fate(self) -> Fate<'static> {
        match self {
            Self::Released => Fate::Released,
            Self::NotHeld => Fate::ReleasedTooLate,
        }
    }
}

/// What became of a renewal or a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Whether a quorum holds it.
    pub held: bool,
    /// Whether it was revoked, as far as the nodes said.
    pub revoked: bool,
    /// What is left of it at the instant of the answer; `None`: nothing.
    pub validity: Option<Validity>,
    /// From the receipt of the request to the same instant.
    pub served_for: Duration,
}

impl Lease {
    /// What a renewal says of it.
    pub fn fate(&self) -> Fate<'static> {
        match self {
            Self { held: true, .. } => Fate::Renewed,
            Self { revoked: true, .. } => Fate::Lost(LossReason::Revoked.as_str()),
            Self { .. } => Fate::Lost(LossReason::NotHeldByQuorum.as_str()),
        }
    }
}

/// A lease that is to go on as another one.
pub struct Adoption {
    /// As it has been known.
    pub old: LockId,
    /// As it shall be known: the same name and token.
    pub new: LockId,
    /// How long it shall last from now on.
    pub ttl: Ttl,
}

impl Adoption {
    /// One for each of its locks, if it has several.
    pub(crate) fn parts(&self) -> Option<Vec<Self>> {
        Some(self.old.parts()?.into_iter().zip(self.new.parts()?).map(|(old, new)| Self { old, new, ttl: self.ttl }).collect())
    }

    /// What has become of these.
    pub(crate) fn becomes(&mut self, parts: Vec<Self>) {
        self.new = self.new.with(parts.into_iter().map(|part| part.new).collect());
    }
}

/// A release, and who gets the lock after it.
struct Releasing {
    question: Question<LeaseRound>,
    coordinator: Arc<Coordinator>,
    channel: Channel,
    state: Mutex<Yielding>,
}

#[derive(Default)]
struct Yielding {
    /// The head of the line here: it tries after others, if there are others.
    head: Option<Arc<Waiter>>,
    others_wait: bool,
}

impl Releasing {
    fn state(&self) -> MutexGuard<'_, Yielding> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether another proxy was told.
    fn told_others(&self, node: NodeIndex, reply: &Reply) -> bool {
        match reply {
            // Without listeners none is asked for.
            Reply::Released { heard: Some(0) } => false,
            Reply::Released { heard: Some(heard) } => {
                *heard > u32::from(self.coordinator.links[node].subscription().hears(self.channel))
            }
            // It could not be told, so it is unknown.
            Reply::Released { heard: None } => true,
            _ => false,
        }
    }
}

impl ReplyTo for Releasing {
    fn on_reply(&self, node: NodeIndex, reply: Reply, heard: Option<Heard>) {
        if self.told_others(node, &reply) {
            self.state().others_wait = true;
        }
        if self.question.take(node, reply, heard) {
            let Yielding { head, others_wait } = std::mem::take(&mut *self.state());
            let reason = if others_wait { WakeReason::Yield } else { WakeReason::Released };
            if let Some(head) = head {
                head.wake(reason);
            }
        }
    }
}

impl Coordinator {
    /// Gives a lease back, for its holder.
    pub async fn release(self: &Arc<Self>, id: &LockId) -> Result<Released, NoQuorum> {
        let released = match id.parts() {
            None => self.release_one(id).await?,
            Some(parts) => all_released(join_all(parts.iter().map(|part| self.release_one(part))).await)?,
        };
        Ok(self.count(id, released))
    }

    async fn release_one(self: &Arc<Self>, id: &LockId) -> Result<Released, NoQuorum> {
        match self.release_one_that_stands(id).await? {
            Released::NotHeld if self.free_revoked(id).await? => Ok(Released::Released),
            released => Ok(released),
        }
    }

    /// The same with a session that ends. Its client may have moved to another one: a lease that was revoked before it could be adopted there may
    /// still be in use, and is left to run out.
    pub async fn release_what_stands(self: &Arc<Self>, id: &LockId) -> Result<Released, NoQuorum> {
        let released = match id.parts() {
            None => self.release_one_that_stands(id).await?,
            Some(parts) => all_released(join_all(parts.iter().map(|part| self.release_one_that_stands(part))).await)?,
        };
        Ok(self.count(id, released))
    }

    async fn release_one_that_stands(self: &Arc<Self>, id: &LockId) -> Result<Released, NoQuorum> {
        // Its holder may have let others in.
        let is_held = self.free(id).await? || (id.mode == Mode::Alone && self.stop_sharing(id).await?);
        Ok(if is_held { Released::Released } else { Released::NotHeld })
    }

    fn count(&self, id: &LockId, released: Released) -> Released {
        if let (Released::Released, Ok(held)) = (released, self.env.wall_clock().duration_since(id.granted_at)) {
            self.metrics.released(held);
        }
        released
    }

    /// Deletes a lease everywhere, or hands the lock over to a waiter at this proxy. Whether a quorum held it.
    pub(super) async fn free(self: &Arc<Self>, id: &LockId) -> Result<bool, NoQuorum> {
        self.renewals.released(&id.value);
        if id.mode == Mode::Shared {
            return self.stop_sharing(id).await;
        }
        let handovers = self.handovers(id);
        self.ledger.forget(id);
        let releasing = self.post_release(id, handovers);
        let verdict = releasing.question.answer().await;
        self.is_held(verdict, &releasing.question)
    }

    /// The same of a lease that nobody has been told of. What can not be deleted now ends with its TTL.
    pub fn let_go(self: &Arc<Self>, id: &LockId) {
        self.renewals.released(&id.value);
        match id.mode {
            Mode::Shared => drop(self.post_leaving(id)),
            Mode::Alone => {
                let handovers = self.handovers(id);
                self.ledger.forget(id);
                drop(self.post_release(id, handovers));
            }
        }
    }

    /// What was found out, if it was.
    pub(super) fn is_held(&self, verdict: Verdict, question: &Question<LeaseRound>) -> Result<bool, NoQuorum> {
        match verdict {
            Verdict::Held => Ok(true),
            Verdict::NotHeld => Ok(false),
            Verdict::Unknown => Err(self.no_quorum(question.with(|asked| asked.round.report()))),
        }
    }

    /// How often in a row the lock was handed over until this lease. Where that is not remembered, chance lets others have it
    /// as often.
    fn handovers(&self, id: &LockId) -> u32 {
        let limit = self.settings.handover_limit;
        let by_chance = || if self.env.random().is_multiple_of(u64::from(limit) + 1) { limit } else { 0 };
        self.ledger.handovers(id).unwrap_or_else(by_chance)
    }

    fn post_release(self: &Arc<Self>, id: &LockId, handovers: u32) -> Arc<Releasing> {
        let next = self.waiting.on_release(&id.name, handovers >= self.settings.handover_limit);
        let head = if let Next::Yields(head) = &next { Some(head.clone()) } else { None };
        let releasing = Arc::new(Releasing {
            question: Question::new(LeaseRound::release(self.settings.quorum)),
            coordinator: self.clone(),
            channel: self.wake_channel(&id.name),
            state: Mutex::new(Yielding { head, others_wait: false }),
        });
        if let Next::Heir(heir) = next {
            line::hand(&heir, hand_over(self, &heir.spec, (&id.name, &id.value), handovers + 1, &releasing));
            return releasing;
        }
        let (key, wake) = (self.key(&id.name), self.wake_up());
        let release = Op::Release { key, value: id.value.clone(), wake: Some(wake) };
        self.ask(&releasing, self.env.now(), release);
        // What the next in line sends comes after the release.
        let heads = match next {
            Next::Trying(head) => vec![head],
            Next::Sharers(heads) => heads,
            _ => Vec::new(),
        };
        for head in heads {
            head.wake(WakeReason::Released);
        }
        releasing
    }
}
