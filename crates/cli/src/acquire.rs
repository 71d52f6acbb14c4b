//! The `redlockd acquire` command, which acquires a lock and prints its lock ID.

use std::time::Duration;

use clap::Args;
use rand::TryRng;
use rand::rngs::SysRng;
use redlock_client::TRIAL_WAIT;
use redlock_client::take_over::{self, TakeOver};
use redlock_proto::acquire_response::Outcome;
use redlock_proto::granted::Fencing;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::{self as proto, proto_duration};
use redlock_types::{clock, text};
use tokio::time::Instant;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::{OutputFormat, REQUEST_TIMEOUT};
use crate::error::unexpected_response;
use crate::hold_lookup;
use crate::json::{JsonObject, millis};
use crate::lock_args::LockArgs;
use crate::output::{self, WriteOutcome};
use crate::retry::Retry;
use crate::wait_notice::{self, AwaitedLock};
use redlockd_format::duration::{format_proto_duration, from_proto};
use redlockd_format::holder::{hold_terms, other_holders, owner_label};

/// Maximum time that one acquire request waits for the lock. Longer waits are split into several
/// requests, because load balancers end a long request: Envoy does after 15 s.
const WAIT_SLICE: Duration = Duration::from_secs(10);

/// The time for which a failed acquire is abandoned again while no proxy can serve that request. It
/// is also the timeout of each call.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of rounds in which an acquire is abandoned, if each times out or meets its copy.
const MAX_ABANDON_ROUNDS: usize = 2;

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
    /// Wait up to this long if the lock is held, or no proxy can grant it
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
    if args.lock.take_over {
        let LockArgs { shared, subtree, slots, .. } = args.lock;
        let is_plain = args.names.len() == 1 && !shared && !subtree && slots.unwrap_or(1) == 1;
        take_over::check(is_plain, args.wait)
            .map_err(|problem| CliError::usage(format!("--take-over: {problem}")))?;
    }

    let awaited = AwaitedLock::new(&args.client.servers, &args.names, Some(&args.lock));
    let acquire = send_acquire(&args.client, build_request(&args), args.wait, args.quiet);
    let is_silent = args.quiet || args.wait.is_zero();

    match wait_notice::during(acquire, awaited.report_holder(), is_silent).await? {
        Outcome::Granted(granted) => print_or_release(&args, granted).await,
        Outcome::Contended(_) if args.quiet => Ok(ExitCode::CONFLICT),
        Outcome::Contended(contended) => {
            Ok(print_contended(&args.client, &args.names, &contended).await)
        }
    }
}

fn build_request(args: &AcquireArgs) -> proto::AcquireRequest {
    let token = match args.lock.best_effort_token {
        true => proto::TokenRequirement::BestEffort,
        false => proto::TokenRequirement::Required,
    };
    let mode = if args.lock.shared {
        proto::LockMode::Shared
    } else if args.lock.subtree || args.names.len() > 1 {
        proto::LockMode::All
    } else {
        proto::LockMode::Unspecified
    };

    proto::AcquireRequest {
        name: args.names.first().cloned().unwrap_or_default(),
        more_names: args.names.iter().skip(1).cloned().collect(),
        subtree: args.lock.subtree,
        ttl: args.ttl.map(proto_duration),
        owner: args.lock.owner(),
        token: token.into(),
        slots: args.lock.slots.unwrap_or_default(),
        reason: args.lock.reason.clone(),
        take_over: args.lock.take_over,
        mode: mode.into(),
        ..Default::default()
    }
}

/// Prints a grant. Releases the lock and fails if the output cannot be written.
async fn print_or_release(
    args: &AcquireArgs,
    granted: proto::Granted,
) -> Result<ExitCode, CliError> {
    let written = if args.quiet {
        output::lines(&granted.lock_id).map_err(CliError::output)
    } else {
        let slot = args.lock.slots.map(|_| granted.slot);
        let json = granted_json(&args.names, slot, &granted);
        args.client.try_print(json, || granted_text(&args.names.join(", "), slot, &granted))
    };
    let error = match written {
        Ok(WriteOutcome::Yes) => return Ok(ExitCode::DONE),
        Ok(WriteOutcome::Unread) => CliError::output(
            "standard output was closed before the lock ID could be printed; the lock was released"
                .to_owned(),
        ),
        Err(error) => error,
    };

    // Without the lock ID the caller could never release the lock, so release it here.
    let release = proto::ReleaseRequest { lock_id: granted.lock_id, ..Default::default() };
    args.client.release(release).await?;
    Err(error)
}

