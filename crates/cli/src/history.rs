//! The `redlockd history` command, which merges recent lock events from several proxies.

use std::collections::BTreeSet;
use std::time::SystemTime;

use clap::{Args, value_parser};
use futures::future::join_all;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use redlock_client::address::Calls;
use redlock_client::connection::OpenError;
use redlock_proto::history_request::Scope;
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{HistoryEvent, HistoryEventKind, HistoryRequest, HistoryResponse, duration};
use redlock_types::clock;
use redlock_types::text;

use super::table::{Alignment, Table};
use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::{OutputFormat, REQUEST_TIMEOUT};
use crate::json::JsonObject;
use crate::output;
use crate::wall_time::{day, time_of_day, wall_clock};
use redlockd_format::history::{EventText, describe_event, kind_name};
use redlockd_format::holder::owner_label;

/// Arguments of `redlockd history`.
#[derive(Args, Debug)]
#[command(
    after_help = "Each proxy remembers the last 16 events of each lock that it has handled, until \
        it restarts. For a complete history, list every proxy in --server. All listed proxies are \
        queried, and their timestamps are converted to this machine's clock."
)]
pub struct HistoryArgs {
    /// Lock name [default: all locks]
    name: Option<String>,
    /// Show all locks whose names have this prefix
    #[arg(long, value_name = "PREFIX", conflicts_with = "name")]
    prefix: Option<String>,
    /// Show only events since this time: a duration such as 15m, a date, or a time such as
    /// 2026-12-23T03:35:00+01:00 (UTC without an offset)
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_since(text, wall_clock()))]
    since: Option<SystemTime>,
    /// Maximum number of events to fetch from each proxy, 1 to 1000 [default: 100, or 1000 with
    /// --since]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_000))]
    limit: Option<u32>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Parses the value of `--since`: a duration before `now`, or a past date or time.
fn parse_since(text: &str, now: SystemTime) -> Result<SystemTime, String> {
    if let Ok(ago) = crate::duration_flag::parse(text) {
        return Ok(now.checked_sub(ago).unwrap_or(SystemTime::UNIX_EPOCH));
    }

    let time = parse_timestamp(text);
    match time.and_then(SystemTime::try_from) {
        Ok(time) if time > now => Err(format!(
            "the time is in the future; it is now {}",
            humantime::format_rfc3339_seconds(now)
        )),
        Ok(time) => Ok(time),
        Err(_) => {
            Err("use a duration such as 15m, a date, or a time such as 2026-12-23T03:35:00Z"
                .to_owned())
        }
    }
}

/// Parses a date or a time. Without an offset, it is in UTC.
fn parse_timestamp(text: &str) -> Result<Timestamp, jiff::Error> {
    if let Ok(timestamp) = text.parse() {
        return Ok(timestamp);
    }
    let civil: DateTime = text.parse()?;
    Ok(civil.to_zoned_datetime(TimeZone::UTC)?.timestamp())
}

/// The recent lock events that one proxy returned.
struct ProxyHistory {
    proxy: String,
    /// Estimated time on this machine's clock at which the proxy sent these events.
    at: SystemTime,
    since: SystemTime,
    is_restricted: bool,
    events: Vec<HistoryEvent>,
}

/// A history event with its local timestamp and the proxy that recorded it.
#[derive(Clone, Copy)]
struct TimedEvent<'a> {
    at: SystemTime,
    proxy: &'a str,
    event: &'a HistoryEvent,
}

