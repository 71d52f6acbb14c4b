//! Renders the most contended locks and the busiest callers at this proxy.

use maud::{Html, html};
use redlockd_format::counts::{count, number};
use redlockd_format::holder::owner_label;

use super::components::{MAX_TABLE_ROWS, failed_lookup, lock, untrusted_text};
use super::request::Lookup;
use crate::proto::{ContendedLock, RecentActivity};

/// Renders both rankings. `is_restricted` means that the visitor may not see every lock.
pub(super) fn render(activity: &RecentActivity, is_restricted: bool) -> Html {
    html! {
        section {
            h2 #contended { "Most refused locks" }
            p.soft {
                @if activity.contended.is_empty() {
                    "No lock " @if is_restricted { "visible to you " } "was refused at"
                } @else {
                    "At"
                }
                " this proxy in the last minute."
            }
            @if !activity.contended.is_empty() {
                table {
                    thead { tr {
                        th { "Lock" } th.number { "Refused" } th { "Most refused caller" }
                    } }
                    tbody { @for row in activity.contended.iter().take(MAX_TABLE_ROWS) {
                        tr {
                            td { (lock(&row.name)) }
                            td.number { (number(row.refusals)) }
                            td { @if row.most_refused_count > 0 { (most_refused(row)) } }
                        }
                    } }
                }
            }
        }
        @if !activity.callers.is_empty() {
            section {
                h2 #callers { "Busiest callers" }
                p.soft {
                    "At this proxy in the last minute."
                    @if activity.own_identity_only {
                        " Other callers are shown only with the " code { "operate" } " permission."
                    }
                }
                table {
                    thead { tr {
                        th { "Caller" } th.number { "Requests" } th.number { "Over a limit" }
                    } }
                    tbody { @for row in activity.callers.iter().take(MAX_TABLE_ROWS) {
                        tr {
                            td { (untrusted_text(&row.caller)) }
                            td.number { (number(row.requests)) }
                            td.number { (number(row.rejections)) }
                        }
                    } }
                }
            }
        }
    }
}

/// Renders the recent refusals of the lock `name`, or nothing if `activity` does not rank it.
pub(super) fn refusals(name: &str, activity: &Lookup<RecentActivity>) -> Html {
    let row = match activity {
        Ok(activity) => activity.contended.iter().find(|row| row.name == name),
        Err(failure) => return failed_lookup("the recent refusals", failure),
    };
    html! {
        @if let Some(row) = row {
            p {
                "This proxy has refused " (count(row.refusals, "request")) " for this lock in the "
                "last minute."
                @if row.most_refused_count > 0 {
                    " The most refused caller is " (most_refused(row)) ", with "
                    (number(row.most_refused_count)) "."
                }
            }
        }
    }
}

fn most_refused(row: &ContendedLock) -> Html {
    untrusted_text(owner_label(&row.most_refused))
}
