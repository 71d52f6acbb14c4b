//! Renders wait queues, unusually long waits and deadlocks on the status page.

use std::time::Duration;

use futures::future::join_all;
use maud::{Html, html};
use redlockd_format::counts::count;
use redlockd_format::duration::{format_duration, format_proto_duration, from_proto};
use redlockd_format::holder::{contested_subtree, held_for, other_holders, requested_lock};
use redlockd_format::lock::LockDescription;

use super::components::{MAX_TABLE_ROWS, failed_lookup, lock, owner, reason};
use super::events::typical_hold_time;
use super::request::{Lookup, PageRequest};
use crate::proto::{
    self, Deadlock, GetResponse, HeldLock, ListWaitsResponse, TreeWaiter, Waiter, WaitingLine,
};

/// Waiting time after which the status page always reports a lock's wait queue as slow.
const ALWAYS_REPORTED_WAIT: Duration = Duration::from_secs(60);

/// Waiting time below which the status page never reports a lock's wait queue as slow.
///
/// A wait between this value and `ALWAYS_REPORTED_WAIT` is reported only if the lock has been held
/// for `SLOW_HOLD_FACTOR` times as long as usual.
const MIN_REPORTED_WAIT: Duration = Duration::from_secs(10);
const SLOW_HOLD_FACTOR: u32 = 5;

/// A wait queue whose first waiter has waited for a long time, with details of the contended lock.
struct SlowQueue<'a> {
    queue: &'a WaitingLine,
    state: Lookup<GetResponse>,
    /// The lock's median hold time, or `None` if too few releases are known.
    typical_hold: Option<Duration>,
}

impl SlowQueue<'_> {
    /// Returns whether the first waiter has waited for a minute, or the lock has been held much
    /// longer than usual. A failed lookup cannot rule that out.
    fn needs_attention(&self) -> bool {
        let Ok(state) = &self.state else { return true };
        let leases = LockDescription::new(&self.queue.name, state).leases;
        let age = leases.iter().filter_map(|lease| from_proto(lease.holder.held_for)).max();
        waited(self.queue) >= ALWAYS_REPORTED_WAIT
            || self
                .typical_hold
                .zip(age)
                .is_some_and(|(usual, age)| age >= SLOW_HOLD_FACTOR * usual)
    }
}

/// Returns how long the first waiter in the queue has waited.
fn waited(queue: &WaitingLine) -> Duration {
    queue.first.first().and_then(|first| from_proto(first.waited)).unwrap_or_default()
}

/// Replaces this proxy's waiter counts in `locks` with the totals of all proxies. Returns a notice
/// if their lookup has failed.
pub(super) fn add_total_waiters(locks: &mut [HeldLock], waits: &Lookup<ListWaitsResponse>) -> Html {
    let waits = match waits {
        Ok(waits) => waits,
        Err(failure) => return failed_lookup("the waiters at other proxies", failure),
    };
    for lock in locks {
        if let Some(queue) = waits.lines.iter().find(|queue| queue.name == lock.name) {
            lock.waiters = queue.waiters;
        }
    }
    Html::default()
}

/// Renders a deadlock as a list of what each client holds and waits for.
pub(super) fn deadlock(deadlock: &Deadlock) -> Html {
    html! {
        p {
            "Deadlock: these clients are waiting for each other. None can continue until one of "
            "their locks is released or revoked:"
        }
        ul { @for member in &deadlock.members {
            @let waiter = member.waiter.clone().unwrap_or_default();
            li {
                (owner(&waiter.owner))
                @if let Some(path) = contested_subtree(member) {
                    " holds part of the subtree " (lock(path)) " and waits for another part"
                } @else {
                    " holds " (lock(&member.holds)) " and waits for " (lock(&member.wants))
                }
                " (" (format_proto_duration(waiter.waited)) " so far)."
            }
        } }
    }
}

