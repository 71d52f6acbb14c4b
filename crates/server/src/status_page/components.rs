//! HTML components shared by the status pages: links, notices and the table of held locks.

use maud::{Html, html};
use redlock_types::owner::{is_drop_in, owner_without_pid};
use redlock_types::text;
use redlockd_api::api::error::ApiError;
use redlockd_format::counts::count;
use redlockd_format::duration::format_proto_duration;
use redlockd_format::health::HealthLevel;
use redlockd_format::holder::{listed_hold, other_holders, reason_text};
use redlockd_format::job::{RunResult, split_marker_name};
use url::form_urlencoded::Serializer;

use crate::proto::HeldLock;

/// Maximum number of rows in a table of the overview.
pub(super) const MAX_TABLE_ROWS: usize = 10;

/// Builds a page URL with percent-encoded query parameters. Omits the empty ones.
///
/// All URLs are relative, so that a reverse proxy can serve the pages under a path prefix.
pub(super) fn address(page: &str, fields: &[(&str, &str)]) -> String {
    let fields = fields.iter().filter(|(_, value)| !value.is_empty());
    format!("{page}?{}", Serializer::new(String::new()).extend_pairs(fields).finish())
}

/// Renders client-supplied text, with invisible characters made visible.
///
/// A `bdi` element keeps the text from changing the direction of the surrounding text.
pub(super) fn untrusted_text(text: &str) -> Html {
    html! { bdi { (text::visible(text)) } }
}

/// Renders text whose parts between backticks become `code` elements.
pub(super) fn text_with_code(text: &str) -> Html {
    html! {
        @for (number, part) in text.split('`').enumerate() {
            @if number % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// Renders a lock name as a link to the lock's page.
pub(super) fn lock(name: &str) -> Html {
    html! { a href=(address("./lock", &[("name", name)])) { (untrusted_text(&text::name(name))) } }
}

/// Renders an owner label as a link to the list of that owner's locks.
pub(super) fn owner(label: &str) -> Html {
    // A drop-in has another label for each of its locks.
    let filter = if is_drop_in(label) { owner_without_pid(label) } else { label };
    html! {
        @if label.is_empty() {
            span.soft { "no label" }
        } @else {
            a href=(address("./locks", &[("owner", filter)])) { (untrusted_text(label)) }
        }
    }
}

/// Renders `: REASON`, or nothing for an empty reason.
pub(super) fn reason(reason: &str) -> Html {
    html! { @if !reason.is_empty() { ": " bdi { (reason_text(reason)) } } }
}

/// Returns `text` with a capital first letter.
pub(super) fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

/// Renders a page's headline in a box whose colour shows `level`.
pub(super) fn verdict(level: HealthLevel, content: Html) -> Html {
    let class = match level {
        HealthLevel::Good => "verdict good",
        HealthLevel::Fair => "verdict fair",
        HealthLevel::Bad => "verdict bad",
    };
    html! { section class=(class) { (content) } }
}

/// Renders an error, with a list item for each node's diagnostic.
pub(super) fn error(failure: &ApiError) -> Html {
    let text = failure.text();
    let mut lines = text.lines();
    let headline = capitalized(lines.next().unwrap_or_default().trim_end_matches('.'));
    let content = html! {
        h1 { (headline) "." }
        ul { @for line in lines { li { (line.trim()) } } }
    };
    verdict(HealthLevel::Bad, content)
}

/// Renders the notice that replaces the data of a failed lookup. `subject` names that data.
pub(super) fn failed_lookup(subject: &str, failure: &ApiError) -> Html {
    html! { p.bad-text { "Cannot look up " (subject) ": " (failure.message) } }
}

/// Renders a table of held locks with their holders, ages and remaining times.
pub(super) fn held_locks<'a>(locks: impl IntoIterator<Item = &'a HeldLock>) -> Html {
    html! {
        table {
            thead { tr { th { "Lock" } th.number { "Held for" } th.number { "Time left" } } }
            tbody { @for held in locks { (held_lock_row(held)) } }
        }
    }
}

fn held_lock_row(held: &HeldLock) -> Html {
    // A marker outlasts the next period, so its expiry would suggest that it blocks that period.
    let is_marker =
        split_marker_name(&held.name).is_some() && RunResult::parse(&held.reason).is_some();
    let hold = listed_hold(held).filter(|_| !is_marker);
    let left = format_proto_duration(held.hold_ends_in.or(held.time_left));

    html! {
        tr {
            td {
                (lock(&held.name))
                small {
                    (owner(&held.owner))
                    @if held.waiting { " (waiting)" }
                    (other_holders(held.holders as usize))
                    @if let Some(hold) = hold { ", " (hold) }
                    (reason(&held.reason))
                }
                // On the holder's line, these would seem to own its reason.
                @if held.revoked { small { "revoked" } }
                @if held.waiters > 0 { small { (count(held.waiters.into(), "client")) " waiting" } }
            }
            td.number {
                @if held.waiting { "reserved" } @else { (format_proto_duration(held.held_for)) }
            }
            td.number { @if is_marker { "period done" } @else { (left) } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_follows_its_holder() {
        let (owner, reason) = ("ann".to_owned(), "import".to_owned());
        let lock = HeldLock { owner, reason, waiters: 2, revoked: true, ..HeldLock::default() };

        let page = held_locks([&lock]).into_string();
        assert!(page.contains("ann</bdi></a>: <bdi>import</bdi></small>"), "{page}");
        assert!(page.contains("<small>2 clients waiting</small>"), "{page}");
    }

    #[test]
    fn lock_names_are_url_encoded() {
        let name = "a/b?c=%d&e#f +ü<\"'";
        let address = address("./lock", &[("name", name)]);
        assert!(address.is_ascii() && !address.contains(['#', ' ', '<', '"', '\'']), "{address}");
        let (_, query) = address.split_once('?').unwrap();
        let fields: Vec<_> = url::form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        assert_eq!(fields, [("name".to_owned(), name.to_owned())]);
    }
}
