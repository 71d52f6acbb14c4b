//! The `redlockd get` command, which shows a lock's holders, waiters and state on each node.

use clap::Args;
use redlock_proto::get_response::State;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::{
    GetRequest, GetResponse, Holder, NodeVote, NodeVoteState, TreeHolder, TreeWaiter,
};
use redlock_types::text;

use super::table::{Alignment, Table, wrapped};
use super::waits::{waiter_json, waiter_text};
use super::{CliError, ClientArgs, ExitCode};
use crate::error::unexpected_response;
use crate::json::{JsonObject, millis};
use redlockd_format::duration::{format_proto_duration, from_proto};
use redlockd_format::holder::{end_time, owner_label, requested_lock};
use redlockd_format::lock::{self, Lease, LockDescription, Occupancy};

/// Maximum number of waiters listed in text output.
const MAX_WAITERS_SHOWN: usize = 5;

/// Arguments of `redlockd get`.
#[derive(Args, Debug)]
pub struct GetArgs {
    /// Lock name
    name: String,
    /// Treat the name as a semaphore that allows N holders (1 to 1000), and show each holder
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000), value_name = "N")]
    slots: Option<u32>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Prints the holders and waiters of a lock, and its state on each node.
pub async fn run(args: GetArgs) -> Result<ExitCode, CliError> {
    let request = GetRequest { name: args.name.clone(), slots: args.slots.unwrap_or_default() };
    let response = args
        .client
        .call(async |calls| LockServiceClient::new(calls).get(request.clone()).await)
        .await?;
    let state = response.state.as_ref().ok_or_else(unexpected_response)?;
    let head = |word| format!("{word}: {}", text::name(&args.name));
    let outcome = outcome_name(Some(state));

    let lock = LockDescription::new(&args.name, &response);
    let (fields, head, lock) = match args.slots {
        Some(slots @ 2..) => (
            semaphore_json(&args.name, slots, &response),
            format!(
                "{}, {} of {slots} semaphore slots are taken",
                head(outcome),
                response.holders.len()
            ),
            lock.with_slots(&response),
        ),
        _ => (lock_json(&args.name, &response), head(lock.obstacle().unwrap_or(outcome)), lock),
    };
    args.client.try_print(fields, || lock_text(head, &lock, &response.votes))?;
    Ok(ExitCode::DONE)
}

/// Formats a lock. `head` starts the first line with the lock's state and name.
fn lock_text(head: String, lock: &LockDescription<'_>, votes: &[NodeVote]) -> String {
    let mut lines = match lock.occupancy {
        Occupancy::Free | Occupancy::Slots => vec![head],
        Occupancy::Shared => vec![format!("{head}, shared by {}", lock.leases.len())],
        Occupancy::Exclusive => exclusive_holder_lines(&head, &lock.leases[0]),
    };
    for lease in &lock.leases {
        let slot = format!("  slot {}", lease.holder.slot);
        match lock.occupancy {
            Occupancy::Shared => lines.extend(holder_rows(SHARED_HOLDERS, "", lease)),
            Occupancy::Slots => lines.extend(holder_rows(SLOTS, &slot, lease)),
            Occupancy::Free | Occupancy::Exclusive => {}
        }
    }

    lines.extend(lock.nested_locks().map(|line| below(&line)));
    if let Some(lease) = &lock.subtree {
        let head = format!("held: {} and its subtree", text::name(&lease.name));
        lines.extend(exclusive_holder_lines(&head, lease).iter().map(|line| below(line)));
    } else if lock.has_hidden_subtree {
        lines.push(below(lock::HIDDEN_SUBTREE));
    }
    lines.extend(lock.reservations.iter().map(|lease| below(&reservation_text(lock, lease))));
    lines.extend(lock.subtree_waiter.map(|waiter| below(&subtree_waiter_text(waiter))));
    lines.extend(wait_queue_lines(lock));
    let is_reserved = lock.leases.is_empty() && !lock.reservations.is_empty();
    lines.extend(votes.iter().map(|vote| vote_text(vote, is_reserved)));
    lines.join("\n")
}

fn reservation_text(lock: &LockDescription<'_>, lease: &Lease<'_>) -> String {
    let Holder { owner, waits_for, .. } = lease.holder;
    let (owner, name) = (owner_label(owner), text::name(&lease.name));
    let subtree = if lease.is_above(lock.name) { " and its subtree" } else { "" };
    let awaited = match &**waits_for {
        "" => "a name that you may not see".to_owned(),
        awaited if awaited == lease.name => "its subtree".to_owned(),
        awaited => text::name(awaited).to_string(),
    };
    format!("waiting: {owner} has reserved {name}{subtree}, and waits for {awaited}")
}

