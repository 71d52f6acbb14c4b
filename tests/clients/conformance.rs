//! The Rust client's `conformance` program. It runs as an ignored test, so that it needs no
//! separate binary.

use std::collections::HashMap;
use std::io::Write;
use std::time::Duration;

use redlockd::client::address::Credentials;
use redlockd::client::testing::FakeService;
use redlockd::client::{
    AcquireError, Client, ConnectError, DetachError, Lease, LockRequest, Periodic, Released,
    WithLockError,
};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::support::{CommandOutput, redlockd};

/// Receiver for the later commands, such as release or cancel, that refer to one lock request.
type FollowUpCommands = mpsc::UnboundedReceiver<Value>;

#[test]
#[ignore = "the table of scenarios starts it"]
fn program() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(run_commands());
}

async fn run_commands() {
    // The variable is unset if this runs through a plain `cargo test -- --ignored`.
    let Ok(servers) = std::env::var("REDLOCKD_SERVER") else { return };
    let double = std::env::var_os("CONFORMANCE_DOUBLE").map(|_| FakeService::default());
    let file = |variable| std::env::var_os(variable).map(Into::into);
    let connect = async || match &double {
        Some(double) => Ok(double.client()),
        None => {
            let credentials = Credentials {
                ca_file: file("REDLOCKD_CA_FILE"),
                token_file: file("REDLOCKD_TOKEN_FILE"),
                ..Credentials::default()
            };
            let builder = Client::builder(servers.split(',')).credentials(credentials);
            builder.wait_for_proxy(Duration::from_secs(10)).connect().await
        }
    };

    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let first = match connect().await {
        Err(ConnectError::Invalid(detail)) => {
            while let Some(line) = lines.next_line().await.unwrap() {
                emit(&serde_json::from_str(&line).unwrap(), "invalid", json!({"detail": detail}));
            }
            return;
        }
        client => client.unwrap(),
    };
    let mut rival = None;
    let mut tasks = JoinSet::new();
    let mut locks = HashMap::new();

    while let Some(line) = lines.next_line().await.unwrap() {
        let command: Value = serde_json::from_str(&line).unwrap();
        if command["rival"] == true && rival.is_none() {
            rival = Some(connect().await.unwrap());
        }

        let id = command["id"].as_u64();
        let client = rival.as_ref().filter(|_| command["rival"] == true).unwrap_or(&first).clone();
        let mut register = || {
            let (sender, receiver) = mpsc::unbounded_channel();
            locks.insert(id, sender);
            receiver
        };

        match command["do"].as_str().unwrap() {
            "lose" | "outage" => {
                match (double.as_ref().unwrap(), command["name"].as_str()) {
                    (double, Some(name)) => double.lose(name),
                    (double, None) if command["counter"] == true => {
                        double.set_counter_unavailable(command["on"] == true);
                    }
                    (double, None) => double.set_unavailable(command["on"] == true),
                }
                emit(&command, "done", json!({}));
            }
            // Re-entry needs no enclosing block in Rust, so it uses plain guards.
            "lock" if command["block"] == true && command["reentrant"] != true => {
                drop(tasks.spawn(run_block(client, register(), command)))
            }
            "lock" => drop(tasks.spawn(lock(client, register(), command))),
            "attach" => drop(tasks.spawn(attach(client, register(), command))),
            "force_release" => drop(tasks.spawn(force_release(servers.clone(), command))),
            "close" => drop(tasks.spawn(close(client, command))),
            "lead" => drop(tasks.spawn(lead(client, register(), command))),
            "leader" => drop(tasks.spawn(leader(client, command))),
            "block" => drop(tasks.spawn(block(command))),
            // If the lock's task has ended, there is nothing to release.
            _ => {
                if let Err(gone) = locks[&id].send(command) {
                    emit(&gone.0, "not_held", json!({}));
                }
            }
        }
    }

    locks.clear();
    tasks.join_all().await;
    for client in rival.into_iter().chain([first]) {
        client.shutdown().await;
    }
}

pub fn emit(command: &Value, is: &str, more: Value) {
    let mut line = json!({"id": command["id"], "is": is});
    line.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    // Avoid `println!`, which the test harness may capture. A write error means that the driver has
    // gone.
    let _ = writeln!(std::io::stdout(), "{line}");
}

