//! The `redlockd list` command, which lists held locks.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, value_parser};
use redlock_client::address::Calls;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{HeldLock, ListRequest, ListWaitsRequest};
use redlock_types::text;
use tonic::Status;

use super::table::{Alignment, Table, wrapped};
use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::OutputFormat;
use crate::json::JsonObject;
use crate::output;
use redlockd_format::duration::{format_proto_duration, from_proto};
use redlockd_format::holder::{end_time, holders_cell, listed_hold_terms};

/// Timeout for one page of results. It is long because a sorted page scans all keys on the nodes.
const PAGE_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum number of sorted pages to request for `--limit`.
///
/// Each sorted page scans all keys. For more pages, one unordered listing of all locks is cheaper.
const MAX_SORTED_PAGES: u32 = 4;

/// Arguments of `redlockd list`.
#[derive(Args, Debug)]
#[command(
    after_help = "The list is not a snapshot: a lock that is acquired or released while this \
        command runs may or may not appear. A lock that is found on fewer than a quorum of nodes \
        is listed only if other nodes are unreachable or may have lost their data."
)]
pub struct ListArgs {
    /// List only locks whose names have this prefix [default: all names]
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// List only locks held by this owner, as set with `acquire --owner` or `run --owner`
    #[arg(long, default_value = "", hide_default_value = true, value_name = "LABEL")]
    owner: String,
    /// List only locks held by a client on this host, such as web-3 for the owner app@web-3:4711
    #[arg(long, default_value = "", hide_default_value = true, value_name = "HOST")]
    host: String,
    /// Approximate number of locks to fetch per request, 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=1_000))]
    page_size: u32,
    /// Maximum number of locks to list [default: all]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    limit: Option<u32>,
    #[command(flatten)]
    client: ClientArgs,
}

/// The locks collected from the `List` pages fetched so far.
#[derive(Default)]
struct Listing {
    locks: BTreeMap<String, HeldLock>,
    is_restricted: bool,
}

impl Listing {
    /// Adds the locks of one page, and keeps only the first `limit` in name order. Duplicates,
    /// which an unordered listing can return, are merged.
    fn add(&mut self, locks: Vec<HeldLock>, limit: usize) {
        for lock in locks {
            self.locks.insert(lock.name.clone(), lock);
            if self.locks.len() > limit {
                self.locks.pop_last();
            }
        }
    }
}

/// Prints the held locks, sorted by name.
pub async fn run(args: ListArgs) -> Result<ExitCode, CliError> {
    let calls = args.client.connect(PAGE_TIMEOUT).await?;
    let mut client = LockServiceClient::new(calls.clone());

    let limit = args.limit.unwrap_or(u32::MAX);
    let request = ListRequest {
        prefix: args.prefix.clone(),
        page_size: args.page_size.min(limit),
        page_token: String::new(),
        owner: args.owner,
        host: args.host,
        unordered: limit > MAX_SORTED_PAGES * args.page_size,
    };
    let Listing { mut locks, is_restricted } = fetch(&mut client, request, limit as usize).await?;

    match args.client.output {
        OutputFormat::Json => output::objects(locks.values().map(|lock| lock_json(lock).into())),
        OutputFormat::Text => {
            count_waiters_at_all_proxies(calls, args.prefix, &mut locks).await;
            output::lines(&locks_text(&locks, limit as usize))
        }
    }
    .map_err(CliError::output)?;

    if is_restricted {
        output::note(
            "results may be incomplete: only locks that you have permission to see are included",
        );
    }
    Ok(ExitCode::DONE)
}

fn locks_text(locks: &BTreeMap<String, HeldLock>, limit: usize) -> String {
    let mut lines = vec![header_row()];
    lines.extend(locks.values().map(row));

    let noun = if locks.len() == 1 { "lock" } else { "locks" };
    let more =
        if locks.len() == limit { "; stopped at --limit, so more locks may exist" } else { "" };
    lines.push(format!("{} {noun}{more}", locks.len()));
    lines.join("\n")
}

/// Returns all held locks whose names start with `prefix`, sorted by name.
pub(crate) async fn with_prefix(
    client: &ClientArgs,
    prefix: String,
) -> Result<Vec<HeldLock>, CliError> {
    let mut service = LockServiceClient::new(client.connect(PAGE_TIMEOUT).await?);
    let request = ListRequest { prefix, page_size: 1_000, unordered: true, ..Default::default() };
    Ok(fetch(&mut service, request, usize::MAX).await?.locks.into_values().collect())
}