/// Looks up the locks with the longest waits, and renders those that need attention.
pub(super) async fn long_waits(request: &PageRequest, waits: &ListWaitsResponse) -> Html {
    let mut queues =
        Vec::from_iter(waits.lines.iter().filter(|it| waited(it) >= MIN_REPORTED_WAIT));
    queues.sort_by_key(|queue| std::cmp::Reverse(waited(queue)));

    let mut lookups = Vec::new();
    for queue in queues.into_iter().take(MAX_TABLE_ROWS) {
        lookups.push(async move {
            let state = request.lock(&queue.name).await;
            let history = request.history(&queue.name).await;
            let typical_hold = history.as_ref().ok().and_then(typical_hold_time);
            SlowQueue { queue, state, typical_hold }
        });
    }
    let mut slow = join_all(lookups).await;
    slow.retain(SlowQueue::needs_attention);

    html! {
        @if !slow.is_empty() {
            h2 { "Longest waits" }
            table {
                thead { tr { th { "Lock" } th.number { "Longest wait" } } }
                tbody { @for queue in &slow { (slow_queue_row(queue)) } }
            }
        }
    }
}

fn slow_queue_row(SlowQueue { queue, state, typical_hold }: &SlowQueue<'_>) -> Html {
    let description = state.as_ref().map(|state| LockDescription::new(&queue.name, state));
    let leases = description.iter().flat_map(|it| it.leases.iter().chain(&it.subtree));
    let holders = leases.clone().count();
    let reservation = description.iter().find_map(|it| it.reservations.first());
    let oldest = leases.map(|lease| lease.holder).max_by_key(|holder| from_proto(holder.held_for));

    html! {
        tr {
            td {
                (lock(&queue.name))
                small {
                    (count(queue.waiters.into(), "client")) " waiting. "
                    @if let Some(holder) = oldest {
                        "Held by " (owner(&holder.owner)) (other_holders(holders))
                        (held_for(holder))
                        @if let Some(time) = *typical_hold {
                            ", typically for " (format_duration(time))
                        }
                        @if let Some(ago) = from_proto(holder.renewed_ago) {
                            ", last renewed " (format_duration(ago)) " ago"
                        }
                        (reason(&holder.reason))
                    } @else if let Some(it) = reservation {
                        "Reserved by " (owner(&it.holder.owner)) ", which is waiting too."
                    }
                }
                @if let Err(failure) = state { (failed_lookup("the holder", failure)) }
            }
            td.number { (format_duration(waited(queue))) }
        }
    }
}

/// Renders the table of the longest wait queues.
pub(super) fn queue_table(waits: &Lookup<ListWaitsResponse>) -> Html {
    html! {
        h2 #waits { "Longest wait queues" }
        @match waits {
            Err(failure) => (failed_lookup("the wait queues", failure)),
            Ok(waits) if waits.lines.is_empty() => p.soft { "No clients are waiting." },
            Ok(waits) => {
                @let rows = &waits.lines[..waits.lines.len().min(MAX_TABLE_ROWS)];
                @let shown = rows.iter().map(|queue| queue.waiters).sum::<u32>();
                p.soft { (count(waits.waiters.into(), "client")) " waiting in total." }
                table {
                    thead { tr {
                        th { "Lock" } th.number { "Waiters" } th.number { "Longest wait" }
                    } }
                    tbody { @for queue in rows {
                        tr {
                            td { (lock(&queue.name)) }
                            td.number { (queue.waiters) }
                            td.number { (format_duration(waited(queue))) }
                        }
                    } }
                }
                @if waits.waiters > shown {
                    p {
                        "And " (waits.waiters - shown) " more in other queues, which "
                        code { "redlockd waits" } " lists."
                    }
                }
            },
        }
    }
}

/// Renders the waiters in other queues that block a lock. They have no lease to revoke.
pub(super) fn blocking_waiters(description: &LockDescription<'_>) -> Html {
    html! {
        @for reservation in &description.reservations {
            @let (name, holder) = (&*reservation.name, reservation.holder);
            p {
                (owner(&holder.owner)) " is waiting for "
                @match &*holder.waits_for {
                    "" => "a name that you may not see",
                    awaited if awaited == name => { "the subtree of " (lock(awaited)) },
                    awaited => (lock(awaited)),
                }
                ", and has only reserved "
                @if name == description.name { "this name" } @else { (lock(name)) }
                @if reservation.is_above(description.name) { " and its subtree" }
                "."
            }
        }
        @if let Some(TreeWaiter { name, waiter }) = description.subtree_waiter {
            p {
                @if let Some(waiter) = waiter {
                    (owner(&waiter.owner)) " is waiting for the subtree of " (lock(name))
                } @else {
                    "A client is waiting for the subtree of a parent that you may not see"
                }
                ". New requests for this name wait behind it."
            }
        }
    }
}

