//! `redlockd waits`.

use std::time::Duration;

use clap::{Args, value_parser};
use serde_json::{Map, Value, json};

use crate::out;
use crate::proto::operator_service_client::OperatorServiceClient;
use crate::proto::{Deadlock, DeadlockMember, ListWaitsRequest, Waiter, WaitingLine};
use crate::text;

use super::{CliError, ClientArgs, ExitCode, Output, PATIENCE, millis, object, people};

/// So many of a line are shown to people.
const SHOWN: usize = 3;

/// Arguments.
#[derive(Args, Debug)]
#[command(
    after_help = "Those at other proxies are told of when they have waited for more than a second or two. Callers who wait \
                        for each other are known as far as they say what they hold, as `redlockd run` within a `run` does."
)]
pub struct WaitsArgs {
    /// How the names begin [default: all names]
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// The most lines to show, 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000))]
    limit: u32,
    #[command(flatten)]
    client: ClientArgs,
}

/// Shows who waits for what, and who waits for each other.
pub async fn run(args: WaitsArgs) -> Result<ExitCode, CliError> {
    let channel = args.client.connect(Duration::ZERO, PATIENCE).await?;
    let request = ListWaitsRequest { prefix: args.prefix, limit: args.limit };
    let told = OperatorServiceClient::new(channel).list_waits(request).await?.into_inner();
    if args.client.output == Output::Json {
        let lines = told.lines.iter().map(line_json).chain(told.deadlocks.iter().map(deadlock_json));
        return out::objects(lines).map(|_| ExitCode::DONE).map_err(CliError::untold);
    }
    let mut text: Vec<String> = told.deadlocks.iter().map(deadlock_text).collect();
    text.extend(told.lines.iter().map(line_text));
    let (waiters, lines) = (told.waiters, told.lines.len());
    text.push(match waiters {
        0 => "nobody waits".to_owned(),
        _ => format!(
            "{waiters} {} for {lines} {}",
            if waiters == 1 { "waits" } else { "wait" },
            if lines == 1 { "lock" } else { "locks" }
        ),
    });
    out::lines(&text.join("\n")).map_err(CliError::untold)?;
    if told.restricted {
        out::note("there may be more: only those are listed that you may see");
    }
    Ok(ExitCode::DONE)
}

/// A waiter, for people.
pub(super) fn waiter_text(waiter: &Waiter) -> String {
    let owner = if waiter.owner.is_empty() { "a caller without a label" } else { &waiter.owner };
    format!("{owner} for {}, at {}", people(millis(waiter.waited)), waiter.proxy)
}

/// The same for programs.
pub(super) fn waiter_json(waiter: &Waiter) -> Map<String, Value> {
    object([
        ("owner", json!(waiter.owner)),
        ("waited_ms", json!(millis(waiter.waited))),
        ("waits_still_ms", json!(millis(waiter.waits_still))),
        ("proxy", json!(waiter.proxy)),
        ("holds", json!(waiter.holds)),
    ])
}

fn line_text(line: &WaitingLine) -> String {
    let head = format!("{}: {} in line", text::name(&line.name), line.waiters);
    let more = (line.waiters as usize).saturating_sub(SHOWN);
    let shown = line.first.iter().take(SHOWN).map(waiter_text);
    let more = (more > 0).then(|| format!("and {more} more"));
    shown.chain(more).fold(head, |told, line| told + "\n  " + &line)
}

fn line_json(line: &WaitingLine) -> Value {
    let first: Vec<Value> = line.first.iter().map(|waiter| Value::Object(waiter_json(waiter))).collect();
    Value::Object(object([("name", json!(line.name)), ("waiters", json!(line.waiters)), ("first", json!(first))]))
}

fn deadlock_text(deadlock: &Deadlock) -> String {
    let head = "DEADLOCK: they wait for each other, until one of them gives back what it holds".to_owned();
    deadlock.members.iter().fold(head, |told, DeadlockMember { waiter, holds, wants }| {
        let who = waiter.as_ref().map(waiter_text).unwrap_or_default();
        format!("{told}\n  holds {}, waits for {}: {who}", text::name(holds), text::name(wants))
    })
}

fn deadlock_json(deadlock: &Deadlock) -> Value {
    let member = |DeadlockMember { waiter, holds, wants }: &DeadlockMember| {
        let mut fields = object([("holds", json!(holds)), ("wants", json!(wants))]);
        fields.extend(waiter.as_ref().map(|waiter| ("waiter".to_owned(), Value::Object(waiter_json(waiter)))));
        Value::Object(fields)
    };
    json!({ "deadlock": deadlock.members.iter().map(member).collect::<Vec<_>>() })
}
