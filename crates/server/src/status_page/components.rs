//! HTML components shared by the status pages: lock and owner links, and tables.

use std::fmt::Display;

use redlock_types::text;
use redlockd_engine::inspection::lock_summary::owner_without_pid;
use redlockd_format::counts::count;
use redlockd_format::duration::format_proto_duration;
use redlockd_format::holder::{listed_hold, other_holders};
use url::form_urlencoded::Serializer;

use crate::html_builder::HtmlBuilder;
use crate::proto::HeldLock;

/// Builds a page URL with percent-encoded query parameters.
///
/// All URLs are relative, so that a reverse proxy can serve the pages under a path prefix.
pub(super) fn address(page: &str, fields: &[(&str, &str)]) -> String {
    format!("{page}?{}", Serializer::new(String::new()).extend_pairs(fields).finish())
}

/// Appends client-supplied text to the page, with invisible characters made visible.
///
/// A `bdi` element keeps the text from changing the direction of the surrounding text.
pub(super) fn untrusted_text(page: &mut HtmlBuilder, text: &str) {
    page.leaf("bdi", &[], text::visible(text));
}

/// Appends a lock name as a link to the lock's page.
pub(super) fn lock(page: &mut HtmlBuilder, name: &str) {
    page.tag("a", &[("href", &address("./lock", &[("name", name)]))], |link| {
        untrusted_text(link, &text::name(name))
    });
}

/// Appends the name of a lock's owner as a link to the list of that owner's locks.
///
/// The link omits the process ID from the owner label.
pub(super) fn owner(page: &mut HtmlBuilder, label: &str) {
    if label.is_empty() {
        page.leaf("span", &[("class", &"soft")], "no label");
        return;
    }

    let url = address("./locks", &[("owner", owner_without_pid(label))]);
    page.tag("a", &[("href", &url)], |link| untrusted_text(link, label));
}

/// Appends a right-aligned table cell.
pub(super) fn number_cell(row: &mut HtmlBuilder, text: impl Display) {
    row.leaf("td", &[("class", &"number")], text);
}

/// Appends a table header. A label that starts with `#` marks a right-aligned numeric column.
pub(super) fn table_header(table: &mut HtmlBuilder, labels: &[&str]) {
    table.tag("thead", &[], |head| {
        head.tag("tr", &[], |row| {
            for head in labels {
                match head.strip_prefix('#') {
                    Some(head) => row.leaf("th", &[("class", &"number")], head),
                    None => row.leaf("th", &[], head),
                }
            }
        });
    });
}

/// Appends a table body with one row per item, whose cells `write_row` appends.
pub(super) fn table_body<T>(
    table: &mut HtmlBuilder,
    items: impl IntoIterator<Item = T>,
    write_row: impl Fn(&mut HtmlBuilder, T),
) {
    table.tag("tbody", &[], |body| {
        for item in items {
            body.tag("tr", &[], |row| write_row(row, item));
        }
    });
}

/// Appends a table of held locks with their holders, ages and remaining times.
pub(super) fn held(page: &mut HtmlBuilder, locks: &[HeldLock]) {
    page.tag("table", &[], |table| {
        table_header(table, &["Lock", "#Held for", "#Time left"]);
        table_body(table, locks, held_lock_row);
    });
}

fn held_lock_row(row: &mut HtmlBuilder, held: &HeldLock) {
    row.tag("td", &[], |cell| {
        lock(cell, &held.name);
        cell.tag("small", &[], |small| {
            owner(small, &held.owner);
            small.text(other_holders(held.holders as usize));
            if let Some(hold) = listed_hold(held) {
                small.text(format!(", {hold}"));
            }
            if !held.reason.is_empty() {
                small.text(": ");
                untrusted_text(small, &held.reason);
            }
        });

        // On the holder's line, these would seem to own its reason.
        if held.revoked {
            cell.leaf("small", &[], "revoked");
        }
        if held.waiters > 0 {
            cell.leaf("small", &[], format!("{} waiting", count(held.waiters.into(), "client")));
        }
    });

    // This cell is empty for a very recent lease, whose age is not recorded yet.
    number_cell(row, format_proto_duration(held.held_for));
    number_cell(row, format_proto_duration(held.hold_ends_in.or(held.time_left)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_follows_its_holder() {
        let (owner, reason) = ("ann".to_owned(), "import".to_owned());
        let lock = HeldLock { owner, reason, waiters: 2, revoked: true, ..HeldLock::default() };
        let mut page = HtmlBuilder::default();
        held(&mut page, &[lock]);

        let page = page.finish();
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
