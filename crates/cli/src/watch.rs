//! The `redlockd watch` command, which streams lock events.

use std::time::Duration;

use clap::Args;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::watch_request::Scope;
use redlock_proto::{WatchEventKind, WatchRequest, WatchResponse};
use redlock_types::text;

use super::{CliError, ClientArgs, ExitCode, REQUEST_TIMEOUT, unexpected_response};
use crate::json::{JsonObject, millis};
use crate::output::WriteOutcome;
use redlockd_format::duration::format_proto_duration;
use redlockd_format::holder::owner_label;

/// Arguments of `redlockd watch`.
#[derive(Args, Debug)]
#[command(
    after_help = "The output starts with a `complete` line, which confirms that every lock event \
        from then on is reported. The command runs until you press Ctrl-C or the proxy stops (exit \
        code 69)."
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

/// Prints each lock event as it arrives, until the stream ends or stdout is closed.
pub async fn run(args: WatchArgs) -> Result<ExitCode, CliError> {
    let scope = args.name.map(Scope::Name).or(args.prefix.map(Scope::Prefix));
    let mut client =
        LockServiceClient::new(args.client.connect(Duration::ZERO, REQUEST_TIMEOUT).await?);
    let mut events = client.watch(WatchRequest { scope }).await?.into_inner();

    while let Some(event) = events.message().await? {
        let fields = event_json(&event)?;
        let text = sentence(&event)?;
        if args.client.try_print(fields, || text)? == WriteOutcome::Unread {
            break;
        }
    }
    Ok(ExitCode::DONE)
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
            format!("{word}: {name} to {owner} for {}", format_proto_duration(event.ttl))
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
