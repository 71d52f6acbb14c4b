//! Renders the detail page of one lock (holder, waiters, history and node states) and the revoke
//! form.

use std::time::Duration;

use redlock_types::owner::is_drop_in;
use redlock_types::text;
use redlockd_format::counts::lock_count_summary;
use redlockd_format::duration::{format_duration, format_proto_duration, from_proto};
use redlockd_format::holder::{
    DROP_IN_NOTICE, REVOKED_NOTICE, counts_as_released, end_time, held_for, lease_state,
    other_holders,
};

use super::components::{
    address, held, number_cell, owner, table_body, table_header, untrusted_text,
};
use super::dashboard::text_with_code;
use super::{events, wait_queues};
use crate::html_builder::HtmlBuilder;
use crate::proto::get_response::State;
use crate::proto::{
    GetResponse, HistoryResponse, Holder, NodeVote, NodeVoteState, OverviewResponse,
};

/// How the status page lets the current user revoke a lock: with a form, with a CLI command, or not
/// at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RevokeMethod {
    /// The page shows a revoke form, because the user is authenticated and has the `force`
    /// permission.
    Form,
    /// The page shows a `redlockd revoke` command to copy, because the proxy does not authenticate
    /// users.
    Command,
    /// The page offers nothing, because the user is not allowed to revoke this lock from the page.
    None,
}

/// Renders the detail page of a lock. `prefix_matches` holds the locks whose names start with
/// `name`.
pub(super) fn render(
    page: &mut HtmlBuilder,
    name: &str,
    lock: &GetResponse,
    history: &HistoryResponse,
    revoke_method: RevokeMethod,
    prefix_matches: Option<&OverviewResponse>,
) {
    page.tag("h1", &[], |head| {
        untrusted_text(head, &text::name(name));
        let (class, word) = match &lock.state {
            Some(State::Held(holder)) if holder.revoked => ("sign fair-text", "revoked"),
            Some(State::Held(_)) => ("sign good-text", "held"),
            _ => ("sign soft", "free"),
        };
        head.leaf("span", &[("class", &class)], word);
    });

    match &lock.state {
        Some(State::Held(holder)) => {
            holder_summary(page, holder, lock);
            lease_details(page, holder, events::typical_hold_time(history));
            if lock.holders.len() > 1 {
                shared_holder_table(page, &lock.holders);
            }
            revoke_section(page, name, holder, lock, revoke_method);
        }
        _ => page.leaf("p", &[], "This lock is not held."),
    }
    wait_queues::waiter_table(page, &lock.line, lock.total_waiters);

    if let Some(prefix_matches) = prefix_matches
        && !prefix_matches.first.is_empty()
    {
        page.leaf("h2", &[], "Locks with this prefix");
        page.leaf("p", &[("class", &"soft")], lock_count_summary(prefix_matches));
        held(page, &prefix_matches.first);
    }

    events::render(page, history);
    votes(page, &lock.votes);
}

fn holder_summary(page: &mut HtmlBuilder, holder: &Holder, lock: &GetResponse) {
    page.tag("p", &[], |line| {
        line.text("Held by ");
        owner(line, &holder.owner);
        line.text(other_holders(lock.holders.len()));
        line.text(held_for(holder));
        line.text(describe_expiry(holder));
    });

    if holder.revoked {
        page.tag("p", &[], |line| {
            line.leaf("strong", &[("class", &"fair-text")], "Revoked: ");
            line.text(format!("{REVOKED_NOTICE}."));
        });
    }
}

fn describe_expiry(holder: &Holder) -> String {
    if let Some(left) = from_proto(holder.hold_ends_in.or(holder.hold_left)) {
        return format!(
            ". A hold keeps the lock unavailable for another {}, until {}.",
            format_duration(left),
            end_time(left)
        );
    }

    let unless = if holder.revoked { "" } else { " unless renewed" };
    format!(". The lease expires in {}{unless}.", format_proto_duration(holder.time_left))
}

/// Formats the time of a lease's last renewal. Returns an empty string if none is recorded.
fn last_renewed(holder: &Holder) -> String {
    holder
        .renewed_ago
        .map(|ago| format!("{} ago", format_proto_duration(Some(ago))))
        .unwrap_or_default()
}

fn lease_details(page: &mut HtmlBuilder, holder: &Holder, typical_hold: Option<Duration>) {
    page.tag("dl", &[], |list| {
        definition(list, "Reason", &holder.reason);
        definition(list, "Identity", &holder.identity);

        if holder.hold_left.is_some() {
            definition(list, "Lease", lease_state(holder));
        }
        definition(list, "Last renewed", &last_renewed(holder));
        if let Some(time) = typical_hold {
            definition(list, "Typical hold time", &format!("about {}", format_duration(time)));
        }

        definition(list, "Client address", &holder.peer);
        definition(list, "Proxy", &holder.proxy);
        if let Some(token) = holder.fencing_token {
            definition(list, "Fencing token", &token.to_string());
        }
        definition(list, "Lease ID", &holder.lease);
    });
}

