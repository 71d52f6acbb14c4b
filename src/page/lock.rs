//! The page of a name: who holds it, how to take it away, and what each node says.

use std::time::Duration;

use crate::markup::Markup;
use crate::people::overview::extent;
use crate::people::span::{lasts, span};
use crate::proto::get_response::State;
use crate::proto::{GetResponse, HistoryResponse, Holder, NodeVote, NodeVoteState, OverviewResponse};
use crate::text;

use super::front::with_code;
use super::parts::{address, figure, foreign, heads, held, owner, shell};
use super::{events, waits};

/// How a lock can be taken away by who looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Power {
    /// By a form of this page.
    Form,
    /// By a command: the page does not know who looks.
    Command,
    /// Not by them.
    None,
}

/// `alike`: locks whose names begin with this one.
pub fn render(
    page: &mut Markup,
    name: &str,
    lock: &GetResponse,
    history: &HistoryResponse,
    power: Power,
    alike: Option<&OverviewResponse>,
) {
    page.tag("h1", &[], |head| {
        foreign(head, &text::name(name));
        let (class, word) = match &lock.state {
            Some(State::Held(holder)) if holder.revoked => ("sign fair-text", "revoked"),
            Some(State::Held(_)) => ("sign good-text", "held"),
            _ => ("sign soft", "free"),
        };
        head.leaf("span", &[("class", &class)], word);
    });
    match &lock.state {
        Some(State::Held(holder)) => {
            sentence(page, holder, lock);
            facts(page, holder, lock, events::rule(history));
            take_away(page, name, holder, lock, power);
        }
        _ => page.leaf("p", &[], "Nobody holds it."),
    }
    waits::line(page, &lock.line, lock.waiters);
    if let Some(alike) = alike.filter(|alike| !alike.first.is_empty()) {
        page.leaf("h2", &[], "Names that begin so");
        page.leaf("p", &[("class", &"soft")], extent(alike));
        held(page, &alike.first);
    }
    events::render(page, history);
    votes(page, &lock.votes);
}

/// How many wait, as far as that is known.
fn waiting(lock: &GetResponse) -> usize {
    lock.line.len().max(lock.waiters as usize)
}

fn sentence(page: &mut Markup, holder: &Holder, lock: &GetResponse) {
    page.tag("p", &[], |line| {
        line.text("Held by ");
        owner(line, &holder.owner);
        if lock.holders.len() > 1 {
            line.text(format!(" and {} more", lock.holders.len() - 1));
        }
        let held_for = lasts(holder.held_for);
        line.text(if held_for.is_empty() { String::new() } else { format!(" for {held_for}") });
        let unless = if holder.revoked { "" } else { " if nobody renews it" };
        line.text(format!(", and for another {}{unless}.", lasts(holder.time_left)));
    });
    if holder.revoked {
        page.tag("p", &[], |line| {
            line.leaf("strong", &[("class", &"fair-text")], "Revoked: ");
            line.text("nothing prolongs it any more. It is free then, or as soon as its holder gives it back.");
        });
    }
}

fn facts(page: &mut Markup, holder: &Holder, lock: &GetResponse, rule: Option<Duration>) {
    page.tag("dl", &[], |list| {
        let mut fact = |what: &str, text: String| {
            if !text.is_empty() {
                list.leaf("dt", &[], what);
                list.leaf("dd", &[], text::visible(&text));
            }
        };
        fact("Why", holder.reason.clone());
        fact("As a rule", rule.map(|rule| format!("it is held for {}", span(rule))).unwrap_or_default());
        fact("From", holder.peer.clone());
        fact("Through", holder.proxy.clone());
        fact("Token", holder.fencing_token.map(|token| token.to_string()).unwrap_or_default());
        fact("Lease", holder.lease.clone());
    });
    if lock.holders.len() > 1 {
        page.tag("table", &[], |table| {
            heads(table, &["Shared by", "#Time left"]);
            table.tag("tbody", &[], |body| {
                for holder in &lock.holders {
                    body.tag("tr", &[], |row| {
                        row.tag("td", &[], |cell| owner(cell, &holder.owner));
                        figure(row, lasts(holder.time_left));
                    });
                }
            });
        });
    }
}

/// What becomes of whom if the lock is taken away.
pub fn consequence(page: &mut Markup, holder: &Holder, lock: &GetResponse) {
    page.tag("p", &[], |line| {
        owner(line, &holder.owner);
        let left = lasts(holder.time_left);
        line.text(format!(" is told, and may work for another {left} at most. Its lease is not renewed any more, so there are never two holders. "));
        line.text(match waiting(lock) {
            0 => "Nobody waits for the lock.".to_owned(),
            1 => "Then the one who waits can have the lock.".to_owned(),
            waiters => format!("Then the first of {waiters} who wait can have the lock."),
        });
    });
}

/// The command that does it.
pub fn command(page: &mut Markup, name: &str, holder: &Holder) {
    let text = format!("redlockd revoke --lease {} --reason 'why' -- {}", holder.lease, shell(name));
    page.leaf("code", &[("class", &"copy")], text);
}

