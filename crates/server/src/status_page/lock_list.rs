//! Renders the list of held locks, with a form that filters it by name prefix, owner and host.

use redlockd_format::counts::lock_count_summary;

use super::components::{address, held, untrusted_text};
use super::dashboard::text_with_code;
use crate::html_builder::HtmlBuilder;
use crate::proto::{OverviewRequest, OverviewResponse};

/// Renders the locks that match `filter`.
pub(super) fn render(
    page: &mut HtmlBuilder,
    filter: &OverviewRequest,
    overview: &OverviewResponse,
) {
    page.tag("h1", &[], |head| heading(head, filter));
    filter_form(page, filter);
    page.leaf("p", &[("class", &"soft")], lock_count_summary(overview));
    if overview.first.is_empty() {
        return;
    }

    held(page, &overview.first);
    if overview.locks > overview.first.len() as u64 {
        let text = format!("Showing the first {} locks. ", overview.first.len());
        page.tag("p", &[], |line| {
            line.text(text);
            text_with_code(line, "Run `redlockd list` to see all held locks.");
        });
    }
}

fn heading(head: &mut HtmlBuilder, OverviewRequest { prefix, owner, host, .. }: &OverviewRequest) {
    let is_by_owner = prefix.is_empty() && !owner.is_empty();
    if !is_by_owner {
        head.text("Locks");
    }

    let held_by = if is_by_owner { "Held by " } else { " held by " };
    for (words, value) in [(" with prefix ", prefix), (held_by, owner), (" on host ", host)] {
        if !value.is_empty() {
            head.text(words);
            untrusted_text(head, value);
        }
    }
}

fn filter_form(
    page: &mut HtmlBuilder,
    OverviewRequest { prefix, owner, host, .. }: &OverviewRequest,
) {
    page.tag("form", &[("action", &"./locks"), ("class", &"filters")], |form| {
        for (text, name, value) in
            [("Name prefix", "prefix", prefix), ("Owner", "owner", owner), ("Host", "host", host)]
        {
            form.tag("label", &[], |label| {
                label.text(text);
                label.void(
                    "input",
                    &[
                        ("name", &name),
                        ("value", value),
                        ("autocapitalize", &"none"),
                        ("spellcheck", &"false"),
                    ],
                );
            });
        }
        form.leaf("button", &[], "Filter");
    });
}

/// Returns the URL of the JSON version of a lock list.
pub(super) fn json_url(OverviewRequest { prefix, owner, host, .. }: &OverviewRequest) -> String {
    address("./locks.json", &[("prefix", prefix), ("owner", owner), ("host", host)])
}
