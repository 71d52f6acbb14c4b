//! The page of one lock: its holders, its job's periods, its waiters, its history and its state on
//! each node.

use std::cmp::Reverse;

use axum::http::StatusCode;
use axum::response::Response;
use futures::future::{OptionFuture, try_join_all};
use maud::{Html, html};
use redlock_types::text;
use redlockd_engine::admission::permissions::Permission;
use redlockd_engine::operations::semaphore::{MAX_NAME_BYTES, MAX_SLOTS};
use redlockd_format::counts::{count, lock_count_summary};
use redlockd_format::duration::{format_duration, format_proto_duration, from_proto};
use redlockd_format::holder::counts_as_released;
use redlockd_format::job::{Marker, RUN_REASON, split_marker_name};
use redlockd_format::lock::{HIDDEN_SUBTREE, Lease, LockDescription, Occupancy};

use super::components::{
    self, address, capitalized, failed_lookup, held_locks, owner, text_with_code, untrusted_text,
};
use super::layout::PageLayout;
use super::request::{Lookup, PageRequest};
use super::{activity, events, json, response, revoke, wait_queues};
use crate::proto::{GetRequest, GetResponse, NodeVote, NodeVoteState, OverviewResponse};

/// Maximum number of a job's periods that its page shows. Each needs a lookup.
const MAX_PERIODS: usize = 10;

pub(super) async fn page(request: PageRequest) -> Response {
    let name = request.field("name");
    if request.wants_json {
        return json_page(&request, name).await.unwrap_or_else(|error| response::failure(&error));
    }

    // The search field also takes a prefix. A `Get` of it would be logged as a denied request.
    if let Some(rights) = request.api.visibility(request.credentials.clone())
        && !rights.allow(Permission::See, name)
        && rights.can_see_prefix(name)
    {
        return response::redirect(&address("./locks", &[("prefix", name)]));
    }

    let trimmed = text::without_margin(name);
    let controls = html! {
        @if trimmed != name && !trimmed.is_empty() {
            p.fair-text {
                "This name starts or ends with whitespace. Did you mean "
                (components::lock(trimmed)) "?"
            }
        }
    };
    let json = address("./lock.json", &[("name", name)]);
    let layout = PageLayout { name, json, controls, ..request.layout(&text::visible(name)) };
    request.respond(layout, render(&request, name).await)
}

async fn json_page(request: &PageRequest, name: &str) -> Lookup<Response> {
    let mut body = json::object("GetResponse", &request.lock(name).await?);
    body["name"] = name.into();
    let history = request.history(name).await;
    json::insert(&mut body, "history", history.map(|it| json::object("HistoryResponse", &it)));
    Ok(response::json(StatusCode::OK, &body))
}

async fn render(request: &PageRequest, name: &str) -> Lookup<Html> {
    let state = request.lock(name).await?;
    let mut lock = LockDescription::new(name, &state);

    // A semaphore's size is not stored, so the lookup covers every possible slot.
    let may_have_slots = lock.occupancy != Occupancy::Shared && name.len() <= MAX_NAME_BYTES;
    let all_slots = GetRequest { name: name.to_owned(), slots: MAX_SLOTS };
    let slots = may_have_slots.then(|| request.api.get(all_slots, request.context()));
    let slots = OptionFuture::from(slots).await;
    if let Some(Ok(slots)) = &slots
        && slots.holders.iter().any(|holder| holder.slot > 0)
    {
        lock = lock.with_slots(slots);
    }
    // `Get` sorts readers by expiry, so their buttons would change places with each renewal.
    if lock.occupancy == Occupancy::Shared {
        lock.leases.sort_by_key(|it| (Reverse(from_proto(it.holder.held_for)), &it.holder.lease));
    }

    let history = request.history(name).await;
    let typical_hold = history.as_ref().ok().and_then(events::typical_hold_time);
    let may_be_job = lock
        .leases
        .iter()
        .all(|lease| lease.hold_left.is_some() || lease.holder.reason.starts_with(RUN_REASON));
    let related = OptionFuture::from(may_be_job.then(|| related_locks(request, &lock))).await;
    let recent = request.activity(name).await;
    let marker = finished_period(name, &state);
    let is_reserved = lock.leases.is_empty() && !lock.reservations.is_empty();
    let is_marker = marker.is_some();
    let is_free = lock.occupancy == Occupancy::Free && lock.obstacle().is_none();
    let is_unknown = is_free && matches!(slots, Some(Err(_)));
    let may_be_done = is_free && !request.may_see_prefix(&format!("{name}@"));
    let (class, sign) = match marker {
        Some(_) => ("good-text", "done"),
        None if is_unknown => ("fair-text", "unknown"),
        None if may_be_done => ("soft", "not held"),
        None => sign(&lock),
    };

    Ok(html! {
        h1 { (untrusted_text(&text::name(name))) span class={ "sign " (class) } { (sign) } }
        @if let Some(marker) = marker {
            (marker)
            @for lease in &lock.leases { (revoke::offer(request, &lock, lease)) }
        } @else if !is_unknown {
            (summary(&lock))
            @for it in lock.leases.iter().chain(&lock.subtree) { (holder(request, &lock, it)) }
            (wait_queues::blocking_waiters(&lock))
        }
        @if may_be_done {
            p.soft {
                "If this is a scheduled job, its period may be done. You may not see its markers, "
                code { (untrusted_text(name)) "@*" } "."
            }
        }
        @if let Some(Err(failure)) = &slots {
            (failed_lookup("whether this name has semaphore slots that are taken", failure))
        }
        @if let Some(nested) = lock.nested_locks() {
            p {
                (nested) ". A subtree lock has to wait for them. "
                a href=(address("./locks", &[("prefix", &format!("{name}/"))])) { "List them" }
            }
        }
        @if let Some(time) = typical_hold {
            p.soft { "This lock is typically held for about " (format_duration(time)) "." }
        }
        (activity::refusals(name, &recent))
        (wait_queues::waiter_table(lock.queue, lock.waiters))
        @match related {
            Some(Ok(related)) => (related),
            Some(Err(failure)) => (failed_lookup("job periods and similar names", &failure)),
            None => {},
        }
        (events::render(&history))
        h2 { "State " @if lock.occupancy == Occupancy::Slots { "of slot 0 " } "on each node" }
        @if is_marker { p.soft { "The marker's key outlasts its period." } }
        (votes(&state.votes, is_reserved))
    })
}