/// Prints the merged history of all proxies that respond. Fails only if none responds.
pub async fn run(args: HistoryArgs) -> Result<ExitCode, CliError> {
    let scope = args.name.clone().map(Scope::Name).or(args.prefix.clone().map(Scope::Prefix));
    let request = HistoryRequest {
        scope,
        limit: args.limit.unwrap_or(if args.since.is_some() { 1_000 } else { 100 }),
    };

    let proxies = args.client.connect_all(REQUEST_TIMEOUT).await?;
    let queries = proxies
        .into_iter()
        .map(async |(proxy, calls)| (proxy, fetch_history(calls, request.clone()).await));
    let mut all = Vec::new();
    let mut failures = Vec::new();
    for (proxy, result) in join_all(queries).await {
        match result {
            Ok(history) => all.push(history),
            Err(failure) => failures.push((proxy, failure)),
        }
    }

    if all.is_empty() {
        let code = failures.first().map_or(ExitCode::UNAVAILABLE, |(_, failure)| failure.code);
        let text = failures
            .iter()
            .map(|(proxy, failure)| format!("{proxy}: {failure}"))
            .collect::<Vec<_>>()
            .join("; ");
        return Err(CliError::new(code, text));
    }

    // Filter after merging, because earlier events can refute an expiry.
    let mut events = merge_events(&all);
    if let Some(since) = args.since {
        events.retain(|event| event.at >= since);
    }

    match args.client.output {
        OutputFormat::Json => output::objects(events.iter().map(|timed| event_json(timed).into())),
        OutputFormat::Text if events.is_empty() && args.since.is_some() => {
            output::lines("no lock events have been recorded since that time")
        }
        OutputFormat::Text => output::lines(&history_text(&events, args.name.is_some())),
    }
    .map_err(CliError::output)?;

    report_gaps(&all, &failures, args.since);
    Ok(ExitCode::DONE)
}

async fn fetch_history(
    calls: Result<Calls, OpenError>,
    request: HistoryRequest,
) -> Result<ProxyHistory, CliError> {
    let calls = calls.map_err(|error| CliError::new(ExitCode::UNAVAILABLE, error.text))?;
    let sent_at = clock::now();
    let response = OperatorServiceClient::new(calls).history(request).await?;

    // Assume that the proxy responded halfway through the round trip.
    let at = wall_clock() - (clock::now() - sent_at) / 2;
    Ok(ProxyHistory::new(response.into_inner(), at))
}

/// Prints each reason why events after `since` may be missing.
fn report_gaps(all: &[ProxyHistory], failures: &[(String, CliError)], since: Option<SystemTime>) {
    for (proxy, failure) in failures {
        output::note(format_args!(
            "events from proxy {proxy} are missing because it could not be queried: {failure}"
        ));
    }

    if all.iter().any(|history| history.is_restricted) {
        output::note(
            "results may be incomplete: only locks that you have permission to see are included",
        );
    }

    if let Some(shortest) = all.iter().max_by_key(|history| history.since)
        && since.is_none_or(|since| shortest.since >= since)
    {
        let day = day(shortest.since);
        let time = time_of_day(shortest.since);
        let to_the_second = time.split('.').next().unwrap_or_default();
        output::note(format_args!(
            "the history of proxy {} may be incomplete before {day} {to_the_second} UTC",
            shortest.proxy
        ));
    }
}

impl ProxyHistory {
    fn new(response: HistoryResponse, at: SystemTime) -> Self {
        Self {
            proxy: response.proxy,
            at,
            since: at - duration(response.reaches_back),
            is_restricted: response.restricted,
            events: response.events,
        }
    }

    fn events(&self) -> impl Iterator<Item = TimedEvent<'_>> {
        self.events.iter().map(|event| TimedEvent {
            at: self.at - duration(event.ago),
            proxy: &self.proxy,
            event,
        })
    }
}

/// Merges the lock events of all proxies in chronological order.
///
/// Omits the `unrenewed` and `expired` events of a lease that has continued at another proxy.
fn merge_events(all: &[ProxyHistory]) -> Vec<TimedEvent<'_>> {
    let events: Vec<TimedEvent<'_>> = all.iter().flat_map(ProxyHistory::events).collect();
    let mut merged: Vec<TimedEvent<'_>> =
        events.iter().filter(|event| !is_unconfirmed_expiry(event, &events)).copied().collect();
    merged.sort_by_key(|timed| timed.at);
    merged
}