/// Renders the waiters of one lock in queue order. `waiters` is their number at all proxies.
pub(super) fn waiter_table(queue: &[Waiter], waiters: usize) -> Html {
    html! {
        @if waiters > 0 {
            h2 { "Wait queue" }
            table {
                thead { tr {
                    th { "Waiter" } th { "Requests" } th.number { "Waited" }
                    th.number { "Times out in" }
                } }
                tbody { @for waiter in queue {
                    @let left = proto::duration(waiter.waits_still);
                    tr {
                        td { (owner(&waiter.owner)) small { (waiter.proxy) } }
                        td.word { (requested_lock(waiter)) }
                        td.number { (format_proto_duration(waiter.waited)) }
                        td.number {
                            @if left > proto::UNLIMITED_WAIT / 2 { "no limit" }
                            @else { (format_duration(left)) }
                        }
                    }
                } }
            }
            @if waiters > queue.len() { p.soft { "And " (waiters - queue.len()) " more." } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::get_response::State;
    use crate::proto::{DeadlockMember, Holder, proto_duration};

    fn waiter(seconds: u64) -> Waiter {
        let waited = Some(proto_duration(Duration::from_secs(seconds)));
        Waiter { owner: "<b>me</b>".to_owned(), waited, ..Waiter::default() }
    }

    fn queue(seconds: u64) -> WaitingLine {
        WaitingLine { name: "<i>a</i>".to_owned(), waiters: 40, first: vec![waiter(seconds)] }
    }

    fn slow(queue: &WaitingLine, held_seconds: u64, typical_seconds: Option<u64>) -> SlowQueue<'_> {
        let holder = Holder {
            owner: "<b>it</b>".to_owned(),
            reason: "<b>why</b>".to_owned(),
            held_for: Some(proto_duration(Duration::from_secs(held_seconds))),
            ..Holder::default()
        };
        let state = Ok(GetResponse { state: Some(State::Held(holder)), ..GetResponse::default() });
        SlowQueue { queue, state, typical_hold: typical_seconds.map(Duration::from_secs) }
    }

    #[test]
    fn queues_are_rendered_with_their_holders_and_with_what_is_cut() {
        let lines = vec![queue(600); MAX_TABLE_ROWS + 2];
        let waits = ListWaitsResponse { lines, waiters: 480, ..ListWaitsResponse::default() };
        let (holds, wants) = ("<i>a</i>".to_owned(), "<i>b</i>".to_owned());
        let members = vec![DeadlockMember { waiter: Some(waiter(3)), holds, wants }];
        let page = html! {
            (slow_queue_row(&slow(&queue(600), 1, Some(2))))
            (queue_table(&Ok(waits)))
            (deadlock(&Deadlock { members }))
            (waiter_table(&[waiter(5)], 3))
        };

        let page = page.into_string();
        for text in [
            "Held by",
            ", typically for 2s",
            "&lt;b&gt;why",
            "10m",
            "40 clients waiting",
            "480 clients waiting in total",
            "And 80 more in other queues",
            " and waits for ",
            "And 2 more.",
        ] {
            assert!(page.contains(text), "{text}: {page}");
        }
        assert!(!page.contains("<i>") && !page.contains("<b>"), "{page}");
    }

    #[test]
    fn queue_needs_attention_after_a_minute_or_an_unusually_long_hold() {
        let is_trouble =
            |waited, held, typical| slow(&queue(waited), held, typical).needs_attention();
        assert!(is_trouble(60, 1, None) && is_trouble(60, 20, Some(20)));
        assert!(is_trouble(11, 20, Some(4)));
        assert!(!is_trouble(11, 20, Some(5)) && !is_trouble(11, 20, None));
    }
}