fn subtree_waiter_text(TreeWaiter { name, waiter }: &TreeWaiter) -> String {
    let request = match waiter {
        Some(waiter) => format!("{} by {}", text::name(name), waiter_text(waiter)),
        None => "a parent that you may not see".to_owned(),
    };
    format!("new requests wait behind a request for the subtree of {request}")
}

/// Formats a detail line, indented by two columns and wrapped.
fn below(text: &str) -> String {
    indented(2, text)
}

fn indented(by: usize, text: &str) -> String {
    format!("{:by$}{}", "", wrapped(text, by))
}

/// Formats an exclusive holder: owner, remaining time, fencing token and lease metadata.
fn exclusive_holder_lines(head: &str, lease: &Lease<'_>) -> Vec<String> {
    let owner = owner_label(&lease.holder.owner);
    let head = format!("{head} by {owner} for another {}", lease.time_left());

    let mut lines = vec![wrapped(&head, 0)];
    lines.extend(lease.terms().iter().chain(&lease.metadata()).map(|line| below(line)));
    lines
}

const SHARED_HOLDERS: Table = Table::wrapping(&[(1, Alignment::Left), (30, Alignment::Left)]);
const SLOTS: Table = Table::wrapping(&[(10, Alignment::Left), (24, Alignment::Left)]);
const VOTES: Table =
    Table::wrapping(&[(26, Alignment::Left), (8, Alignment::Left), (7, Alignment::Right)]);

/// Formats a table row and detail lines for one holder of a shared lock or semaphore.
///
/// `before` is the cell to the left of the owner label.
fn holder_rows(table: Table, before: &str, lease: &Lease<'_>) -> Vec<String> {
    let Holder { owner, lease: id, revoked, .. } = lease.holder;
    let revoked = if *revoked { ", revoked" } else { "" };
    let terms = format!("for another {}, lease {id}{revoked}", lease.time_left());

    let mut lines = vec![table.row(&[before, owner, &terms])];
    lines.extend(lease.metadata().iter().map(|line| indented(4, line)));
    lines
}

fn outcome_name(state: Option<&State>) -> &'static str {
    if matches!(state, Some(State::Held(_))) { "held" } else { "free" }
}

fn lock_json(name: &str, response: &GetResponse) -> JsonObject {
    let GetResponse { state, votes, waiters, line, holders, leases_below, tree, .. } = response;

    let mut json = JsonObject::new()
        .text("outcome", outcome_name(state.as_ref()))
        .text("name", name)
        .merge(lock::holder(response).map(holder_json));
    if !holders.is_empty() {
        json = json.list("shared_by", holders.iter().map(holder_json));
    }

    json.unless_default("leases_below", *leases_below)
        .optional("tree", tree.as_ref().map(tree_json))
        .optional("tree_waiter", response.tree_waiter.as_ref().map(tree_waiter_json))
        .field("waiters", *waiters)
        .list("line", line.iter().map(waiter_json))
        .list("votes", votes.iter().map(vote_json))
}

fn semaphore_json(name: &str, slots: u32, response: &GetResponse) -> JsonObject {
    JsonObject::new()
        .text("outcome", outcome_name(response.state.as_ref()))
        .text("name", name)
        .field("slots", slots)
        .list(
            "holders",
            response.holders.iter().map(|holder| holder_json(holder).field("slot", holder.slot)),
        )
        .field("waiters", response.waiters)
        .list("line", response.line.iter().map(waiter_json))
}

fn tree_json(TreeHolder { name, holder }: &TreeHolder) -> JsonObject {
    JsonObject::new().text("name", name).merge(holder.as_ref().map(holder_json))
}

fn tree_waiter_json(TreeWaiter { name, waiter }: &TreeWaiter) -> JsonObject {
    JsonObject::new().text("name", name).merge(waiter.as_ref().map(waiter_json))
}

fn wait_queue_lines(&LockDescription { waiters, queue, .. }: &LockDescription<'_>) -> Vec<String> {
    if waiters == 0 {
        return Vec::new();
    }

    let mut lines = vec![format!("clients waiting: {waiters}")];
    for waiter in queue.iter().take(MAX_WAITERS_SHOWN) {
        lines.push(format!("waits: {}: {}", waiter_text(waiter), requested_lock(waiter)));
    }

    let more = waiters - queue.len().min(MAX_WAITERS_SHOWN);
    if more > 0 {
        lines.push(format!("and {more} more"));
    }
    lines.iter().map(|line| below(line)).collect()
}

