//! Callers who want any slot of a semaphore (kinds.md, section 5). Each try is for one slot, as for a lock of its own; after a refusal the nodes
//! say which others are free.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::coordinator::Coordinator;
use crate::coordinator::ask::Question;
use crate::engine::lease::LockName;
use crate::engine::slots::{Room, SlotSurvey, slot_name};
use crate::node::Op;

use super::attempt::{self, Manner, Tried, open};
use super::ballot::Ballot;
use super::grant::Grant;
use super::spec::{AcquireFailure, AcquireSpec, request_hash};

/// After so many refusals of slots that were free others are quicker, and this one waits like any other.
const LOOKS: u32 = 4;

/// The slot that is tried first: one that is known to be free, else any. The first try of a request begins with the same one each time: there one that
/// was sent twice meets itself.
pub(super) fn first_slot(coordinator: &Coordinator, spec: &AcquireSpec, freed: Option<u32>) -> LockName {
    if spec.slots == 1 {
        return spec.name.clone();
    }
    let any = || request_hash(spec).map_or_else(|| coordinator.env.random(), |hash| hash as u64) % u64::from(spec.slots);
    let known = freed.filter(|slot| *slot < spec.slots).or_else(|| coordinator.waiting.take_spare(&spec.name, spec.slots));
    // Below a number of 32 bits.
    slot_name(&spec.name, known.unwrap_or_else(|| any() as u32))
}

/// What an earlier try of this request has got, if it has: else it would have two slots.
pub(super) async fn had_before(
    coordinator: &Arc<Coordinator>,
    spec: &AcquireSpec,
    answer: &mut oneshot::Sender<Result<Grant, AcquireFailure>>,
) -> Option<Grant> {
    let Room::Ours(slot) = look(coordinator, spec).await else { return None };
    let ballot = open(coordinator, spec, slot_name(&spec.name, slot), Manner::AllAtOnce);
    match attempt::finish(coordinator, spec, ballot, answer).await {
        Tried::Granted(grant) => Some(grant),
        _ => None,
    }
}

/// Awaits the votes of a ballot. If it was for one slot of several, others may be free.
pub(super) async fn finish(
    coordinator: &Arc<Coordinator>,
    spec: &AcquireSpec,
    ballot: Arc<Ballot>,
    answer: &mut oneshot::Sender<Result<Grant, AcquireFailure>>,
) -> Tried {
    let tried = attempt::finish(coordinator, spec, ballot, answer).await;
    if spec.slots == 1 {
        return tried;
    }
    // Kept apart: callers of plain locks need no room for it.
    Box::pin(try_the_others(coordinator, spec, tried, answer)).await
}

/// After a try for one slot: those that are free, if that one was taken.
async fn try_the_others(
    coordinator: &Arc<Coordinator>,
    spec: &AcquireSpec,
    mut tried: Tried,
    answer: &mut oneshot::Sender<Result<Grant, AcquireFailure>>,
) -> Tried {
    for _ in 0..LOOKS {
        let Tried::Failed(AcquireFailure::Contended { settled, retry_after, .. }) = &mut tried else { return tried };
        // What was found out of one slot says nothing of the others.
        *settled = false;
        let slot = match look(coordinator, spec).await {
            Room::Ours(slot) => slot,
            // Fewer than a number of 32 bits.
            Room::Free(free) => free[coordinator.env.random() as usize % free.len()],
            Room::Full(ms) => {
                *settled = true;
                *retry_after = ms.map_or(*retry_after, Duration::from_millis);
                return tried;
            }
            Room::Unknown => return tried,
        };
        let ballot = open(coordinator, spec, slot_name(&spec.name, slot), Manner::AllAtOnce);
        tried = attempt::finish(coordinator, spec, ballot, answer).await;
    }
    tried
}

async fn look(coordinator: &Coordinator, spec: &AcquireSpec) -> Room {
    let question = Arc::new(Question::new(SlotSurvey::new(coordinator.settings.quorum, spec.slots)));
    let request = request_hash(spec).map(|hash| format!("{hash:032x}.")).unwrap_or_default().into();
    let op = Op::Slots { key: coordinator.key(&spec.name), slots: spec.slots, request };
    coordinator.ask(&question, coordinator.env.now(), op);
    question.answer().await
}