/// Returns the CSS class and the word for the state of a lock.
fn sign(lock: &LockDescription<'_>) -> (&'static str, &'static str) {
    if let Some(word) = lock.obstacle() {
        return ("fair-text", word);
    }
    match lock.occupancy {
        Occupancy::Free => ("soft", "free"),
        Occupancy::Exclusive if lock.leases[0].holder.revoked => ("fair-text", "revoked"),
        Occupancy::Exclusive => ("good-text", "held"),
        Occupancy::Shared => ("good-text", "shared"),
        Occupancy::Slots => ("good-text", "semaphore"),
    }
}

fn summary(lock: &LockDescription<'_>) -> Html {
    let leases = lock.leases.len() as u64;
    html! {
        @if let Some(subtree) = &lock.subtree {
            p { "A subtree lock on " (components::lock(&subtree.name)) " blocks this name." }
        } @else if lock.has_hidden_subtree {
            p { (capitalized(HIDDEN_SUBTREE)) "." }
        }
        @match lock.occupancy {
            Occupancy::Free if lock.subtree.is_none() && !lock.has_hidden_subtree => p {
                "This lock is not held."
            },
            Occupancy::Shared => p {
                "Shared by " (count(leases, "reader")) "."
                @if lock.name.starts_with("//") {
                    " A subtree lock below this name counts as a reader."
                }
            },
            Occupancy::Slots => p {
                (count(leases + lock.reservations.len() as u64, "slot")) " taken. The number of "
                "slots is not stored, because each request states it."
            },
            Occupancy::Free | Occupancy::Exclusive => {},
        }
    }
}

/// Explains the marker of a job's period. Returns `None` for any other lock.
fn finished_period(name: &str, state: &GetResponse) -> Option<Html> {
    let (job, period) = split_marker_name(name)?;
    let marker = Marker::from_response(state).filter(|it| counts_as_released(&it.holder))?;
    Some(html! {
        p {
            "The period " (period) " of the job " (components::lock(job)) " is done: "
            (untrusted_text(&marker.summary())) "."
        }
        (next_period(&marker).unwrap_or_default())
        p { "This marker only records that result. It does not block the next period." }
    })
}

/// States when the period after that of `marker` begins. Returns `None` if it has begun, or if the
/// marker does not store that time.
fn next_period(marker: &Marker) -> Option<Html> {
    let left = marker.period_left()?;
    Some(html! { p { strong { "The next period begins in " (format_duration(left)) "." } } })
}