/// Returns whether other events supersede an `unrenewed` or `expired` event.
///
/// The client may have moved the lease to another proxy, or released it there. A proxy of version
/// 0.2.0 reports even that as an expiry.
fn is_unconfirmed_expiry(expired: &TimedEvent<'_>, all: &[TimedEvent<'_>]) -> bool {
    use HistoryEventKind::{Adopted, Expired, Granted, HandedOver, Released, Unrenewed};
    let lease = &expired.event.lease;
    if !matches!(expired.event.kind(), Expired | Unrenewed) {
        return false;
    }

    let was_adopted =
        all.iter().any(|other| other.event.kind() == Adopted && other.event.detail == *lease);
    if was_adopted {
        return true;
    }

    let mut granted_by = BTreeSet::new();
    let mut expired_at = BTreeSet::new();
    for other in all.iter().filter(|other| other.event.lease == *lease) {
        match other.event.kind() {
            Released => return true,
            Expired | Unrenewed if other.at > expired.at => return true,
            Expired | Unrenewed => {
                expired_at.insert(other.proxy);
            }
            Granted | HandedOver | Adopted => {
                granted_by.insert(other.proxy);
            }
            _ => {}
        }
    }
    !granted_by.is_subset(&expired_at)
}

fn event_json(timed: &TimedEvent<'_>) -> JsonObject {
    let TimedEvent { at, proxy, event } = timed;
    JsonObject::new()
        .field("kind", kind_name(event))
        .text("name", &event.name)
        .field("time", humantime::format_rfc3339_millis(*at).to_string())
        .millis("ago_ms", event.ago)
        .text("owner", &event.owner)
        .text("lease", &event.lease)
        .optional("fencing_token", event.fencing_token)
        .millis("lasted_ms", event.lasted)
        .text("detail", &event.detail)
        .field("count", event.count)
        .text("proxy", proxy)
}

const TABLE: Table = Table::wrapping(&[(12, Alignment::Left), (11, Alignment::Left)]);

