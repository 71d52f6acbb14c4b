//! Tests with a holder process that is paused beyond the end of its lease and then writes.

use std::env;
use std::io::{self, BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Instant;

use nix::sys::signal::Signal;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::{AcquireRequest, Granted};
use tonic::transport::Channel;

use super::postgres::Postgres;
use super::resource::{AccessResult, Resource, RunningResources, WriteCheck};
use crate::support::*;

/// The name of the lock.
const LOCK: &str = "orders/42";

/// The prefix that separates the holder's output lines from those of the test harness.
const OUTPUT_PREFIX: &str = "holder says: ";

/// The first holder: a child process that runs [`holder`] and is controlled through standard input.
struct HolderProcess {
    process: Process,
    lines: Receiver<String>,
}

impl HolderProcess {
    fn start(proxy: &Proxy, resources: &RunningResources, write_check: WriteCheck) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "examples::fencing::paused::holder", "--ignored", "--nocapture"]);
        command
            .env("HOLDER_SERVER", proxy.url())
            .env("HOLDER_CHECKS", (write_check == WriteCheck::Token).to_string());
        command.env(
            "HOLDER_RESOURCES",
            resources.all().map(|resource| resource.to_string()).join("\n"),
        );
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));

        let (sender, lines) = channel();
        let output = BufReader::new(process.stdout());
        std::thread::spawn(move || {
            let lines = output.lines().map_while(Result::ok);
            lines
                .filter_map(|line| line.strip_prefix(OUTPUT_PREFIX).map(str::to_owned))
                .try_for_each(|line| sender.send(line))
        });
        Self { process, lines }
    }

    /// Returns the holder's next output line.
    fn read_line(&self) -> String {
        self.lines.recv_timeout(TEST_TIMEOUT).expect("the holder prints a line")
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    async fn pause(&self) {
        self.process.signal(Signal::SIGSTOP);
        until("the holder to stop", || async {
            crate::support::process_state(self.process.id()).starts_with('T').then_some(())
        })
        .await;
    }

    /// Resumes the process and makes it write. Returns the result from each resource.
    async fn resume_and_write(mut self, resources: usize) -> Vec<String> {
        // Queue the command before the process resumes.
        self.process.stdin().write_all(b"write\n").unwrap();
        self.process.signal(Signal::SIGCONT);
        let results = (0..resources).map(|_| self.read_line()).collect();
        assert!(self.process.wait_for_exit().await.success());
        results
    }
}

/// Runs the first holder in a child process. This is not a test, and does nothing unless a test
/// starts it.
#[tokio::test]
#[ignore = "the process that the other tests pause"]
async fn holder() {
    let Ok(server) = env::var("HOLDER_SERVER") else { return };
    let write_check = if env::var("HOLDER_CHECKS").unwrap() == "true" {
        WriteCheck::Token
    } else {
        WriteCheck::None
    };
    let resources = env::var("HOLDER_RESOURCES").unwrap();
    let resources: Vec<Resource> = resources.lines().map(|line| line.parse().unwrap()).collect();

    let grant = valid_lease(&mut LockServiceClient::connect(server).await.unwrap()).await;
    let token = token(&grant);
    println!("\n{OUTPUT_PREFIX}{token} {}", grant.lock_id);

    // The holder has checked its lease and is about to write. The test pauses it here.
    let mut line = String::new();
    io::stdin().read_line(&mut line).unwrap();
    assert_eq!(line, "write\n");
    for resource in resources {
        println!(
            "{OUTPUT_PREFIX}{:?}",
            resource.write(write_check, &token.to_string(), "first holder")
        );
    }
}

/// Acquires a lease that is still valid on this process's clock. The TTL is short because the test
/// waits for it to expire.
async fn valid_lease(client: &mut LockServiceClient<Channel>) -> Granted {
    loop {
        let sent = Instant::now();
        let grant = granted(
            client,
            AcquireRequest { ttl: seconds(1), wait: seconds(60), ..request_for(LOCK) },
        )
        .await;
        if Instant::now() < sent + std_duration(grant.served_for) + std_duration(grant.validity) {
            return grant;
        }
    }
}

/// Runs the paused-holder scenario. Returns each resource with its response to the stale write and
/// its final value.
async fn run_scenario(write_check: WriteCheck) -> [(Resource, String, String); 3] {
    let deployment = Deployment::nodes(5).patient().start().await;
    let proxy = &deployment.proxy;
    let resources = RunningResources::start().await;
    let mut client = proxy.client().await;

    let first = HolderProcess::start(proxy, &resources, write_check);
    let line = first.read_line();
    let (first_token, first_lock_id) = line.split_once(' ').unwrap();
    first.pause().await;

    // Granted once the lease is over, and no earlier.
    let longest = seconds(300);
    let second = granted(
        &mut client,
        AcquireRequest { ttl: longest, wait: seconds(60), ..request_for(LOCK) },
    )
    .await;
    assert!(
        token(&second) > first_token.parse().unwrap(),
        "{} after {first_token}",
        token(&second)
    );
    assert!(!is_held(&mut client, first_lock_id).await);

    for resource in resources.all() {
        // Always make a fenced write first, because it creates the row.
        assert_eq!(
            resource.write(WriteCheck::Token, &token(&second).to_string(), "second holder"),
            AccessResult::Done,
            "{resource}"
        );
        if write_check == WriteCheck::None {
            assert_eq!(
                resource.write(write_check, &token(&second).to_string(), "second holder"),
                AccessResult::Done,
                "{resource}"
            );
        }
        assert_eq!(resource.value(write_check), "second holder", "{resource}");
    }

    let results = first.resume_and_write(resources.all().len()).await;
    assert!(is_held(&mut client, &second.lock_id).await, "the second holder has it all the while");

    let mut results = results.into_iter();
    resources.all().map(|resource| {
        let value = resource.value(write_check);
        (resource, results.next().unwrap(), value)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_late_write_of_a_paused_holder_is_refused() {
    if !Postgres::is_installed() {
        return;
    }

    for (resource, result, value) in run_scenario(WriteCheck::Token).await {
        assert_eq!(result.as_str(), "Refused", "{resource}");
        assert_eq!(value.as_str(), "second holder", "{resource}");
    }
}

/// Without the token check, the same scenario corrupts data, which shows that the check is needed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn without_the_check_the_late_write_destroys_the_data_of_the_second_holder() {
    if !Postgres::is_installed() {
        return;
    }

    for (resource, result, value) in run_scenario(WriteCheck::None).await {
        assert_eq!(result.as_str(), "Done", "{resource}");
        assert_eq!(value.as_str(), "first holder", "{resource}");
    }
}
