//! The `redlockd waits` command, which shows wait queues and deadlocks.

use clap::{Args, value_parser};
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{Deadlock, DeadlockMember, ListWaitsRequest, Waiter, WaitingLine};
use redlock_types::text;

use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::{OutputFormat, REQUEST_TIMEOUT};
use crate::json::JsonObject;
use crate::output;
use redlockd_format::duration::format_proto_duration;
use redlockd_format::holder::{contested_subtree, owner_label};

/// Maximum number of waiters listed per queue in text output.
const MAX_WAITERS_SHOWN: usize = 3;

/// Arguments of `redlockd waits`.
#[derive(Args, Debug)]
#[command(
    after_help = "Clients that wait at other proxies appear after a second or two. Deadlocks are \
        detected only between clients that tell the proxy which locks they already hold. A \
        `redlockd run` inside another `redlockd run` does this automatically."
)]
pub struct WaitsArgs {
    /// Show only locks whose names have this prefix [default: all names]
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Maximum number of wait queues to show, 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000))]
    limit: u32,
    #[command(flatten)]
    client: ClientArgs,
}

/// Prints the detected deadlocks and the wait queue of each contended lock.
pub async fn run(args: WaitsArgs) -> Result<ExitCode, CliError> {
    let channel = args.client.connect(REQUEST_TIMEOUT).await?;
    let request = ListWaitsRequest { prefix: args.prefix, limit: args.limit };
    let response = OperatorServiceClient::new(channel).list_waits(request).await?.into_inner();

    if args.client.output == OutputFormat::Json {
        let queues = response.lines.iter().map(queue_json);
        let deadlocks = response.deadlocks.iter().map(deadlock_json);
        output::objects(queues.chain(deadlocks).map(Into::into)).map_err(CliError::output)?;
        return Ok(ExitCode::DONE);
    }

    let mut text: Vec<String> = response.deadlocks.iter().map(deadlock_text).collect();
    text.extend(response.lines.iter().map(queue_text));
    text.push(summary(response.waiters, response.lines.len()));
    output::lines(&text.join("\n")).map_err(CliError::output)?;

    if response.restricted {
        output::note(
            "results may be incomplete: only locks that you have permission to see are included",
        );
    }
    Ok(ExitCode::DONE)
}

fn summary(waiters: u32, queues: usize) -> String {
    let noun = if queues == 1 { "lock" } else { "locks" };
    match waiters {
        0 => "nobody is waiting".to_owned(),
        1 => format!("1 client is waiting for {queues} {noun}"),
        _ => format!("{waiters} clients are waiting for {queues} {noun}"),
    }
}

/// Formats a waiter's owner label, wait time and proxy for text output.
pub(super) fn waiter_text(waiter: &Waiter) -> String {
    let owner = owner_label(&waiter.owner);
    format!("{owner} (waiting {}, proxy {})", format_proto_duration(waiter.waited), waiter.proxy)
}

/// Converts a waiter to a JSON object.
pub(super) fn waiter_json(waiter: &Waiter) -> JsonObject {
    JsonObject::new()
        .text("owner", &waiter.owner)
        .millis("waited_ms", waiter.waited)
        .millis("waits_still_ms", waiter.waits_still)
        .text("proxy", &waiter.proxy)
        .field("holds", waiter.holds.as_slice())
}

fn queue_text(queue: &WaitingLine) -> String {
    let mut lines = vec![format!("{}: {} waiting", text::name(&queue.name), queue.waiters)];
    lines.extend(queue.first.iter().take(MAX_WAITERS_SHOWN).map(waiter_text));

    let more = (queue.waiters as usize).saturating_sub(MAX_WAITERS_SHOWN);
    if more > 0 {
        lines.push(format!("and {more} more"));
    }
    lines.join("\n  ")
}

fn queue_json(queue: &WaitingLine) -> JsonObject {
    JsonObject::new()
        .text("name", &queue.name)
        .field("waiters", queue.waiters)
        .list("first", queue.first.iter().map(waiter_json))
}

fn deadlock_text(deadlock: &Deadlock) -> String {
    let head =
        "DEADLOCK: each of these clients waits for a lock that another of them holds".to_owned();

    let mut lines = vec![head];
    for member in &deadlock.members {
        let who = member.waiter.as_ref().map(waiter_text).unwrap_or_default();
        lines.push(match contested_subtree(member) {
            Some(path) => format!(
                "holds part of the subtree {}, waits for another part: {who}",
                text::name(path)
            ),
            None => format!(
                "holds {}, waits for {}: {who}",
                text::name(&member.holds),
                text::name(&member.wants)
            ),
        });
    }
    lines.join("\n  ")
}

fn deadlock_json(deadlock: &Deadlock) -> JsonObject {
    JsonObject::new().list("deadlock", deadlock.members.iter().map(member_json))
}

fn member_json(DeadlockMember { waiter, holds, wants }: &DeadlockMember) -> JsonObject {
    JsonObject::new()
        .text("holds", holds)
        .text("wants", wants)
        .optional("waiter", waiter.as_ref().map(waiter_json))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{assert_json, ms};

    #[test]
    fn a_deadlock_within_a_subtree_is_not_described_as_waiting_for_a_held_name() {
        let member = |(holds, wants): (&str, &str)| DeadlockMember {
            waiter: None,
            holds: holds.into(),
            wants: wants.into(),
        };
        let text = deadlock_text(&Deadlock {
            members: [("//b", "//b"), ("//b", "//c")].map(member).into(),
        });
        assert!(
            text.contains("holds part of the subtree //b, waits for another part")
                && text.contains("holds //b, waits for //c")
        );
    }

    #[test]
    fn queue_and_deadlock_json_are_stable() {
        let waiter = Waiter {
            owner: "ann".into(),
            waited: ms(5),
            waits_still: ms(6),
            proxy: "p".into(),
            holds: vec!["b".into()],
            ..Waiter::default()
        };
        assert_json(
            queue_json(&WaitingLine { name: "a".into(), waiters: 2, first: vec![waiter] }),
            r#"{"name":"a","waiters":2,"first":[{"owner":"ann","waited_ms":5,"waits_still_ms":6,"proxy":"p","holds":["b"]}]}"#,
        );
        let member = |waiter| DeadlockMember { waiter, holds: "a".into(), wants: "b".into() };
        assert_json(
            deadlock_json(&Deadlock {
                members: vec![member(None), member(Some(Waiter::default()))],
            }),
            r#"{"deadlock":[{"holds":"a","wants":"b"},
                {"holds":"a","wants":"b","waiter":{"owner":"","waited_ms":0,"waits_still_ms":0,"proxy":"","holds":[]}}]}"#,
        );
    }
}
