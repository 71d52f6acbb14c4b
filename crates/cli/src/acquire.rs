//! The `redlockd acquire` command, which acquires a lock and prints its lock ID.

use std::cell::Cell;
use std::time::Duration;

use clap::Args;
use redlock_proto::acquire_response::Outcome;
use redlock_proto::granted::Fencing;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::{self as proto, proto_duration};
use redlock_types::{clock, text};

use super::{CliError, ClientArgs, ExitCode, REQUEST_TIMEOUT, unexpected_response};
use crate::json::{JsonObject, millis};
use crate::lock_args::LockArgs;
use crate::output::{self, WriteOutcome};
use crate::{OutputFormat, hold_lookup};
use redlockd_format::duration::{format_proto_duration, from_proto};
use redlockd_format::holder::{hold_terms, other_holders, owner_label};

/// Maximum time that one acquire request waits for the lock. Longer waits are split into several
/// requests, because load balancers close a request that is idle for about a minute.
const WAIT_SLICE: Duration = Duration::from_secs(20);

/// Maximum time that the first acquire request waits if several proxies are configured.
///
/// A proxy reports that it has no quorum only when the wait ends. A short first wait therefore lets
/// the command move on to the next proxy sooner.
const FIRST_WAIT_SLICE: Duration = Duration::from_secs(2);

