//! Renders the most contended locks and the busiest callers at this proxy.

use maud::{Html, html};
use redlockd_format::counts::number;

use super::components::{MAX_TABLE_ROWS, lock, untrusted_text};
use crate::proto::RecentActivity;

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
                    thead { tr { th { "Lock" } th.number { "Refused" } } }
                    tbody { @for row in activity.contended.iter().take(MAX_TABLE_ROWS) {
                        tr { td { (lock(&row.name)) } td.number { (number(row.refusals)) } }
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
                        th { "Caller" } th.number { "Requests" } th.number { "Rejected" }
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