/// Fetches pages until the first `limit` locks are known.
async fn fetch(
    client: &mut LockServiceClient<Calls>,
    mut request: ListRequest,
    limit: usize,
) -> Result<Listing, Status> {
    let mut listing = Listing::default();
    loop {
        let page = client.list(request.clone()).await?.into_inner();
        listing.add(page.locks, limit);
        listing.is_restricted |= page.restricted;

        let has_enough = !request.unordered && listing.locks.len() == limit;
        if page.next_page_token.is_empty() || has_enough {
            return Ok(listing);
        }
        request.page_token = page.next_page_token;
    }
}

fn lock_json(lock: &HeldLock) -> JsonObject {
    let hold = from_proto(lock.hold_ends_in).map(|ends_in| {
        let times = JsonObject::new()
            .millis("hold_left_ms", lock.hold_left)
            .text("until", &end_time(ends_in));
        times.reason(&lock.reason).text("identity", &lock.identity)
    });

    JsonObject::new()
        .text("name", &lock.name)
        .text("owner", &lock.owner)
        .millis("time_left_ms", lock.time_left)
        .optional("fencing_token", lock.fencing_token)
        .field("waiters", lock.waiters)
        .field("nodes", lock.nodes)
        .text("lease", &lock.lease)
        .field("revoked", lock.revoked)
        .unless_default("holders", lock.holders)
        .unless_default("waiting", lock.waiting)
        .merge(hold)
}

const TABLE: Table = Table::wrapping(&[
    (32, Alignment::Left),
    (25, Alignment::Left),
    (7, Alignment::Right),
    (5, Alignment::Right),
    (7, Alignment::Right),
]);

/// Raises each lock's number of waiters from this proxy's to that of all proxies. Changes nothing if
/// the proxy cannot report its wait queues.
async fn count_waiters_at_all_proxies(
    calls: Calls,
    prefix: String,
    locks: &mut BTreeMap<String, HeldLock>,
) {
    let request = ListWaitsRequest { prefix, limit: u32::MAX };
    let Ok(response) = OperatorServiceClient::new(calls).list_waits(request).await else { return };
    for queue in response.into_inner().lines {
        if let Some(lock) = locks.get_mut(&queue.name) {
            lock.waiters = lock.waiters.max(queue.waiters);
        }
    }
}

fn header_row() -> String {
    TABLE.row(&["NAME", "OWNER", "LEFT", "NODES", "WAITERS"])
}

fn row(lock: &HeldLock) -> String {
    let left = format_proto_duration(lock.hold_ends_in.or(lock.time_left));
    let nodes = lock.nodes.to_string();
    let waiters = lock.waiters.to_string();
    let row = TABLE.row(&[&text::name(&lock.name), &holders_cell(lock), &left, &nodes, &waiters]);

    match listed_hold_terms(lock) {
        Some(terms) => format!("{row}\n  {}", wrapped(&terms, 2)),
        None => row,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{assert_json, ms};

    #[test]
    fn pages_are_sorted_and_deduplicated() {
        let lock = |name: &str| HeldLock { name: name.into(), ..HeldLock::default() };
        let mut listing = Listing::default();
        listing.add(["d", "b"].map(lock).into(), 2);
        listing.add(["b", "c"].map(lock).into(), 2);
        assert_eq!(Vec::from_iter(listing.locks.keys()), ["b", "c"]);
    }

    #[test]
    fn lock_json_is_stable() {
        assert_json(
            lock_json(&HeldLock::default()),
            r#"{"name":"","owner":"","time_left_ms":0,"waiters":0,"nodes":0,"lease":"","revoked":false}"#,
        );
        let lock = HeldLock {
            name: "a".into(),
            owner: "ann".into(),
            time_left: ms(5),
            fencing_token: Some(7),
            waiters: 1,
            nodes: 3,
            lease: "l".into(),
            revoked: true,
            holders: 2,
            ..HeldLock::default()
        };
        assert_json(
            lock_json(&lock),
            r#"{"name":"a","owner":"ann","time_left_ms":5,"fencing_token":7,"waiters":1,"nodes":3,"lease":"l",
                "revoked":true,"holders":2}"#,
        );
    }
}
