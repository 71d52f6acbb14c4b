//! Renders wait queues, unusually long waits and deadlocks on the status page.

use std::time::Duration;

use redlockd_format::counts::count;
use redlockd_format::duration::{format_duration, format_proto_duration, from_proto};
use redlockd_format::holder::{contested_subtree, held_for};

use super::components::{lock, number_cell, owner, table_body, table_header, untrusted_text};
use crate::html_builder::HtmlBuilder;
use crate::proto::{Deadlock, Holder, ListWaitsResponse, OverviewResponse, Waiter, WaitingLine};

/// Maximum number of rows per table.
const MAX_TABLE_ROWS: usize = 10;

/// Waiting time after which the status page always reports a lock's wait queue as slow.
const ALWAYS_REPORTED_WAIT: Duration = Duration::from_secs(60);

/// Waiting time below which the status page never reports a lock's wait queue as slow.
///
/// A wait between this value and `ALWAYS_REPORTED_WAIT` is reported only if the lock has been held
/// for `SLOW_HOLD_FACTOR` times as long as usual.
const MIN_REPORTED_WAIT: Duration = Duration::from_secs(10);
const SLOW_HOLD_FACTOR: u32 = 5;

/// A wait queue whose first waiter has waited for a long time, with details of the contended lock.
pub(super) struct SlowQueue<'a> {
    /// The wait queue.
    pub queue: &'a WaitingLine,
    /// The lock's current holder, or `None` if the lock is free or the lookup failed.
    pub holder: Option<Holder>,
    /// The lock's median hold time, or `None` if too few releases are recorded.
    pub typical_hold: Option<Duration>,
}

impl SlowQueue<'_> {
    /// Returns whether the status page should report this wait queue as slow.
    ///
    /// That is the case if the first waiter has waited for a minute, or the lock has been held much
    /// longer than usual.
    pub(super) fn needs_attention(&self) -> bool {
        let held_for =
            self.holder.as_ref().and_then(|holder| from_proto(holder.held_for)).unwrap_or_default();
        waited(self.queue) >= ALWAYS_REPORTED_WAIT
            || self.typical_hold.is_some_and(|typical| held_for >= SLOW_HOLD_FACTOR * typical)
    }
}

/// Returns how long the first waiter in the queue has waited.
fn waited(queue: &WaitingLine) -> Duration {
    queue.first.first().and_then(|first| from_proto(first.waited)).unwrap_or_default()
}

/// Returns the queues whose first waiter has waited for at least `MIN_REPORTED_WAIT`, longest wait
/// first.
pub(super) fn long(waits: &ListWaitsResponse) -> Vec<&WaitingLine> {
    let mut long: Vec<&WaitingLine> =
        waits.lines.iter().filter(|queue| waited(queue) >= MIN_REPORTED_WAIT).collect();
    long.sort_by_key(|queue| std::cmp::Reverse(waited(queue)));
    long
}

/// Replaces this proxy's waiter counts in `overview` with the cluster-wide totals in `waits`.
///
/// This keeps the counts consistent with the page's wait queue tables.
pub(super) fn with_total_waiters(
    mut overview: OverviewResponse,
    waits: &ListWaitsResponse,
) -> OverviewResponse {
    for lock in overview.first.iter_mut().chain(&mut overview.longest_held) {
        if let Some(queue) = waits.lines.iter().find(|queue| queue.name == lock.name) {
            lock.waiters = queue.waiters;
        }
    }
    overview
}

/// Renders a deadlock as a list of what each client holds and waits for.
pub(super) fn render_deadlock(page: &mut HtmlBuilder, deadlock: &Deadlock) {
    page.leaf(
        "p",
        &[],
        "Deadlock: these clients are waiting for each other. None can continue until one of their \
         locks is released or revoked:",
    );

    page.tag("ul", &[], |list| {
        for member in &deadlock.members {
            list.tag("li", &[], |item| {
                let waiter = member.waiter.clone().unwrap_or_default();
                owner(item, &waiter.owner);
                if let Some(path) = contested_subtree(member) {
                    item.text(" holds part of the subtree ");
                    lock(item, path);
                    item.text(" and waits for another part");
                } else {
                    item.text(" holds ");
                    lock(item, &member.holds);
                    item.text(" and waits for ");
                    lock(item, &member.wants);
                }
                item.text(format!(" ({} so far).", format_proto_duration(waiter.waited)));
            });
        }
    });
}