fn emit_grant(command: &Value, is: &str, lease: &Lease) {
    emit(
        command,
        is,
        json!({"token": lease.token().map(|token| token.get()), "slot": lease.slot()}),
    );
}

pub fn emit_error(command: &Value, error: &AcquireError) {
    let is = match error {
        AcquireError::Invalid(_) => "invalid",
        AcquireError::NotAllowed(_) => "not_allowed",
        _ => "unavailable",
    };
    emit(command, is, json!({"detail": error.to_string()}));
}

fn duration_field(command: &Value, name: &str) -> Option<Duration> {
    command[name].as_u64().map(Duration::from_millis)
}

type DurationSetter = fn(LockRequest, Duration) -> LockRequest;

pub fn request(client: &Client, command: &Value) -> LockRequest<Periodic> {
    let mut request = client.lock(command["name"].as_str().unwrap_or_default());
    let setters: [(&str, DurationSetter); 4] = [
        ("ttl", LockRequest::ttl),
        ("wait", LockRequest::wait),
        ("notice", LockRequest::notice),
        ("at_most_for", LockRequest::max_hold),
    ];
    for (name, set) in setters {
        request = duration_field(command, name).into_iter().fold(request, set);
    }

    if let Some(owner) = command["owner"].as_str() {
        request = request.owner(owner);
    }
    if command["shared"] == true {
        request = request.shared();
    }
    if command["subtree"] == true {
        request = request.subtree();
    }
    if command["take_over"] == true {
        request = request.take_over();
    }
    if command["best_effort_token"] == true {
        request = request.best_effort_token();
    }
    if command["reentrant"] == true {
        request = request.reentrant();
    }

    let more_names = command["and"].as_array().into_iter().flatten();
    request = more_names.fold(request, |request, name| request.and(name.as_str().unwrap()));
    request = request.reason(command["reason"].as_str().unwrap_or_default());
    request = request.slots(command["slots"].as_u64().map_or(1, |slots| slots as u32));
    request.at_most_every(duration_field(command, "at_most_every"))
}

async fn lock(client: Client, mut follow_ups: FollowUpCommands, command: Value) {
    let request = request(&client, &command);
    let acquire = async {
        if command["try"] == true {
            request.try_acquire().await
        } else {
            request.acquire().await.map(Some)
        }
    };
    let result = tokio::select! {
        result = acquire => result,
        _ = follow_ups.recv() => return emit(&command, "cancelled", json!({})),
    };

    match result {
        Ok(Some(lease)) => hold(lease, follow_ups, &command).await,
        Ok(None) => emit(&command, "busy", json!({})),
        Err(AcquireError::Contended(by)) => {
            let hold = client.hold(command["name"].as_str().unwrap()).await.ok().flatten();
            let (left, reason) = hold.map_or((None, String::new()), |hold| {
                (Some(hold.left.as_millis() as u64), hold.reason)
            });
            let detail = AcquireError::Contended(by.clone()).to_string();
            emit(
                &command,
                "contended",
                json!({"detail": detail, "owner": by.owner, "hold_left": left, "reason": reason}),
            );
        }
        Err(error) => emit_error(&command, &error),
    }
}

async fn run_block(client: Client, mut follow_ups: FollowUpCommands, command: Value) {
    let work = async |lease: &Lease| {
        emit_grant(&command, "held", lease);
        follow_ups.recv().await;
    };

    match client.with_lock(request(&client, &command), work).await {
        Ok(()) => emit(&command, "released", json!({})),
        Err(WithLockError::Lost(_)) => emit(&command, "not_held", json!({})),
        Err(WithLockError::Acquire(error)) => emit_error(&command, &error),
    }
}

async fn attach(client: Client, follow_ups: FollowUpCommands, command: Value) {
    match client.attach(command["lock_id"].as_str().unwrap(), request(&client, &command)).await {
        Ok(Some(lease)) => hold(lease, follow_ups, &command).await,
        Ok(None) => emit(&command, "not_held", json!({})),
        Err(error) => emit_error(&command, &error),
    }
}