/// Appends an entry to a description list, unless `value` is empty.
fn definition(list: &mut HtmlBuilder, term: &str, value: &str) {
    if !value.is_empty() {
        list.leaf("dt", &[], term);
        list.leaf("dd", &[], text::visible(value));
    }
}

fn shared_holder_table(page: &mut HtmlBuilder, holders: &[Holder]) {
    page.tag("table", &[], |table| {
        table_header(table, &["Shared by", "#Last renewed", "#Time left"]);
        table_body(table, holders, |row, holder| {
            row.tag("td", &[], |cell| owner(cell, &holder.owner));
            number_cell(row, last_renewed(holder));
            number_cell(row, format_proto_duration(holder.time_left));
        });
    });
}

/// Renders a paragraph that explains how a revocation affects the holder and the waiters.
pub(super) fn revoke_consequences(page: &mut HtmlBuilder, holder: &Holder, lock: &GetResponse) {
    if is_drop_in(&holder.owner) {
        page.tag("p", &[], |line| text_with_code(line, DROP_IN_NOTICE));
    }
    if counts_as_released(holder) {
        return page.leaf("p", &[], "Ending the hold frees the lock immediately.");
    }
    if holder.hold_left.is_some() {
        let text = "Revoking with --now frees the lock at once, even if the holder is still working. \
            Without --now, the lock is freed after the holder stops and releases it.";
        return page.leaf("p", &[], text);
    }

    page.tag("p", &[], |line| {
        owner(line, &holder.owner);
        let left = format_proto_duration(holder.time_left);
        line.text(format!(
            " may keep working for up to {left}. The revoked lease cannot be renewed. The lock \
             stays held until that lease ends, so there are never two holders. "
        ));
        line.text(match lock.total_waiters {
            0 => "No clients are waiting for the lock.".to_owned(),
            1 => "The waiting client can then acquire the lock.".to_owned(),
            waiters => format!("The first of {waiters} waiting clients can then acquire the lock."),
        });
    });
}

/// Renders the `redlockd revoke` command for this lease, quoted for a shell.
pub(super) fn revoke_command(page: &mut HtmlBuilder, name: &str, holder: &Holder) {
    let now = if holder.hold_left.is_some() { " --now" } else { "" };
    let command = if counts_as_released(holder) {
        "unhold".to_owned()
    } else {
        format!("revoke{now} --lease {}", holder.lease)
    };
    let text =
        format!("redlockd {command} --reason 'why' -- {}", redlock_types::text::shell_quote(name));
    page.leaf("code", &[("class", &"copy")], text);
}

fn revoke_section(
    page: &mut HtmlBuilder,
    name: &str,
    holder: &Holder,
    lock: &GetResponse,
    revoke_method: RevokeMethod,
) {
    if holder.revoked || revoke_method == RevokeMethod::None {
        return;
    }

    page.leaf("h2", &[], "Revoke this lock");
    revoke_consequences(page, holder, lock);
    match revoke_method {
        // The form only stops renewals, which does not end a hold.
        RevokeMethod::Form if holder.hold_left.is_none() => {
            page.tag("form", &[("action", &"./revoke")], |form| {
                form.void("input", &[("type", &"hidden"), ("name", &"name"), ("value", &name)]);
                form.leaf("button", &[], "Revoke…");
            })
        }
        _ => revoke_command(page, name, holder),
    }
}

/// Renders the confirmation page with the revoke form.
pub(super) fn revoke(page: &mut HtmlBuilder, name: &str, lock: &GetResponse, csrf_token: &str) {
    page.tag("h1", &[], |head| {
        head.text("Revoke ");
        untrusted_text(head, &text::name(name));
    });

    let Some(State::Held(holder)) = &lock.state else {
        return page.leaf("p", &[], "This lock is no longer held.");
    };
    revoke_consequences(page, holder, lock);

    page.tag("form", &[("action", &"./revoke"), ("method", &"post"), ("class", &"act")], |form| {
        for (field, value) in [("name", name), ("lease", &*holder.lease), ("slip", csrf_token)] {
            form.void("input", &[("type", &"hidden"), ("name", &field), ("value", &value)]);
        }

        form.tag("label", &[], |label| {
            label.text(
                "Reason for revoking (sent to the holder and recorded in the proxy's log and audit \
                 log)",
            );
            label.void(
                "input",
                &[("name", &"reason"), ("maxlength", &256), ("required", &""), ("autofocus", &"")],
            );
        });

        form.tag("p", &[], |line| {
            line.leaf("button", &[("class", &"grave")], "Revoke");
            line.text(" ");
            line.leaf("a", &[("href", &address("./lock", &[("name", name)]))], "Cancel");
        });
    });

    page.tag("p", &[("class", &"soft")], |line| {
        text_with_code(
            line,
            "If you know that the holder is dead, `redlockd revoke --now` frees the lock \
             immediately.",
        );
    });
}