/// Renders the table of slow queues, each with the lock's holder if known.
pub(super) fn slow_queues(page: &mut HtmlBuilder, queues: &[SlowQueue<'_>]) {
    if queues.is_empty() {
        return;
    }

    page.leaf("h2", &[], "Long waits");
    page.tag("table", &[], |table| {
        table_header(table, &["Lock", "#Longest wait"]);
        table_body(table, queues, slow_queue_row);
    });
}

fn slow_queue_row(
    row: &mut HtmlBuilder,
    SlowQueue { queue, holder, typical_hold }: &SlowQueue<'_>,
) {
    row.tag("td", &[], |cell| {
        lock(cell, &queue.name);
        cell.tag("small", &[], |small| {
            small.text(format!("{} waiting. ", count(queue.waiters.into(), "client")));

            let Some(holder) = holder else { return };
            small.text("Held by ");
            owner(small, &holder.owner);
            small.text(held_for(holder));
            if let Some(time) = *typical_hold {
                small.text(format!(", typically for {}", format_duration(time)));
            }
            if holder.renewed_ago.is_some() {
                small.text(format!(
                    ", last renewed {} ago",
                    format_proto_duration(holder.renewed_ago)
                ));
            }
            if !holder.reason.is_empty() {
                small.text(": ");
                untrusted_text(small, &holder.reason);
            }
        });
    });
    number_cell(row, format_proto_duration(queue.first.first().and_then(|first| first.waited)));
}

/// Renders the table of the longest wait queues.
pub(super) fn queue_table(section: &mut HtmlBuilder, waits: &ListWaitsResponse) {
    section.leaf("h2", &[("id", &"waits")], "Longest wait queues");
    if waits.lines.is_empty() {
        return section.leaf("p", &[("class", &"soft")], "No clients are waiting.");
    }

    section.leaf(
        "p",
        &[("class", &"soft")],
        format!("{} waiting in total.", count(waits.waiters.into(), "client")),
    );
    section.tag("table", &[], |table| {
        table_header(table, &["Lock", "#Waiters", "#Longest wait"]);
        table_body(table, waits.lines.iter().take(MAX_TABLE_ROWS), |row, queue| {
            let longest_wait = queue.first.first().and_then(|first| first.waited);
            row.tag("td", &[], |cell| lock(cell, &queue.name));
            number_cell(row, queue.waiters);
            number_cell(row, format_proto_duration(longest_wait));
        });
    });
}

/// Renders the waiters of one lock in queue order. `waiters` is the total number of waiters across
/// all proxies.
pub(super) fn waiter_table(page: &mut HtmlBuilder, queue: &[Waiter], waiters: u32) {
    if queue.is_empty() {
        return;
    }

    page.leaf("h2", &[], "Wait queue");
    page.tag("table", &[], |table| {
        table_header(table, &["Waiter", "#Waited", "#Times out in"]);
        table_body(table, queue, waiter_row);
    });

    let more = waiters.saturating_sub(queue.len() as u32);
    if more > 0 {
        page.leaf("p", &[("class", &"soft")], format!("And {more} more."));
    }
}

fn waiter_row(row: &mut HtmlBuilder, waiter: &Waiter) {
    row.tag("td", &[], |cell| {
        owner(cell, &waiter.owner);
        cell.leaf("small", &[], &waiter.proxy);
    });
    number_cell(row, format_proto_duration(waiter.waited));

    let is_unlimited =
        crate::proto::duration(waiter.waits_still) > crate::proto::UNLIMITED_WAIT / 2;
    if is_unlimited {
        number_cell(row, "no limit");
    } else {
        number_cell(row, format_proto_duration(waiter.waits_still));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{DeadlockMember, proto_duration};

    fn waiter(seconds: u64) -> Waiter {
        let owner = "<b>me</b>".to_owned();
        Waiter {
            owner,
            waited: Some(proto_duration(Duration::from_secs(seconds))),
            ..Waiter::default()
        }
    }

    fn waits() -> ListWaitsResponse {
        let queue = |name: &str, seconds| WaitingLine {
            name: name.to_owned(),
            waiters: 40,
            first: vec![waiter(seconds)],
        };
        let member = DeadlockMember {
            waiter: Some(waiter(3)),
            holds: "<i>a</i>".to_owned(),
            wants: "<i>b</i>".to_owned(),
        };
        ListWaitsResponse {
            lines: vec![
                queue("<i>short</i>", 9),
                queue("<i>long</i>", 11),
                queue("<i>longer</i>", 600),
            ],
            deadlocks: vec![Deadlock { members: vec![member.clone(), member] }],
            waiters: 120,
            restricted: false,
        }
    }

    #[test]
    fn slow_queues_are_rendered_with_their_holders() {
        let waits = waits();
        let long = long(&waits);
        assert_eq!(
            long.iter().map(|queue| queue.name.as_str()).collect::<Vec<_>>(),
            ["<i>longer</i>", "<i>long</i>"]
        );
        let holder = Holder {
            owner: "<b>it</b>".to_owned(),
            reason: "<b>why</b>".to_owned(),
            ..Holder::default()
        };
        let mut page = HtmlBuilder::default();
        let typical = Some(Duration::from_millis(2_500));
        slow_queues(
            &mut page,
            &[
                SlowQueue { queue: long[0], holder: Some(holder), typical_hold: typical },
                SlowQueue { queue: long[1], holder: None, typical_hold: None },
            ],
        );
        queue_table(&mut page, &waits);
        waits.deadlocks.iter().for_each(|deadlock| render_deadlock(&mut page, deadlock));
        waiter_table(&mut page, &[waiter(5)], 3);
        let page = page.finish();
        for text in [
            "Held by",
            ", typically for 2.5s",
            "&lt;b&gt;why",
            "10m",
            "40 clients waiting",
            "120 clients waiting in total",
            " and waits for ",
            "And 2 more.",
        ] {
            assert!(page.contains(text), "{text}: {page}");
        }
        assert!(!page.contains("<i>") && !page.contains("<b>"), "{page}");
    }

    #[test]
    fn queue_needs_attention_after_a_minute_or_an_unusually_long_hold() {
        let waits = waits();
        let is_trouble = |queue: usize, held: u64, typical: Option<u64>| {
            let holder = Holder {
                held_for: Some(proto_duration(Duration::from_secs(held))),
                ..Holder::default()
            };
            SlowQueue {
                queue: long(&waits)[queue],
                holder: Some(holder),
                typical_hold: typical.map(Duration::from_secs),
            }
            .needs_attention()
        };
        assert!(is_trouble(0, 1, None) && is_trouble(0, 20, Some(20)));
        assert!(
            is_trouble(1, 20, Some(4)) && !is_trouble(1, 20, Some(5)) && !is_trouble(1, 20, None)
        );
    }
}
