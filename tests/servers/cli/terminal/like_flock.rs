//! Runs the cases of `like_flock.toml` under both `flock` and `redlockd run`.

use std::fs::{self, File};

use redlockd::proto::AcquireRequest;
use toml::{Table, Value};

use super::session::Session;
use crate::support::*;

const TABLE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/servers/cli/terminal/like_flock.toml");

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().unwrap().iter().map(|item| item.as_str().unwrap())
}

/// Makes `caller` run `line`, and then log `next`.
async fn call(session: &mut Session, caller: &str, line: &str) {
    let typed = match caller {
        "shell" => line.to_owned(),
        "make" => {
            // With the hyphen, only a signal to make itself keeps it from continuing.
            let recipe = format!("all:\n\t-@{}\n\t@echo next >> log\n", line.replace('$', "$$"));
            session.write("Makefile", &recipe);
            "make".to_owned()
        }
        shell => {
            session.write("script", &format!("{line}\necho next >> log\n"));
            format!("{shell} script")
        }
    };
    session.perform(&format!("type {typed}")).await;
}

/// Runs every case. `prefix` returns the words that run a command under the named lock.
async fn run_table(tool: &str, prefix: impl Fn(&str) -> String) {
    if !["flock", "dash", "make", "timeout"].into_iter().all(toolchains::has_program) {
        return;
    }
    let table: Table = fs::read_to_string(TABLE).unwrap().parse().unwrap();

    for (name, case) in table["cases"].as_table().unwrap() {
        let difference = case.get(tool);
        assert!(difference.is_none_or(|it| it.get("reason").is_some()), "{name} needs a reason");
        let field = |key: &str| difference.and_then(|it| it.get(key)).unwrap_or(&case[key]);

        // The callers share a lock, so each one depends on the release by the previous one.
        for caller in strings(&case["callers"]) {
            println!("{name}, called by {caller}");
            let locks = [("LOCK", name.as_str()), ("INNER", "inner"), ("BUSY", "busy")];
            let mut session = Session::start(locks.map(|(key, lock)| (key, prefix(lock)))).await;
            for (program, source) in table["programs"].as_table().unwrap() {
                session.write(program, source.as_str().unwrap());
            }

            call(&mut session, caller, case["line"].as_str().unwrap()).await;
            for step in strings(field("steps")).chain(["ended"]) {
                session.perform(step).await;
            }
            assert_eq!(session.log(), field("log").as_str().unwrap(), "{name}, called by {caller}");
        }
    }
}

#[tokio::test]
async fn under_flock() {
    let locks = tempfile::tempdir().unwrap();
    let busy = File::create(locks.path().join("busy")).unwrap();
    busy.lock().unwrap();

    run_table("flock", |name| format!("flock {}", locks.path().join(name).display())).await;
}

#[tokio::test]
async fn under_run() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let busy = AcquireRequest { ttl: seconds(300), wait: seconds(60), ..request_for("busy") };
    granted(&mut deployment.proxy.client().await, busy).await;

    let server = deployment.proxy.url();
    run_table("run", |name| format!("{PROGRAM} run --server {server} --ttl 4m {name} --")).await;
}