/// Formats one line per event, under a heading for each day. `omit_name` leaves out the lock name.
fn history_text(events: &[TimedEvent<'_>], omit_name: bool) -> String {
    let mut lines = Vec::new();
    if events.is_empty() {
        lines.push("no lock events have been recorded".to_owned());
    }

    let mut before = String::new();
    for timed in events {
        let day = day(timed.at);
        if day != before {
            lines.push(format!("{day} UTC"));
            before = day;
        }
        lines.push(event_row(timed, omit_name));
    }
    lines.join("\n")
}

/// Formats an event as a table row. `omit_name` leaves out the lock name.
fn event_row(TimedEvent { at, proxy, event }: &TimedEvent<'_>, omit_name: bool) -> String {
    let EventText { kind, before_owner, after_owner, detail } = describe_event(event, proxy);
    let name = if omit_name { String::new() } else { format!("{} ", text::name(&event.name)) };
    let owner = match event.owner.is_empty() && !event.lease.is_empty() {
        true => format!("lease {}", event.lease),
        false => owner_label(&event.owner).to_owned(),
    };
    let separator = match event.kind() {
        _ if detail.is_empty() => "",
        // The detail of a revocation starts with "by" and continues the sentence.
        HistoryEventKind::Revoked => " ",
        _ => ": ",
    };

    let description = format!("{name}{before_owner} {owner}{after_owner}{separator}{detail}");
    TABLE.row(&[&time_of_day(*at), &kind, &description])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::test_support::{assert_json, ms};

    /// Builds proxy histories from `(proxy, event kind, lease ID, seconds ago)` tuples.
    fn events(specs: &[(&str, HistoryEventKind, &str, i64)]) -> Vec<ProxyHistory> {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let mut proxies: Vec<&str> = specs.iter().map(|(proxy, ..)| *proxy).collect();
        proxies.dedup();
        let of = |proxy: &str| {
            let of = specs.iter().filter(|(through, ..)| *through == proxy);
            let event = |(_, kind, lease, ago): &(&str, HistoryEventKind, &str, i64)| {
                let ago = Some(prost_types::Duration { seconds: *ago, nanos: 0 });
                let (lease, detail) = lease.split_once(" was ").unwrap_or((lease, ""));
                let (lease, detail) = (lease.to_owned(), detail.to_owned());
                HistoryEvent {
                    kind: (*kind).into(),
                    ago,
                    lease,
                    detail,
                    count: 1,
                    ..HistoryEvent::default()
                }
            };
            ProxyHistory {
                proxy: proxy.to_owned(),
                at: now,
                since: now,
                is_restricted: false,
                events: of.map(event).collect(),
            }
        };
        proxies.into_iter().map(of).collect()
    }

    fn kinds(all: &[ProxyHistory]) -> Vec<String> {
        merge_events(all)
            .iter()
            .map(|happened| format!("{} {}", happened.proxy, kind_name(happened.event)))
            .collect()
    }

    #[test]
    fn lease_continued_at_another_proxy_is_not_reported_as_expired() {
        use HistoryEventKind::{Adopted, Expired, Granted, Released, Unrenewed};
        let moved = [("p", Granted, "1", 30), ("p", Unrenewed, "1", 20), ("q", Released, "1", 25)];
        assert_eq!(kinds(&events(&moved[..2])), ["p granted", "p unrenewed"]);
        assert_eq!(kinds(&events(&moved)), ["p granted", "q released"]);

        let expired = [("p", Granted, "1", 30), ("p", Expired, "1", 20)];
        assert_eq!(kinds(&events(&expired)), ["p granted", "p expired"]);
        let with = |more: &[(&'static str, HistoryEventKind, &'static str, i64)]| {
            kinds(&events(&[&expired[..], more].concat()))
        };
        assert_eq!(with(&[("q", Released, "1", 25)]), ["p granted", "q released"]);
        assert_eq!(with(&[("q", Adopted, "2 was 1", 25)]), ["p granted", "q adopted"]);
        assert_eq!(
            with(&[("q", Adopted, "1", 25)]),
            ["p granted", "q adopted"],
            "the lease may still be held"
        );
        assert_eq!(
            with(&[("q", Adopted, "1", 25), ("q", Expired, "1", 9)]),
            ["p granted", "q adopted", "q expired"]
        );
        assert_eq!(
            with(&[("q", Granted, "3", 20)]),
            ["p granted", "p expired", "q granted"],
            "a different lease does not cancel the expiry"
        );
    }

    #[test]
    fn since_is_a_duration_or_a_past_time() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        assert_eq!(parse_since("1970-01-02", at(90_000)), Ok(at(86_400)));
        for text in
            ["15m", "1970-01-01T00:45:00Z", "1970-01-01 00:45:00", "1970-01-01T01:45:00+01:00"]
        {
            assert_eq!(parse_since(text, at(3_600)), Ok(at(2_700)), "{text}");
        }
        assert!(
            parse_since("1970-01-01T02:00:00Z", at(3_600))
                .unwrap_err()
                .contains("it is now 1970-01-01T01:00:00Z")
        );
        assert!(parse_since("yesterday", at(3_600)).unwrap_err().contains("such as 15m"));
    }

    #[test]
    fn event_json_is_stable() {
        let json = |event| {
            event_json(&TimedEvent { at: SystemTime::UNIX_EPOCH, proxy: "p", event: &event })
        };
        assert_json(
            json(HistoryEvent::default()),
            r#"{"kind":"unspecified","name":"","time":"1970-01-01T00:00:00.000Z","ago_ms":0,"owner":"","lease":"",
                "lasted_ms":0,"detail":"","count":0,"proxy":"p"}"#,
        );
        let event = HistoryEvent {
            kind: HistoryEventKind::HandedOver.into(),
            name: "a".into(),
            ago: ms(5),
            owner: "ann".into(),
            lease: "l".into(),
            fencing_token: Some(7),
            lasted: ms(6),
            detail: "d".into(),
            count: 1,
        };
        assert_json(
            json(event),
            r#"{"kind":"handed_over","name":"a","time":"1970-01-01T00:00:00.000Z","ago_ms":5,"owner":"ann","lease":"l",
                "fencing_token":7,"lasted_ms":6,"detail":"d","count":1,"proxy":"p"}"#,
        );
    }
}
