//! The `redlockd whoami` command, which shows the client's identity and permissions.

use clap::Args;
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{WhoAmIRequest, WhoAmIResponse};

use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::REQUEST_TIMEOUT;
use crate::json::JsonObject;

/// Arguments of `redlockd whoami`.
#[derive(Args, Debug)]
pub struct WhoAmIArgs {
    #[command(flatten)]
    client: ClientArgs,
}

/// Prints the identity and permissions that the proxy assigns to this client's credentials.
pub async fn run(args: WhoAmIArgs) -> Result<ExitCode, CliError> {
    let calls = args.client.connect(REQUEST_TIMEOUT).await?;
    let me = OperatorServiceClient::new(calls).who_am_i(WhoAmIRequest {}).await?.into_inner();
    args.client.try_print(identity_json(&me), || identity_text(&me))?;
    Ok(if me.unknown.is_empty() { ExitCode::DONE } else { ExitCode::NOT_ALLOWED })
}

fn identity_json(me: &WhoAmIResponse) -> JsonObject {
    JsonObject::new()
        .text("identity", &me.identity)
        .text("unknown", &me.unknown)
        .field("lock", me.lock.as_slice())
        .field("see", me.see.as_slice())
        .field("force", me.force.as_slice())
        .field("operate", me.operate)
}

fn identity_text(me: &WhoAmIResponse) -> String {
    if !me.unknown.is_empty() {
        return format!("unknown: {}", me.unknown);
    }

    let who = if me.identity.is_empty() {
        "anonymous (this proxy has no access file)"
    } else {
        &me.identity
    };
    let operate = if me.operate { "yes" } else { "no" };
    let lock = patterns_text(&me.lock);
    let see = patterns_text(&[&me.see[..], &me.lock].concat());
    let force = patterns_text(&me.force);

    format!("{who}\nlock     {lock}\nsee      {see}\nforce    {force}\noperate  {operate}")
}

fn patterns_text(patterns: &[String]) -> String {
    if patterns.is_empty() { "nothing".to_owned() } else { patterns.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::assert_json;

    #[test]
    fn identity_json_is_stable() {
        let me = WhoAmIResponse {
            identity: "ops".into(),
            unknown: "u".into(),
            lock: vec!["a".into()],
            see: vec!["b".into()],
            force: vec!["c".into()],
            operate: true,
            max_hold: None,
        };
        assert_json(
            identity_json(&me),
            r#"{"identity":"ops","unknown":"u","lock":["a"],"see":["b"],"force":["c"],"operate":true}"#,
        );
    }
}