fn votes(page: &mut HtmlBuilder, votes: &[NodeVote]) {
    if votes.is_empty() {
        return;
    }

    page.leaf("h2", &[], "State on each node");
    page.tag("table", &[], |table| {
        table_header(table, &["Node", "State", "#Time left"]);
        table_body(table, votes, vote_row);
    });
}

fn vote_row(row: &mut HtmlBuilder, vote: &NodeVote) {
    row.leaf("td", &[], &vote.node);
    row.tag("td", &[], |cell| match vote.state() {
        NodeVoteState::Holder => cell.text("held"),
        NodeVoteState::Free => cell.text("free"),
        NodeVoteState::Other => {
            cell.text("stores a different value for this lock, owned by ");
            owner(cell, &vote.owner);
            cell.leaf("small", &[], &vote.detail);
        }
        NodeVoteState::Unknown | NodeVoteState::Unspecified => {
            cell.leaf("span", &[("class", &"bad-text")], "unknown");
            cell.leaf("small", &[], &vote.detail);
        }
    });
    number_cell(row, format_proto_duration(vote.time_left));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{Free, proto_duration};

    const NAME: &str = "<i>a</i>/1";

    fn held() -> GetResponse {
        let holder = Holder {
            owner: "<b>me</b>".to_owned(),
            lease: "0123456789abcdef".to_owned(),
            time_left: Some(proto_duration(Duration::from_secs(7))),
            ..Holder::default()
        };
        GetResponse { state: Some(State::Held(holder)), total_waiters: 3, ..GetResponse::default() }
    }

    fn page(lock: &GetResponse, revoke_method: RevokeMethod) -> String {
        let mut page = HtmlBuilder::default();
        render(&mut page, NAME, lock, &HistoryResponse::default(), revoke_method, None);
        let page = page.finish();
        assert!(!page.contains("<i>") && !page.contains("<b>"), "{page}");
        page
    }

    #[test]
    fn revoke_section_explains_the_consequences() {
        let (form, revoke_command, none) = (
            page(&held(), RevokeMethod::Form),
            page(&held(), RevokeMethod::Command),
            page(&held(), RevokeMethod::None),
        );
        for page in [&form, &revoke_command] {
            assert!(
                page.contains("may keep working for up to 7s")
                    && page.contains("The first of 3 waiting clients"),
                "{page}"
            );
        }
        assert!(form.contains("action=\"./revoke\"") && !form.contains("redlockd revoke"));
        assert!(
            revoke_command.contains("redlockd revoke --lease 0123456789abcdef --reason")
                && !revoke_command.contains("<form")
        );
        assert!(!none.contains("Revoke this lock") && none.contains("Held by"));
    }

    #[test]
    fn a_hold_gets_the_command_that_ends_it() {
        let mut lock = held();
        let Some(State::Held(holder)) = &mut lock.state else { unreachable!() };
        holder.hold_left = holder.time_left;
        let page = page(&lock, RevokeMethod::Form);
        assert!(
            page.contains("unavailable for another 7s")
                && page.contains("redlockd revoke --now --lease"),
            "{page}"
        );
        assert!(!page.contains("<form") && !page.contains("may keep working"), "{page}");
        let Some(State::Held(holder)) = &mut lock.state else { unreachable!() };
        (holder.released, holder.identity) = (true, "oncall".into());
        let page = self::page(&lock, RevokeMethod::Form);
        assert!(
            page.contains("redlockd unhold --reason") && page.contains("<dd>oncall</dd>"),
            "{page}"
        );
    }

    #[test]
    fn free_lock_has_no_revoke_section() {
        let free = GetResponse { state: Some(State::Free(Free {})), ..GetResponse::default() };
        let page = page(&free, RevokeMethod::Form);
        assert!(
            page.contains("This lock is not held.")
                && !page.contains("Revoke this lock")
                && !page.contains("<table"),
            "{page}"
        );
    }

    #[test]
    fn revoke_form_has_exactly_four_fields() {
        let mut markup = HtmlBuilder::default();
        revoke(&mut markup, NAME, &held(), "slip");
        let page = markup.finish();
        let fields = page.matches("<input").count();
        assert!(
            fields == 4
                && page.contains("method=\"post\"")
                && page.contains("value=\"0123456789abcdef\""),
            "{page}"
        );
    }
}