/// Sends an acquire request, and waits up to `wait` for the lock.
///
/// A long wait is split into several requests. This avoids the idle timeouts of load balancers, and
/// lets the command switch away from a proxy that has no quorum. An acquire that fails leaves no
/// lock behind, even if the response to a grant was lost.
pub(crate) async fn send_acquire(
    client: &ClientArgs,
    request: proto::AcquireRequest,
    wait: Duration,
    is_quiet: bool,
) -> Result<Outcome, CliError> {
    let mut acquire = SlicedAcquire {
        started: clock::now(),
        take_over: if request.take_over { TakeOver::Finding } else { TakeOver::Done },
        request: proto::AcquireRequest { request_id: request_id()?.to_vec().into(), ..request },
        wait,
        slice: TRIAL_WAIT,
        attempts: 0,
        continues_at: None,
        proxy: 0,
        is_in_doubt: false,
    };

    let outcome = acquire.run(client, is_quiet).await;
    if acquire.is_in_doubt && !matches!(outcome, Ok(Outcome::Granted(_))) {
        acquire.abandon(client).await;
    }
    outcome
}

/// Returns whether a call may have been executed although it failed. A proxy's own outage errors
/// have a reason, unlike those of a load balancer or a broken connection.
fn may_have_run(status: &Status) -> bool {
    use Code::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
    matches!(status.code(), Unavailable | DeadlineExceeded | Cancelled | Unknown | Internal)
        && status.get_details_error_info().is_none()
}

/// An acquire whose wait is split into several attempts with one request ID.
struct SlicedAcquire {
    started: Instant,
    request: proto::AcquireRequest,
    take_over: TakeOver,
    /// The limit for the wait of all attempts together.
    wait: Duration,
    /// The limit for the wait of the next attempt.
    slice: Duration,
    attempts: u32,
    /// The time from which a refusal of the latest attempt leads to another one. `None` if that
    /// attempt covers the rest of the wait.
    continues_at: Option<Instant>,
    /// The index of the proxy at which the next attempt starts.
    proxy: usize,
    /// Whether an attempt may hold the lock, because its response was lost.
    is_in_doubt: bool,
}

impl SlicedAcquire {
    async fn run(&mut self, client: &ClientArgs, is_quiet: bool) -> Result<Outcome, CliError> {
        let mut has_retried_copy = false;

        loop {
            let retry = Retry::Wait { wait: self.time_left(), is_quiet };
            let (proxy, response) = client
                .call_from(self.proxy, retry, WAIT_SLICE + REQUEST_TIMEOUT, async |calls| {
                    let response = LockServiceClient::new(calls).acquire(self.next_attempt()).await;
                    self.is_in_doubt |= response.as_ref().is_err_and(may_have_run);
                    response
                })
                .await?;
            self.proxy = proxy;

            let outcome = response.outcome.ok_or_else(unexpected_response)?;
            let Outcome::Contended(refusal) = &outcome else { return Ok(outcome) };
            self.is_in_doubt |= refusal.held_by_same_request;

            // A higher attempt takes over the lease of a copy of this request.
            if refusal.held_by_same_request && !has_retried_copy {
                has_retried_copy = true;
                continue;
            }

            let is_wait_over = self.time_left().is_zero();
            let must_revoke = self.take_over.on_contended(&refusal.owner, is_wait_over);
            if !must_revoke && !self.should_continue() {
                return Ok(outcome);
            }
            self.slice = WAIT_SLICE;
        }
    }

    /// Releases the lock if an earlier attempt holds it. If that fails too, the lock expires.
    async fn abandon(&mut self, client: &ClientArgs) {
        let retry = Retry::Wait { wait: ABANDON_TIMEOUT, is_quiet: true };

        for _ in 0..MAX_ABANDON_ROUNDS {
            let result = client
                .call_from(self.proxy, retry, ABANDON_TIMEOUT, async |calls| {
                    LockServiceClient::new(calls).acquire(self.next_abandon()).await
                })
                .await;

            match result.map(|(proxy, response)| (proxy, response.outcome)) {
                Ok((proxy, Some(Outcome::Granted(granted)))) => {
                    let release =
                        proto::ReleaseRequest { lock_id: granted.lock_id, keep_for: None };
                    let _ = client.release_from(proxy, retry, ABANDON_TIMEOUT, release).await;
                    return;
                }
                Ok((_, Some(Outcome::Contended(refusal)))) if refusal.held_by_same_request => {}
                Err(error) if error.code == ExitCode::TEMPORARY => self.proxy += 1,
                _ => return,
            }
        }
    }