fn holder_json(holder: &Holder) -> JsonObject {
    let hold = from_proto(holder.hold_ends_in).map(|ends_in| {
        JsonObject::new()
            .text("until", &end_time(ends_in))
            .field("released", holder.released)
            .text("identity", &holder.identity)
    });
    let metadata = holder.held_for.map(|held_for| {
        JsonObject::new()
            .field("held_for_ms", millis(held_for))
            .text("proxy", &holder.proxy)
            .text("peer", &holder.peer)
            .reason(&holder.reason)
    });

    JsonObject::new()
        .text("owner", &holder.owner)
        .millis("time_left_ms", holder.time_left)
        .optional("fencing_token", holder.fencing_token)
        .text("lease", &holder.lease)
        .field("revoked", holder.revoked)
        .unless_default("subtree", holder.subtree)
        .unless_default("waiting", holder.waiting)
        .unless_default("waits_for", holder.waits_for.as_str())
        .merge(metadata)
        .optional("renewed_ago_ms", holder.renewed_ago.map(millis))
        .optional("hold_left_ms", holder.hold_left.map(millis))
        .merge(hold)
}

fn vote_state_name(vote: &NodeVote) -> &'static str {
    match vote.state() {
        NodeVoteState::Holder => "holder",
        NodeVoteState::Other => "other",
        NodeVoteState::Free => "free",
        NodeVoteState::Unknown | NodeVoteState::Unspecified => "unknown",
    }
}

fn vote_json(vote: &NodeVote) -> JsonObject {
    JsonObject::new()
        .text("node", &vote.node)
        .text("state", vote_state_name(vote))
        .text("owner", &vote.owner)
        .optional("time_left_ms", vote.time_left.map(millis))
        .unless_default("detail", vote.detail.as_str())
}

fn vote_text(vote: &NodeVote, is_reserved: bool) -> String {
    let state = match vote.state() {
        NodeVoteState::Holder if is_reserved => "waiter",
        _ => vote_state_name(vote),
    };
    let left = format_proto_duration(vote.time_left);
    // The holder's label was already printed above the table.
    let other = if vote.state() == NodeVoteState::Other { &vote.owner } else { "" };
    let more = format!("{other} {}", vote.detail);
    VOTES.row(&[&format!("  {}", vote.node), state, &left, more.trim()])
}

#[cfg(test)]
mod tests {
    use redlock_proto::Waiter;

    use super::*;
    use crate::test_support::{assert_json, ms};

    #[test]
    fn holder_json_is_stable() {
        let holder = Holder {
            owner: "ann".into(),
            time_left: ms(5),
            fencing_token: Some(7),
            lease: "l".into(),
            revoked: true,
            held_for: ms(6),
            renewed_ago: ms(2),
            proxy: "p".into(),
            peer: "h".into(),
            reason: "r".into(),
            slot: 1,
            ..Holder::default()
        };
        assert_json(
            holder_json(&holder),
            r#"{"owner":"ann","time_left_ms":5,"fencing_token":7,"lease":"l","revoked":true,"held_for_ms":6,
                "proxy":"p","peer":"h","reason":"r","renewed_ago_ms":2}"#,
        );
    }

    #[test]
    fn lock_and_semaphore_json_are_stable() {
        assert_json(
            lock_json("a", &GetResponse::default()),
            r#"{"outcome":"free","name":"a","waiters":0,"line":[],"votes":[]}"#,
        );
        let holder = Holder { slot: 1, ..Holder::default() };
        let vote = NodeVote {
            node: "n".into(),
            state: NodeVoteState::Other.into(),
            owner: "bob".into(),
            time_left: ms(5),
            detail: "d".into(),
        };
        let response = GetResponse {
            state: Some(State::Held(holder.clone())),
            votes: vec![NodeVote::default(), vote],
            waiters: 2,
            line: vec![Waiter::default()],
            holders: vec![holder.clone()],
            leases_below: 3,
            tree: Some(TreeHolder { name: "//t".into(), holder: Some(holder) }),
            total_waiters: 2,
            ..GetResponse::default()
        };
        assert_json(
            lock_json("a", &response),
            r#"{"outcome":"held","name":"a","owner":"","time_left_ms":0,"lease":"","revoked":false,
                "shared_by":[{"owner":"","time_left_ms":0,"lease":"","revoked":false}],"leases_below":3,
                "tree":{"name":"//t","owner":"","time_left_ms":0,"lease":"","revoked":false},"waiters":2,
                "line":[{"owner":"","waited_ms":0,"waits_still_ms":0,"proxy":"","holds":[]}],
                "votes":[{"node":"","state":"unknown","owner":""},
                {"node":"n","state":"other","owner":"bob","time_left_ms":5,"detail":"d"}]}"#,
        );
        assert_json(
            semaphore_json("a", 4, &response),
            r#"{"outcome":"held","name":"a","slots":4,
                "holders":[{"owner":"","time_left_ms":0,"lease":"","revoked":false,"slot":1}],"waiters":2,
                "line":[{"owner":"","waited_ms":0,"waits_still_ms":0,"proxy":"","holds":[]}]}"#,
        );
    }
}