fn take_away(page: &mut Markup, name: &str, holder: &Holder, lock: &GetResponse, power: Power) {
    if holder.revoked || power == Power::None {
        return;
    }
    page.leaf("h2", &[], "Take it away");
    consequence(page, holder, lock);
    match power {
        Power::Form => page.tag("form", &[("action", &"/revoke")], |form| {
            form.void("input", &[("type", &"hidden"), ("name", &"name"), ("value", &name)]);
            form.leaf("button", &[], "Revoke ..");
        }),
        _ => command(page, name, holder),
    }
}

/// The page with the form that takes it away.
pub fn revoke(page: &mut Markup, name: &str, lock: &GetResponse, slip: &str) {
    page.tag("h1", &[], |head| {
        head.text("Revoke ");
        foreign(head, &text::name(name));
    });
    let Some(State::Held(holder)) = &lock.state else {
        return page.leaf("p", &[], "Nobody holds it any more.");
    };
    consequence(page, holder, lock);
    page.tag("form", &[("action", &"/revoke"), ("method", &"post"), ("class", &"act")], |form| {
        for (field, value) in [("name", name), ("lease", &*holder.lease), ("slip", slip)] {
            form.void("input", &[("type", &"hidden"), ("name", &field), ("value", &value)]);
        }
        form.tag("label", &[], |label| {
            label.text("Why? The holder, the log and the audit file are told.");
            label.void("input", &[("name", &"reason"), ("maxlength", &256), ("required", &""), ("autofocus", &"")]);
        });
        form.tag("p", &[], |line| {
            line.leaf("button", &[("class", &"grave")], "Revoke");
            line.text(" ");
            line.leaf("a", &[("href", &address("/lock", &[("name", name)]))], "Leave it");
        });
    });
    page.tag("p", &[("class", &"soft")], |line| {
        with_code(line, "If you know that the holder is dead, `redlockd revoke --now` frees the lock at once.");
    });
}

fn votes(page: &mut Markup, votes: &[NodeVote]) {
    if votes.is_empty() {
        return;
    }
    page.leaf("h2", &[], "What each node says");
    page.tag("table", &[], |table| {
        heads(table, &["Node", "Says", "#Time left"]);
        table.tag("tbody", &[], |body| votes.iter().for_each(|vote| body.tag("tr", &[], |row| one_vote(row, vote))));
    });
}

fn one_vote(row: &mut Markup, vote: &NodeVote) {
    row.leaf("td", &[], &vote.node);
    row.tag("td", &[], |cell| match vote.state() {
        NodeVoteState::Holder => cell.text("held"),
        NodeVoteState::Free => cell.text("free"),
        NodeVoteState::Other => {
            cell.text("something else, of ");
            owner(cell, &vote.owner);
            cell.leaf("small", &[], &vote.detail);
        }
        NodeVoteState::Unknown | NodeVoteState::Unspecified => {
            cell.leaf("span", &[("class", &"bad-text")], "nothing");
            cell.leaf("small", &[], &vote.detail);
        }
    });
    figure(row, lasts(vote.time_left));
}

#[cfg(test)]
mod tests {
    use crate::proto::{Free, proto_duration};

    use super::*;

    const NAME: &str = "<i>a</i>/1";

    fn held() -> GetResponse {
        let holder = Holder {
            owner: "<b>me</b>".to_owned(),
            lease: "0123456789abcdef".to_owned(),
            time_left: Some(proto_duration(Duration::from_secs(7))),
            ..Holder::default()
        };
        GetResponse { state: Some(State::Held(holder)), waiters: 3, ..GetResponse::default() }
    }

    fn page(lock: &GetResponse, power: Power) -> String {
        let mut page = Markup::default();
        render(&mut page, NAME, lock, &HistoryResponse::default(), power, None);
        let page = page.finish();
        assert!(!page.contains("<i>") && !page.contains("<b>"), "{page}");
        page
    }

    #[test]
    fn who_may_take_it_away_is_told_what_that_does() {
        let (form, command, none) = (page(&held(), Power::Form), page(&held(), Power::Command), page(&held(), Power::None));
        for page in [&form, &command] {
            assert!(page.contains("may work for another 7 s at most") && page.contains("the first of 3 who wait"), "{page}");
        }
        assert!(form.contains("action=\"/revoke\"") && !form.contains("redlockd revoke"));
        assert!(command.contains("redlockd revoke --lease 0123456789abcdef --reason") && !command.contains("<form"));
        assert!(!none.contains("Take it away") && none.contains("Held by"));
    }

    #[test]
    fn a_free_name_has_nothing_to_take_away() {
        let free = GetResponse { state: Some(State::Free(Free {})), ..GetResponse::default() };
        let page = page(&free, Power::Form);
        assert!(page.contains("Nobody holds it.") && !page.contains("Take it away") && !page.contains("<table"), "{page}");
    }

    #[test]
    fn the_form_has_all_that_it_sends_and_nothing_else() {
        let mut markup = Markup::default();
        revoke(&mut markup, NAME, &held(), "slip");
        let page = markup.finish();
        let fields = page.matches("<input").count();
        assert!(fields == 4 && page.contains("method=\"post\"") && page.contains("value=\"0123456789abcdef\""), "{page}");
    }
}