    fn next_abandon(&mut self) -> proto::AcquireRequest {
        self.attempts += 1;
        proto::AcquireRequest {
            attempt: self.attempts,
            abandon: true,
            take_over: false,
            // The lease is only released, which must also work without the counter server.
            token: proto::TokenRequirement::BestEffort.into(),
            ..self.request.clone()
        }
    }

    fn time_left(&self) -> Duration {
        self.wait.saturating_sub(clock::now() - self.started)
    }

    fn should_continue(&self) -> bool {
        self.continues_at.is_some_and(|at| at <= clock::now()) && !self.time_left().is_zero()
    }

    fn next_attempt(&mut self) -> proto::AcquireRequest {
        self.attempts += 1;
        let mut request = self.request.clone();
        request.attempt = self.attempts;

        let time_left = self.time_left();
        let wait = self.take_over.start_attempt(time_left.min(self.slice));
        request.wait = Some(proto_duration(wait));
        request.take_over = self.take_over.revokes();

        let further_wait = time_left.saturating_sub(wait).min(proto::UNLIMITED_WAIT);
        self.continues_at = None;
        if !further_wait.is_zero() {
            request.further_wait = Some(proto_duration(further_wait));
            // A proxy ends a wait early if it has become pointless.
            self.continues_at = Some(clock::now() + wait / 2);
        }
        if self.attempts > 1 {
            request.waited = Some(proto_duration(clock::now() - self.started));
        }
        request
    }
}

fn request_id() -> Result<[u8; 16], CliError> {
    let mut id = [0; 16];
    SysRng.try_fill_bytes(&mut id).map_err(|error| {
        CliError::new(ExitCode::SOFTWARE, format!("failed to generate a request ID: {error}"))
    })?;
    Ok(id)
}

/// Prints who holds the lock that was requested under `names`, and returns the exit code.
pub(crate) async fn print_contended(
    client: &ClientArgs,
    names: &[String],
    contended: &proto::Contended,
) -> ExitCode {
    let mut hold_left = from_proto(contended.hold_left);
    if hold_left.is_some() && client.output == OutputFormat::Text {
        let name = if contended.name.is_empty() { &names[0] } else { &contended.name };
        if let Some(hold) = hold_lookup::find(&client.servers, name).await
            && hold.owner == contended.owner
        {
            hold_left = Some(hold.left);
        }
    }

    let json = contended_json(&names[0], contended);
    client.print(json, || contended_text(names, contended, hold_left));
    ExitCode::CONFLICT
}

fn contended_text(
    names: &[String],
    contended: &proto::Contended,
    hold_left: Option<Duration>,
) -> String {
    let requested = names.join(", ");
    let name = text::name(if contended.name.is_empty() { &requested } else { &contended.name });
    let owner = owner_label(&contended.owner);
    let others = other_holders(contended.holders as usize);

    let terms = match hold_left {
        Some(left) => format!(" {}", hold_terms(left, &contended.reason)),
        None => {
            format!("; expires in {} unless renewed", format_proto_duration(contended.retry_after))
        }
    };
    let position = match contended.place_in_line {
        0 => String::new(),
        before => format!("; waiters ahead of you in the queue: {before}"),
    };

    format!("contended: {name} is held by {owner}{others}{terms}{position}")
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
    let mut object = JsonObject::new()
        .text("outcome", "granted")
        .text("name", &names[0])
        .text("lock_id", &granted.lock_id);
    if names.len() > 1 {
        object = object.field("names", names);
    }
    object = object.optional("slot", slot);

    object = match &granted.fencing {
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
    fn a_long_wait_is_one_series_of_requests_below_15_seconds() {
        let mut acquire = SlicedAcquire {
            started: clock::now(),
            request: proto::AcquireRequest::default(),
            take_over: TakeOver::Done,
            wait: Duration::from_secs(3_600),
            slice: WAIT_SLICE,
            attempts: 1,
            continues_at: None,
            proxy: 0,
            is_in_doubt: false,
        };

        let request = acquire.next_attempt();
        assert!(proto::duration(request.wait) < Duration::from_secs(15));
        assert!(request.waited.is_some(), "it keeps the place in the queue");
        assert!(request.further_wait.is_some(), "its end is not a refusal");
    }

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
