//! Runs the SIGTERM example of each README, and checks that another host can repeat its job.

mod example;

use std::fs;
use std::process::Command;

use nix::sys::signal::Signal;
use redlockd::client::Client;
use redlockd::proto::AcquireRequest;

use crate::languages::{self, Driver::Conformance, root};
use crate::support::*;

/// Returns the first code block of the section on shutdown in the README of `folder`.
fn snippet(folder: &str) -> String {
    let readme = fs::read_to_string(root().join(folder).join("README.md")).unwrap();
    let (_, section) = readme.split_once("## Shutting down\n").unwrap();
    let block = section.split("```").nth(1).unwrap();
    block.split_once('\n').unwrap().1.to_owned()
}

async fn interrupt(command: &mut Command) {
    let deployment = Deployment::nodes(1).patient().start().await;
    let mut rival = deployment.proxy.client().await;
    let output = tempfile::NamedTempFile::new().unwrap();

    command.env("REDLOCKD_SERVER", deployment.proxy.url()).stdout(output.reopen().unwrap());
    let mut program = Process::spawn(command);
    until("the work", async || fs::read_to_string(output.path()).unwrap().find("working")).await;
    contended(&mut rival, request_for("report")).await;

    program.signal(Signal::SIGTERM);
    program.wait_for_exit().await;
    granted(&mut rival, AcquireRequest { wait: seconds(30), ..request_for("report") }).await;
}

#[tokio::test]
async fn python() {
    let Some(driver) = languages::python(Conformance).await else { return };
    let mut command = Command::new(driver.command.get_program());
    command.env("PYTHONPATH", root().join("clients/python"));
    interrupt(command.args(["-B", "-c", &snippet("clients/python")])).await;
}

#[tokio::test]
async fn node() {
    let Some(_) = languages::node(Conformance).await else { return };
    let folder = tempfile::tempdir().unwrap();
    let modules = folder.path().join("node_modules");
    fs::create_dir(&modules).unwrap();
    std::os::unix::fs::symlink(root().join("clients/node"), modules.join("redlockd")).unwrap();

    let source = folder.path().join("report.mjs");
    fs::write(&source, snippet("clients/node")).unwrap();
    interrupt(Command::new("node").arg(source)).await;
}

#[tokio::test]
async fn go() {
    let Some(_) = languages::go(Conformance).await else { return };
    let folder = tempfile::tempdir().unwrap();
    let binary = folder.path().join("report");
    fs::write(binary.with_extension("go"), snippet("clients/go")).unwrap();

    let mut build = Command::new("bash");
    build.args(["-c", r#"source ./environment && go build -o "$0" "$0.go""#]).arg(&binary);
    assert!(build.current_dir(root().join("clients/go")).status().unwrap().success());
    interrupt(&mut Command::new(binary)).await;
}

#[tokio::test]
async fn java() {
    let Some(_) = languages::java(Conformance).await else { return };
    let folder = tempfile::tempdir().unwrap();
    let source = folder.path().join("DailyReport.java");
    fs::write(&source, snippet("clients/java")).unwrap();

    let class_path = format!("{}:{}", languages::build("java").await, folder.path().display());
    let mut build = Command::new("javac");
    assert!(build.args(["-cp", &class_path]).arg(source).status().unwrap().success());
    interrupt(Command::new("java").args([
        "-XX:TieredStopAtLevel=1",
        "-cp",
        &class_path,
        "DailyReport",
    ]))
    .await;
}

#[tokio::test]
async fn rust() {
    assert_eq!(snippet("clients"), include_str!("example.rs"));
    let mut command = Command::new(std::env::current_exe().unwrap());
    interrupt(command.args(["--nocapture", "--ignored", "--exact", "sigterm::program"])).await;
}

#[tokio::test]
#[ignore = "the test of the Rust example starts it"]
async fn program() {
    // The variable is unset if this runs through a plain `cargo test -- --ignored`.
    let Ok(server) = std::env::var("REDLOCKD_SERVER") else { return };
    let client = Client::builder([server]).wait_for_proxy(TEST_TIMEOUT).connect().await.unwrap();
    example::daily_report(client).await.unwrap();
}