/// Renders one lease, with the way to end it.
fn holder(request: &PageRequest, lock: &LockDescription<'_>, lease: &Lease<'_>) -> Html {
    let is_blocker = lease.is_above(lock.name);
    html! {
        section.lease {
            p {
                @if is_blocker {
                    (components::lock(&lease.name)) " and its subtree: held by "
                } @else if lock.occupancy == Occupancy::Slots {
                    "Slot " (lease.holder.slot) ": held by "
                } @else {
                    "Held by "
                }
                (owner(&lease.holder.owner)) " for another " (lease.time_left())
                @if lease.hold_left.is_none() && !lease.holder.revoked { " unless renewed" }
            }
            ul.soft {
                @for line in lease.terms().iter().chain(&lease.metadata()) {
                    li { (capitalized(line)) }
                }
            }
            // The key of a subtree has another lease ID than its name, which a revocation needs.
            @if !is_blocker { (revoke::offer(request, lock, lease)) }
        }
    }
}

/// Renders the finished periods of the job `lock` and, if the lock is free, the other locks whose
/// names start with its name.
async fn related_locks(request: &PageRequest, lock: &LockDescription<'_>) -> Lookup<Html> {
    let name = lock.name;
    let mut overview = request.overview(name).await?;
    let periods = periods(request, name, &overview).await?;

    let is_cut = overview.locks > overview.first.len() as u64;
    let has_others = overview.unfinished || overview.locks > periods.len() as u64;
    let is_unused = lock.occupancy == Occupancy::Free && lock.reservations.is_empty();
    let lists_others = is_unused && has_others;
    let waits = OptionFuture::from(lists_others.then(|| request.waits(name))).await;

    Ok(html! {
        @if !periods.is_empty() {
            h2 { "Periods that are done" }
            (periods.iter().find_map(|(_, marker)| next_period(marker)).unwrap_or_default())
            table { tbody {
                @for (period, marker) in &periods {
                    tr {
                        td.when {
                            a href=(address("./lock", &[("name", &format!("{name}@{period}"))])) {
                                (period)
                            }
                        }
                        td { (untrusted_text(&marker.summary())) }
                    }
                }
            } }
            p.soft {
                (text_with_code("A marker blocks only its own period, so the next one is not \
                    blocked unless it is listed. `redlockd job` checks whether a run is overdue."))
            }
        }
        @if let Some(waits) = waits {
            h2 { "Locks with this prefix" }
            p.soft { (lock_count_summary(&overview)) }
            (wait_queues::add_total_waiters(&mut overview.first, &waits))
            @if !overview.first.is_empty() { (held_locks(&overview.first)) }
            @if is_cut { p { a href=(address("./locks", &[("prefix", name)])) { "List all" } } }
        }
    })
}

/// Returns the latest periods of `job` that have a marker, newest first. `overview` has the locks
/// whose names start with `job`.
///
/// The periods come from the markers' names, because the job's time zone is not stored.
async fn periods(
    request: &PageRequest,
    job: &str,
    overview: &OverviewResponse,
) -> Lookup<Vec<(String, Marker)>> {
    // Other names can fill the overview, which lists only the first locks.
    let prefix = format!("{job}@");
    let is_cut = overview.locks > overview.first.len() as u64;
    let narrower = (is_cut && request.may_see_prefix(&prefix)).then(|| request.overview(&prefix));
    let narrower = OptionFuture::from(narrower).await.transpose()?;

    let mut lookups = Vec::new();
    for lock in narrower.as_ref().unwrap_or(overview).first.iter().rev() {
        if let Some((_, period)) = split_marker_name(&lock.name).filter(|(of, _)| *of == job)
            && lookups.len() < MAX_PERIODS
        {
            lookups.push(async move {
                let marker = Marker::from_response(&request.lock(&lock.name).await?);
                Lookup::Ok(marker.map(|marker| (period.to_owned(), marker)))
            });
        }
    }
    Ok(try_join_all(lookups).await?.into_iter().flatten().collect())
}

fn votes(votes: &[NodeVote], is_reserved: bool) -> Html {
    html! {
        table {
            thead { tr { th { "Node" } th { "State" } th.number { "Time left" } } }
            tbody { @for vote in votes {
                tr {
                    td { (vote.node) }
                    td {
                        @match vote.state() {
                            NodeVoteState::Holder if is_reserved => "reserved",
                            NodeVoteState::Holder => "held",
                            NodeVoteState::Free => "free",
                            NodeVoteState::Other => {
                                "stores a different value for this lock, owned by "
                                (owner(&vote.owner))
                            },
                            NodeVoteState::Unknown | NodeVoteState::Unspecified => {
                                span.bad-text { "unknown" }
                            },
                        }
                        small { (vote.detail) }
                    }
                    td.number { (format_proto_duration(vote.time_left)) }
                }
            } }
        }
    }
}