/// Arguments of `redlockd acquire`.
#[derive(Args, Debug)]
pub struct AcquireArgs {
    /// Lock name, 1 to 512 bytes. Up to 64 names can be given; either all are acquired or none
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Time until the lock expires unless it is renewed, such as 10s [default: the proxy's
    /// limits.default_ttl]
    #[arg(long, value_parser = crate::duration_flag::parse, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// Wait up to this long if the lock is held
    #[arg(short, long, value_parser = crate::duration_flag::parse, default_value = "0s", value_name = "DURATION")]
    wait: Duration,
    #[command(flatten)]
    lock: LockArgs,
    /// Print only the lock ID, as in `REDLOCK_LOCK_ID=$(redlockd acquire -q NAME) || exit`
    #[arg(short, long, conflicts_with = "output")]
    quiet: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Acquires the lock and prints its lock ID and fencing token. If another client holds the lock,
/// prints that holder instead.
pub async fn run(args: AcquireArgs) -> Result<ExitCode, CliError> {
    let name = args.names.join(", ");
    let token = match args.lock.best_effort_token {
        true => proto::TokenRequirement::BestEffort,
        false => proto::TokenRequirement::Required,
    };
    let request = proto::AcquireRequest {
        name: args.names.first().cloned().unwrap_or_default(),
        more_names: args.names.iter().skip(1).cloned().collect(),
        subtree: args.lock.subtree,
        ttl: args.ttl.map(proto_duration),
        owner: args.lock.owner(),
        token: token.into(),
        slots: args.lock.slots.unwrap_or_default(),
        reason: args.lock.reason,
        take_over: args.lock.take_over,
        mode: match (args.lock.shared, args.lock.subtree || args.names.len() > 1) {
            (true, _) => proto::LockMode::Shared,
            (false, true) => proto::LockMode::All,
            (false, false) => proto::LockMode::Unspecified,
        }
        .into(),
        ..Default::default()
    };
    match send_acquire(&args.client, request, args.wait).await? {
        Outcome::Granted(granted) => {
            let written = match args.quiet {
                true => output::lines(&granted.lock_id).map_err(CliError::output),
                false => {
                    let slot = args.lock.slots.map(|_| granted.slot);
                    args.client.try_print(granted_json(&args.names, slot, &granted), || {
                        granted_text(&name, slot, &granted)
                    })
                }
            };
            if written.as_ref().is_ok_and(|written| *written == WriteOutcome::Yes) {
                return Ok(ExitCode::DONE);
            }
            // Without the lock ID the caller could never release the lock, so release it here.
            let release = proto::ReleaseRequest { lock_id: granted.lock_id, ..Default::default() };
            args.client
                .call(async |calls| LockServiceClient::new(calls).release(release.clone()).await)
                .await?;
            Err(written.err().unwrap_or_else(|| {
                CliError::output(
                    "standard output was closed before the lock ID could be printed; the lock was \
                     released"
                        .to_owned(),
                )
            }))
        }
        Outcome::Contended(_) if args.quiet => Ok(ExitCode::CONFLICT),
        Outcome::Contended(contended) => {
            Ok(print_contended(&args.client, &args.names, &contended).await)
        }
    }
}

/// Sends an acquire request, and waits up to `wait` for the lock.
///
/// A long wait is split into several requests. This avoids the idle timeouts of load balancers, and
/// lets the command switch away from a proxy that has no quorum.
pub(crate) async fn send_acquire(
    client: &ClientArgs,
    request: proto::AcquireRequest,
    wait: Duration,
) -> Result<Outcome, CliError> {
    let (began, mut proxy, mut attempt) = (clock::now(), 0, 0);
    let left = || wait.saturating_sub(clock::now() - began);
    let request = proto::AcquireRequest { request_id: request_id().to_vec().into(), ..request };
    let slice = Cell::new(if client.proxies()?.len() > 1 { FIRST_WAIT_SLICE } else { WAIT_SLICE });
    let mut send = async |calls| {
        attempt += 1;
        // A takeover needs a wait, even at the last proxy.
        let wait =
            Some(proto_duration(left().min(slice.get()).max(wait.min(Duration::from_millis(1)))));
        let further_wait = Some(left().saturating_sub(slice.get()).min(proto::UNLIMITED_WAIT))
            .filter(|further| !further.is_zero())
            .map(proto_duration);
        let waited = (attempt > 1).then(|| proto_duration(clock::now() - began));
        LockServiceClient::new(calls)
            .acquire(proto::AcquireRequest {
                attempt,
                wait,
                waited,
                further_wait,
                ..request.clone()
            })
            .await
    };
    loop {
        let (sent, is_last) = (clock::now(), left() <= slice.get());
        let outcome =
            client.call_from(proxy, left(), WAIT_SLICE + REQUEST_TIMEOUT, &mut send).await;
        // A proxy ends a wait early if it has become pointless.
        let goes_on = !is_last && !left().is_zero() && clock::now() - sent >= slice.get() / 2;
        match outcome.map(|(index, response)| (index, response.outcome)) {
            Ok((index, Some(Outcome::Contended(_)))) if goes_on => {
                proxy = index;
                slice.set(WAIT_SLICE);
            }
            Err(error) if goes_on && error.code == ExitCode::UNAVAILABLE => {}
            outcome => return outcome?.1.ok_or_else(unexpected_response),
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a command has no `Env` to supply randomness")]
fn request_id() -> [u8; 16] {
    rand::random()
}

/// Prints who holds the lock that was requested under `names`, and returns the exit code.
pub(crate) async fn print_contended(
    client: &ClientArgs,
    names: &[String],
    contended: &proto::Contended,
) -> ExitCode {
    let mut hold_left = from_proto(contended.hold_left);
    if hold_left.is_some() && client.output == OutputFormat::Text {
        let hold = hold_lookup::find(
            &client.servers,
            if contended.name.is_empty() { &names[0] } else { &contended.name },
        )
        .await;
        hold_left =
            hold.filter(|hold| hold.owner == contended.owner).map(|hold| hold.left).or(hold_left);
    }
    client.print(contended_json(&names[0], contended), || {
        let (name, owner) = (names.join(", "), owner_label(&contended.owner));
        let name = text::name(if contended.name.is_empty() { &name } else { &contended.name });
        let terms = match hold_left {
            Some(left) => format!(" {}", hold_terms(left, &contended.reason)),
            None => format!(
                "; expires in {} unless renewed",
                format_proto_duration(contended.retry_after)
            ),
        };
        let line = match contended.place_in_line {
            0 => String::new(),
            before => format!("; waiters ahead of you in the queue: {before}"),
        };
        format!(
            "contended: {name} is held by {owner}{}{terms}{line}",
            other_holders(contended.holders as usize)
        )
    });
    ExitCode::CONFLICT
}

/// Builds the JSON output for an acquire that failed because another client holds the lock.
///
/// If the proxy's response does not name the held lock, the output uses `first_name`, the first
/// requested lock name.
fn contended_json(first_name: &str, contended: &proto::Contended) -> JsonObject {
    JsonObject::new()
        .text("outcome", "contended")
        .text("name", if contended.name.is_empty() { first_name } else { &contended.name })
        .text("owner", &contended.owner)
        .millis("retry_after_ms", contended.retry_after)
        .field("place_in_line", contended.place_in_line)
        .unless_default("holders", contended.holders)
        .optional("expected_wait_ms", contended.expected_wait.map(millis))
        .optional("hold_left_ms", contended.hold_left.map(millis))
        .optional("reason", contended.hold_left.map(|_| contended.reason.as_str()))
}

fn granted_json(names: &[String], slot: Option<u32>, granted: &proto::Granted) -> JsonObject {
    let object = JsonObject::new()
        .text("outcome", "granted")
        .text("name", &names[0])
        .text("lock_id", &granted.lock_id)
        .optional("names", (names.len() > 1).then_some(names))
        .optional("slot", slot);
    let object = match &granted.fencing {
        Some(Fencing::FencingToken(token)) => object.field("fencing_token", *token),
        Some(Fencing::NoToken(why)) => {
            object.field("no_token", JsonObject::new().text("reason", &why.reason))
        }
        None => object,
    };
    object.millis("validity_ms", granted.validity).millis("served_for_ms", granted.served_for)
}

fn granted_text(name: &str, slot: Option<u32>, granted: &proto::Granted) -> String {
    let slot = slot.map(|slot| format!("\n  slot           {slot}")).unwrap_or_default();
    let token = match &granted.fencing {
        Some(Fencing::FencingToken(token)) => token.to_string(),
        Some(Fencing::NoToken(why)) => format!("none: {}", why.reason),
        None => "none".to_owned(),
    };
    format!(
        "granted: {}{slot}\n  valid for      {}\n  fencing token  {token}\n  lock id        {}",
        text::name(name),
        format_proto_duration(granted.validity),
        granted.lock_id
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{assert_json, ms};

    #[test]
    fn granted_json_is_stable() {
        let names = ["a".to_owned(), "b".to_owned()];
        let granted = |fencing| proto::Granted {
            lock_id: "id".into(),
            fencing,
            validity: ms(900),
            served_for: ms(2),
            ..Default::default()
        };
        assert_json(
            granted_json(&names, Some(0), &granted(Some(Fencing::FencingToken(7)))),
            r#"{"outcome":"granted","name":"a","lock_id":"id","names":["a","b"],"slot":0,"fencing_token":7,
                "validity_ms":900,"served_for_ms":2}"#,
        );
        let no_token = Fencing::NoToken(proto::NoToken { reason: "down".into() });
        assert_json(
            granted_json(&names[..1], None, &granted(Some(no_token))),
            r#"{"outcome":"granted","name":"a","lock_id":"id","no_token":{"reason":"down"},
                "validity_ms":900,"served_for_ms":2}"#,
        );
        assert_json(
            granted_json(&names[..1], None, &proto::Granted::default()),
            r#"{"outcome":"granted","name":"a","lock_id":"","validity_ms":0,"served_for_ms":0}"#,
        );
    }

    #[test]
    fn contended_json_is_stable() {
        assert_json(
            contended_json("a", &proto::Contended::default()),
            r#"{"outcome":"contended","name":"a","owner":"","retry_after_ms":0,"place_in_line":0}"#,
        );
        let mut contended = proto::Contended {
            name: "b".into(),
            owner: "ann".into(),
            holders: 2,
            ..Default::default()
        };
        (contended.retry_after, contended.expected_wait, contended.place_in_line) =
            (ms(5), ms(6), 3);
        assert_json(
            contended_json("a", &contended),
            r#"{"outcome":"contended","name":"b","owner":"ann","retry_after_ms":5,"place_in_line":3,"holders":2,
                "expected_wait_ms":6}"#,
        );
    }
}