/// Runs `redlockd revoke --now`, because the library has no such call.
async fn force_release(servers: String, command: Value) {
    let name = command["name"].as_str().unwrap();
    let mut revoke = tokio::process::Command::from(redlockd());
    revoke.args(["revoke", name, "--now", "--reason", "released by name", "--server", &servers]);

    let output = CommandOutput::from(revoke.output().await.unwrap());
    match output.stdout.starts_with("free: ") {
        true => emit(&command, "forced", json!({"was_held": output.code == 0})),
        false => emit(&command, "unavailable", json!({"detail": output.stderr})),
    }
}

async fn close(client: Client, command: Value) {
    client.shutdown().await;
    emit(&command, "closed", json!({}));
}

async fn hold(mut lease: Lease, mut follow_ups: FollowUpCommands, command: &Value) {
    emit_grant(command, "held", &lease);

    let mut is_lost = false;
    loop {
        let follow_up = tokio::select! {
            lost = lease.lost(), if !is_lost => {
                is_lost = true;
                let valid_for = lease.valid_for().as_millis() as u64;
                emit(command, "lost", json!({"detail": lost.detail, "valid_for": valid_for}));
                continue;
            }
            follow_up = follow_ups.recv() => follow_up,
        };

        // Dropping the lease releases it.
        let Some(follow_up) = follow_up else { return };
        if follow_up["do"] == "valid" {
            let valid_for = if lease.is_valid() { lease.valid_for() } else { Duration::ZERO };
            emit(command, "valid", json!({"valid_for": valid_for.as_millis() as u64}));
            continue;
        }

        if follow_up["do"] == "downgrade" {
            let event = if lease.downgrade().await.is_ok() { "downgraded" } else { "not_held" };
            emit(command, event, json!({}));
            continue;
        }

        if follow_up["do"] == "detach" {
            lease = match lease.detach().await {
                Ok(lock_id) => {
                    return emit(command, "detached", json!({"lock_id": lock_id.as_str()}));
                }
                Err(DetachError::MinimumHold(lease) | DetachError::Reentered(lease)) => lease,
                Err(_) => return emit(command, "not_held", json!({})),
            };
            emit(command, "invalid", json!({}));
            continue;
        }

        let released = if follow_up["failed"] == true {
            lease.release_at_once().await
        } else {
            lease.release().await
        };
        return match released {
            Ok(Released::NotHeld) => emit(command, "not_held", json!({})),
            Ok(_) => emit(command, "released", json!({})),
            Err(error) => emit(command, "unavailable", json!({"detail": error.to_string()})),
        };
    }
}

/// Guard that emits `follows` when the leader's work ends for any reason.
struct LeadershipGuard<'a>(&'a Value);

impl Drop for LeadershipGuard<'_> {
    fn drop(&mut self) {
        emit(self.0, "follows", json!({}));
    }
}

async fn lead(client: Client, mut follow_ups: FollowUpCommands, command: Value) {
    let leading = client.lead(request(&client, &command), async |lease: Lease| {
        let work = async {
            emit_grant(&command, "leads", &lease);
            let _work = LeadershipGuard(&command);
            if command["on_loss"].is_null() {
                std::future::pending::<()>().await;
            }
            lease.lost().await;
        };
        match command["inner"].as_str() {
            Some(inner) => {
                let request = client.lock(inner).ttl(duration_field(&command, "ttl").unwrap());
                client.with_lock(request, async |_| work.await).await.map_err(drop)
            }
            None => {
                work.await;
                if command["on_loss"] == "error" { Err(()) } else { Ok(()) }
            }
        }
    });

    tokio::select! {
        ended = leading => return match ended {
            Ok(Ok(())) => emit(&command, "done", json!({})),
            Ok(Err(())) => emit(&command, "failed", json!({})),
            Err(error) => emit_error(&command, &error),
        },
        _ = follow_ups.recv() => {}
    }
    emit(&command, "cancelled", json!({}));
}

async fn leader(client: Client, command: Value) {
    match client.leader(command["name"].as_str().unwrap()).await {
        Ok(owner) => emit(&command, "leader", json!({"owner": owner})),
        Err(error) => emit_error(&command, &error),
    }
}

async fn block(command: Value) {
    // Block the thread deliberately, as a careless application would.
    std::thread::sleep(duration_field(&command, "for").unwrap());
    emit(&command, "done", json!({}));
}
