//! The `redlockd watch` command, which streams lock events.

use std::time::Duration;

use clap::Args;
use futures::stream::{self, BoxStream, StreamExt};
use redlock_client::address::Calls;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::watch_request::Scope;
use redlock_proto::{WatchEventKind, WatchRequest, WatchResponse};
use redlock_types::{clock, text};
use tonic::{Response, Status};

use super::{CliError, ClientArgs, ExitCode, retry};
use crate::error::unexpected_response;
use crate::json::{JsonObject, millis};
use crate::output::WriteOutcome;
use redlockd_format::duration::format_proto_duration;
use redlockd_format::holder::owner_label;

/// The minimum time between two streams, which limits the load if each one ends at once.
const STREAM_INTERVAL: Duration = Duration::from_secs(1);

type Events = BoxStream<'static, Result<WatchResponse, Status>>;

/// Arguments of `redlockd watch`.
#[derive(Args, Debug)]
#[command(
    after_help = "The output starts with a `complete` line, which confirms that every lock event \
        from then on is reported. If the stream ends, the command prints a `gap` line and \
        reconnects. It runs until you press Ctrl-C, or no proxy serves it for 10s (exit code 69)."
)]
pub struct WatchArgs {
    /// Lock name [default: all locks]
    name: Option<String>,
    /// Watch all locks whose names have this prefix
    #[arg(long, value_name = "PREFIX", conflicts_with = "name")]
    prefix: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Prints each lock event as it arrives, until stdout is closed or a reconnect fails.
pub async fn run(args: WatchArgs) -> Result<ExitCode, CliError> {
    let scope = args.name.map(Scope::Name).or(args.prefix.map(Scope::Prefix));
    let open = move |calls| open_stream(calls, WatchRequest { scope: scope.clone() });
    let mut events = args.client.call(open.clone()).await?;

    loop {
        let next_stream_at = clock::now() + STREAM_INTERVAL;
        if print_stream(&args.client, events).await? == WriteOutcome::Unread {
            return Ok(ExitCode::DONE);
        }

        clock::sleep_until(next_stream_at).await;
        events = retry::call(&args.client.servers, open.clone()).await?;
    }
}

/// Opens a stream and waits for its first event, because a proxy that is shutting down accepts the
/// call before it fails.
async fn open_stream(calls: Calls, request: WatchRequest) -> Result<Response<Events>, Status> {
    let mut events = LockServiceClient::new(calls).watch(request).await?.into_inner();
    let Some(first) = events.message().await? else {
        return Err(Status::unavailable("the stream ended before its first event"));
    };
    Ok(Response::new(stream::iter([Ok(first)]).chain(events).boxed()))
}

/// Prints the events of one stream, and a gap when it ends. Returns early if stdout is closed.
async fn print_stream(client: &ClientArgs, mut events: Events) -> Result<WriteOutcome, CliError> {
    let detail = loop {
        let event = match events.next().await {
            Some(Ok(event)) => event,
            Some(Err(status)) if crate::error::is_unanswered(&status) => {
                break "the connection broke, or the proxy stopped responding".to_owned();
            }
            Some(Err(status)) => break format!("the stream ended ({})", status.message()),
            None => break "the stream ended".to_owned(),
        };
        if print_event(client, &event)? == WriteOutcome::Unread {
            return Ok(WriteOutcome::Unread);
        }
    };

    let gap = WatchResponse { kind: WatchEventKind::Gap.into(), detail, ..Default::default() };
    print_event(client, &gap)
}

fn print_event(client: &ClientArgs, event: &WatchResponse) -> Result<WriteOutcome, CliError> {
    let text = sentence(event)?;
    client.try_print(event_json(event)?, || text)
}

/// Returns the protobuf name of the event kind, in lowercase and without the enum prefix.
fn kind_name(event: &WatchResponse) -> Result<&'static str, CliError> {
    match event.kind() {
        WatchEventKind::Complete => Ok("complete"),
        WatchEventKind::Gap => Ok("gap"),
        WatchEventKind::Granted => Ok("granted"),
        WatchEventKind::HandedOver => Ok("handed_over"),
        WatchEventKind::Released => Ok("released"),
        WatchEventKind::Expired => Ok("expired"),
        WatchEventKind::Unspecified => Err(unexpected_response()),
    }
}

fn event_json(event: &WatchResponse) -> Result<JsonObject, CliError> {
    let object = JsonObject::new().text("kind", kind_name(event)?);
    let object = match event.kind() {
        WatchEventKind::Complete => object,
        WatchEventKind::Gap => object.text("detail", &event.detail),
        _ => object.text("name", &event.name),
    };
    Ok(object
        .optional("owner", event.ttl.map(|_| event.owner.as_str()))
        .optional("ttl_ms", event.ttl.map(millis)))
}

fn sentence(event: &WatchResponse) -> Result<String, CliError> {
    let word = kind_name(event)?.replace('_', " ");
    let name = text::name(&event.name);

    Ok(match event.kind() {
        WatchEventKind::Complete => format!("{word}: all lock events are reported from now on"),
        WatchEventKind::Gap => {
            format!("{word}: some lock events may have been missed: {}", event.detail)
        }
        _ if event.ttl.is_some() => {
            let owner = owner_label(&event.owner);
            // A drop-in's long hold extends the lock after this event.
            let is_drop_in = redlock_types::owner::is_drop_in(&event.owner);
            let bound = if is_drop_in { "at least " } else { "" };
            format!("{word}: {name} to {owner} for {bound}{}", format_proto_duration(event.ttl))
        }
        _ => format!("{word}: {name}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{assert_json, ms};

    #[test]
    fn event_json_is_stable() {
        for (kind, ttl, expected) in [
            (WatchEventKind::Complete, None, r#"{"kind":"complete"}"#),
            (WatchEventKind::Gap, None, r#"{"kind":"gap","detail":"d"}"#),
            (WatchEventKind::Released, None, r#"{"kind":"released","name":"a"}"#),
            (
                WatchEventKind::HandedOver,
                ms(5),
                r#"{"kind":"handed_over","name":"a","owner":"ann","ttl_ms":5}"#,
            ),
        ] {
            let event = WatchResponse {
                kind: kind.into(),
                name: "a".into(),
                owner: "ann".into(),
                ttl,
                detail: "d".into(),
                ..Default::default()
            };
            assert_json(event_json(&event).unwrap(), expected);
        }
    }
}
