//! Tests how `redlockd serve` validates and prints its configuration. All errors must be reported
//! in a single run.

use std::net::TcpListener;

use super::{DONE, UNAVAILABLE, USAGE, assert_failed, assert_succeeded};
use crate::support::*;

const MINIMAL: [&str; 4] =
    ["--nodes-urls", "redis://r1,redis://r2,redis://r3", "--fencing-url", "redis://fence"];

fn serve(args: &[&str]) -> CommandOutput {
    redlockd().arg("serve").args(args).output().unwrap().into()
}

#[test]
fn all_configuration_errors_are_reported_together() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "lsten = \"127.0.0.1:1\"\n[limits]\nmax_ttl = \"9h\"\n").unwrap();
    let path = file.path().display().to_string();

    let args = [
        &MINIMAL[..],
        &["--config", &path, "--check-config", "--threads", "many", "--log-format", "xml"],
    ]
    .concat();
    let output: CommandOutput = redlockd()
        .arg("serve")
        .args(args)
        .env("REDLOCKD_NODES_TIMEOUT", "fast")
        .output()
        .unwrap()
        .into();

    // Each error names the key, the value, its source and what is expected.
    let expected: [&[&str]; 5] = [
        &["lsten", &path, "listen"],
        &["limits.max_ttl", "9h", &path, "10ms", "1h"],
        &["threads", "many", "--threads", "1 to 64"],
        &["log.format", "xml", "--log-format", "text or json"],
        &["nodes.timeout", "fast", "REDLOCKD_NODES_TIMEOUT", "250ms"],
    ];
    assert_failed(&output, USAGE, &["5 errors"]);
    for fragments in expected {
        let lines: Vec<&str> = output
            .stderr
            .lines()
            .filter(|line| fragments.iter().all(|fragment| line.contains(fragment)))
            .collect();
        assert_eq!(lines.len(), 1, "one line with {fragments:?} in {}", output.stderr);
    }
    assert_eq!(output.stderr.lines().count(), 6, "five errors and their number: {}", output.stderr);

    // Without --check-config it does not start either.
    assert_failed(&serve(&["--threads", "many"]), USAGE, &["threads", "nodes.urls", "2 errors"]);
}

#[test]
fn check_config_accepts_a_valid_configuration() {
    let output = serve(&[&MINIMAL[..], &["--check-config"]].concat());
    assert_succeeded(&output);
    assert!(!output.stdout.is_empty());
}

#[test]
fn unknown_flags_and_password_flags_exit_with_64() {
    assert_failed(
        &serve(&["--nodes-timeuot", "1s"]),
        USAGE,
        &["--nodes-timeuot", "--nodes-timeout"],
    );
    // Arguments show in `ps`.
    assert_failed(&serve(&["--nodes-password", "hush"]), USAGE, &["--nodes-password"]);
    assert_failed(&serve(&["--config", "/nonexistent.toml"]), USAGE, &["/nonexistent.toml"]);
}

#[test]
fn print_config_shows_every_key_with_its_origin_and_no_secret() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "[nodes]\nurls = [\"redis://ann:hush@r1\", \"redis://r2\"]\npassword = \"hush\"\n[fencing]\nurl = \"redis://f\"\n";
    std::fs::write(file.path(), text).unwrap();
    let path = file.path().display().to_string();

    let mut command = redlockd();
    command.args(["serve", "--print-config", "--config", &path, "--fencing-timeout", "7ms"]);
    let output: CommandOutput =
        command.env("REDLOCKD_NODES_TIMEOUT", "77ms").output().unwrap().into();

    assert_succeeded(&output);
    assert!(!output.stdout.contains("hush"), "{}", output.stdout);

    let assert_line = |start: &str, fragments: &[&str]| {
        let found = output.stdout.lines().any(|line| {
            line.starts_with(start) && fragments.iter().all(|fragment| line.contains(fragment))
        });
        assert!(found, "no line {start:?} with {fragments:?} in {}", output.stdout);
    };
    assert_line("listen", &["127.0.0.1:50051", "default"]);
    assert_line("timeout", &["77ms", "environment REDLOCKD_NODES_TIMEOUT"]);
    assert_line("timeout", &["7ms", "flag --fencing-timeout"]);
    assert_line("urls", &["redis://ann:***@r1", "redis://r2", &path]);
    assert_line("password", &["***", &path]);

    for key in redlockd::config::KEYS {
        let name = key.path.rsplit('.').next().unwrap();
        let known =
            |line: &str| line.trim_start_matches(['#', ' ']).starts_with(&format!("{name} ="));
        assert!(output.stdout.lines().any(known), "{} is not in {}", key.path, output.stdout);
    }

    // The printed configuration can be loaded again.
    std::fs::write(file.path(), &output.stdout).unwrap();
    let again = redlockd().args(["serve", "--check-config", "--config", &path]).output().unwrap();
    assert_eq!(CommandOutput::from(again).code, DONE);

    // A configuration that can not be used is printed all the same, and its errors after it.
    let broken: CommandOutput =
        redlockd().args(["serve", "--print-config", "--threads", "many"]).output().unwrap().into();
    assert_eq!(broken.code, USAGE);
    assert_contains(&broken.stdout, &["many", "listen"]);
    assert_contains(&broken.stderr, &["threads", "many"]);
}

#[test]
fn a_port_in_use_names_address_and_flag() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    for (flag, other) in [("--listen", "--metrics-listen"), ("--metrics-listen", "--listen")] {
        let output = serve(&[&MINIMAL[..], &[flag, &address, other, "127.0.0.1:0"]].concat());
        assert_failed(&output, UNAVAILABLE, &[&address, flag, "in use"]);
    }
}

#[tokio::test]
async fn non_loopback_listener_without_authentication_logs_a_warning() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let proxy = cluster.proxy().flags(&["--listen", "0.0.0.0:0"]).start().await;
    let warnings = |proxy: &Proxy| -> Vec<String> {
        let log = proxy.log();
        log.lines()
            .filter(|line| line.contains("WARN") && line.contains("authentication"))
            .map(str::to_owned)
            .collect()
    };

    // The proxy has served requests, so its startup warnings are already logged.
    assert_eq!(warnings(&proxy).len(), 1, "{}", proxy.log());
    assert_contains(&warnings(&proxy)[0], &[&proxy.grpc.to_string()]);

    let quiet = cluster.proxy().start().await;
    assert_eq!(warnings(&quiet), Vec::<String>::new());
}
