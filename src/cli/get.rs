//! `redlockd get`.

use std::time::Duration;

use clap::Args;
use serde_json::{Map, Value, json};

use crate::proto::get_response::State;
use crate::proto::lock_service_client::LockServiceClient;
use crate::proto::{GetRequest, GetResponse, Holder, NodeVote, NodeVoteState, TreeHolder, Waiter};
use crate::text;

use super::table::{Side, Table, wrapped};
use super::waits::{waiter_json, waiter_text};
use super::{CliError, ClientArgs, ExitCode, PATIENCE, millis, object, people, unexpected};

/// So many of a line are shown to people.
const SHOWN: usize = 5;

/// Arguments.
#[derive(Args, Debug)]
pub struct GetArgs {
    /// The name of the lock
    name: String,
    /// Show who has which of its N slots, 1 to 1000
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000), value_name = "N")]
    slots: Option<u32>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Shows who holds a name.
pub async fn run(args: GetArgs) -> Result<ExitCode, CliError> {
    let channel = args.client.connect(Duration::ZERO, PATIENCE).await?;
    let request = GetRequest { name: args.name.clone(), slots: args.slots.unwrap_or_default() };
    let response = LockServiceClient::new(channel).get(request).await?.into_inner();
    if let Some(slots) = args.slots.filter(|slots| *slots > 1) {
        return semaphore(&args, slots, response);
    }
    let GetResponse { state, votes, waiters, line, holders, leases_below, tree } = response;
    let state = state.ok_or_else(unexpected)?;
    let mut fields = object([("outcome", json!("free")), ("name", json!(args.name))]);
    if let State::Held(holder) = &state {
        fields.insert("outcome".to_owned(), json!("held"));
        fields.extend(holder_json(holder));
    }
    if !holders.is_empty() {
        fields.insert("shared_by".to_owned(), holders.iter().map(|holder| Value::Object(holder_json(holder))).collect());
    }
    if leases_below > 0 {
        fields.insert("leases_below".to_owned(), json!(leases_below));
    }
    fields.extend(tree.iter().map(|tree| ("tree".to_owned(), tree_json(tree))));
    fields.insert("waiters".to_owned(), json!(waiters));
    fields.insert("line".to_owned(), line.iter().map(|waiter| Value::Object(waiter_json(waiter))).collect());
    fields.insert("votes".to_owned(), votes.iter().map(vote_json).collect());
    args.client.told(fields, || {
        let name = text::name(&args.name);
        let mut told = match &state {
            State::Free(_) => vec![format!("free: {name}")],
            State::Held(_) if !holders.is_empty() => {
                let head = format!("held: {name}, shared by {}", holders.len());
                std::iter::once(head).chain(holders.iter().flat_map(|holder| sharer(SHARERS, &[""], holder))).collect()
            }
            State::Held(holder) => alone(&name, holder),
        };
        told.extend(around_text(leases_below, tree.as_ref()));
        told.extend(line_text(waiters, &line));
        told.extend(votes.iter().map(vote_text));
        told.join("\n")
    })?;
    Ok(ExitCode::DONE)
}

/// Shows who has which slot.
fn semaphore(
    args: &GetArgs,
    slots: u32,
    GetResponse { state, holders, waiters, line, votes, .. }: GetResponse,
) -> Result<ExitCode, CliError> {
    // What the nodes say of the name comes from proxies that ignore the number.
    if !votes.is_empty() {
        let text = "this proxy is of a version that knows no slots; ask another one, or leave --slots out".to_owned();
        return Err(CliError { text, code: ExitCode::UNAVAILABLE });
    }
    let outcome = if matches!(state, Some(State::Held(_))) { "held" } else { "free" };
    let one = |holder: &Holder| {
        let mut fields = holder_json(holder);
        fields.insert("slot".to_owned(), json!(holder.slot));
        Value::Object(fields)
    };
    let fields = object([
        ("outcome", json!(outcome)),
        ("name", json!(args.name)),
        ("slots", json!(slots)),
        ("holders", holders.iter().map(one).collect()),
        ("waiters", json!(waiters)),
        ("line", line.iter().map(|waiter| Value::Object(waiter_json(waiter))).collect()),
    ]);
    args.client.told(fields, || {
        let head = format!("{outcome}: {}, {} of {slots} slots are taken", text::name(&args.name), holders.len());
        let holders = holders.iter().flat_map(|holder| sharer(SLOTS, &[&format!("  slot {}", holder.slot)], holder));
        std::iter::once(head).chain(holders).chain(line_text(waiters, &line)).collect::<Vec<_>>().join("\n")
    })?;
    Ok(ExitCode::DONE)
}

/// A line that belongs to one above.
fn below(text: &str) -> String {
    indented(2, text)
}

fn indented(by: usize, text: &str) -> String {
    format!("{:by$}{}", "", wrapped(text, by))
}

/// A holder that shares the lock with nobody.
fn alone(name: &str, holder: &Holder) -> Vec<String> {
    let owner = if holder.owner.is_empty() { "a caller without a label" } else { &holder.owner };
    let head = format!("held: {name} by {owner} for another {}", people(millis(holder.time_left)));
    let token = holder.fencing_token.map(|token| format!("token {token}"));
    // A proxy of before knows none.
    let lease = (!holder.lease.is_empty()).then(|| format!("lease {}", holder.lease));
    let known: Vec<String> = token.into_iter().chain(lease).collect();
    let mut told = vec![wrapped(&head, 0)];
    if !known.is_empty() {
        told.push(below(&known.join(", ")));
    }
    if holder.revoked {
        told.push(below("revoked: it is free then, or when its holder gives it back"));
    }
    told.extend(about(2, holder));
    told
}

const SHARERS: Table = Table(&[(1, Side::Left), (30, Side::Left)]);
const SLOTS: Table = Table(&[(10, Side::Left), (24, Side::Left)]);
const VOTES: Table = Table(&[(26, Side::Left), (8, Side::Left), (7, Side::Right)]);

/// One of several holders.
fn sharer(table: Table, before: &[&str], holder: &Holder) -> Vec<String> {
    let (left, lease) = (people(millis(holder.time_left)), &holder.lease);
    let revoked = if holder.revoked { ", revoked" } else { "" };
    let terms = format!("for another {left}, lease {lease}{revoked}");
    let mut told = vec![table.row(&[before, &[&holder.owner, &terms]].concat())];
    told.extend(about(4, holder));
    told
}

/// What was told beside the lock, if anything was.
fn about(indent: usize, holder: &Holder) -> Vec<String> {
    let Some(held_for) = holder.held_for else { return Vec::new() };
    let from = if holder.peer.is_empty() { String::new() } else { format!(", asked for from {}", holder.peer) };
    let since = format!("since {} ago, through {}{from}", people(millis(Some(held_for))), holder.proxy);
    let reason = (!holder.reason.is_empty()).then(|| format!("reason: {}", text::visible(&holder.reason)));
    std::iter::once(since).chain(reason).map(|line| indented(indent, &line)).collect()
}

/// What is held below the name, and above it.
fn around_text(leases_below: u32, tree: Option<&TreeHolder>) -> Vec<String> {
    let below = match leases_below {
        0 => None,
        1 => Some("1 lock below".to_owned()),
        more => Some(format!("{more} locks below")),
    };
    let above = tree.into_iter().flat_map(|TreeHolder { name, holder }| {
        let lines = holder.iter().flat_map(|holder| alone(&format!("{} and all below it", text::name(name)), holder));
        lines.collect::<Vec<_>>()
    });
    below.into_iter().chain(above).map(|line| self::below(&line)).collect()
}

fn tree_json(TreeHolder { name, holder }: &TreeHolder) -> Value {
    let mut fields = object([("name", json!(name))]);
    fields.extend(holder.iter().flat_map(holder_json));
    Value::Object(fields)
}

/// Who waits: at this proxy, and at all of them.
fn line_text(here: u32, line: &[Waiter]) -> Vec<String> {
    let head = (here > 0).then(|| format!("{here} in line at this proxy"));
    let more = line.len().saturating_sub(SHOWN);
    let more = (more > 0).then(|| format!("and {more} more: `redlockd waits`"));
    let shown = line.iter().take(SHOWN).map(|waiter| format!("waits: {}", waiter_text(waiter)));
    head.into_iter().chain(shown).chain(more).map(|line| below(&line)).collect()
}

fn holder_json(holder: &Holder) -> Map<String, Value> {
    let mut fields = object([("owner", json!(holder.owner)), ("time_left_ms", json!(millis(holder.time_left)))]);
    fields.extend(holder.fencing_token.map(|token| ("fencing_token".to_owned(), json!(token))));
    fields.extend([("lease".to_owned(), json!(holder.lease)), ("revoked".to_owned(), json!(holder.revoked))]);
    if let Some(held_for) = holder.held_for {
        fields.extend(object([
            ("held_for_ms", json!(millis(Some(held_for)))),
            ("proxy", json!(holder.proxy)),
            ("peer", json!(holder.peer)),
            ("reason", json!(holder.reason)),
        ]));
    }
    fields
}

fn word(vote: &NodeVote) -> &'static str {
    match vote.state() {
        NodeVoteState::Holder => "holder",
        NodeVoteState::Other => "other",
        NodeVoteState::Free => "free",
        NodeVoteState::Unknown | NodeVoteState::Unspecified => "unknown",
    }
}

fn vote_json(vote: &NodeVote) -> Value {
    let mut fields = object([("node", json!(vote.node)), ("state", json!(word(vote))), ("owner", json!(vote.owner))]);
    if vote.time_left.is_some() {
        fields.insert("time_left_ms".to_owned(), json!(millis(vote.time_left)));
    }
    if !vote.detail.is_empty() {
        fields.insert("detail".to_owned(), json!(vote.detail));
    }
    Value::Object(fields)
}

fn vote_text(vote: &NodeVote) -> String {
    let left = vote.time_left.map(|_| people(millis(vote.time_left))).unwrap_or_default();
    // That of the holder is said already.
    let other = if vote.state() == NodeVoteState::Other { &vote.owner } else { "" };
    let more = format!("{other} {}", vote.detail);
    VOTES.row(&[&format!("  {}", vote.node), word(vote), &left, more.trim()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        get: GetArgs,
    }

    #[test]
    fn the_answer_of_a_proxy_that_knows_no_slots_is_not_taken_for_an_empty_semaphore() {
        let args = Line::try_parse_from(["get", "--slots", "4", "pool"]).unwrap().get;
        let answer = GetResponse { votes: vec![NodeVote::default()], ..GetResponse::default() };
        let error = semaphore(&args, 4, answer).unwrap_err();
        assert_eq!(error.code, ExitCode::UNAVAILABLE);
        assert!(error.text.contains("--slots"));
    }
}
