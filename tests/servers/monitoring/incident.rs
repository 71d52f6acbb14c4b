//! Reproduces the stuck-lock example in `docs/troubleshooting.md` and checks its transcripts.
//!
//! A worker hangs while holding a lock that forty clients are waiting for, and one node rejects
//! writes. Set `WRITE=1` to replace the transcripts in the page with the actual output.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::signal::kill;
use nix::unistd::Pid;
use redlockd::proto::AcquireRequest;

use crate::support::*;

const NAME: &str = "payments/settle";

const WAITERS: usize = 40;

/// The troubleshooting page, whose transcripts are checked in order.
struct Transcripts {
    path: PathBuf,
    text: String,
    /// The byte offset at which the search for the next transcript starts.
    offset: usize,
    /// Pairs of a test server's address and the name that replaces it in the page.
    names: Vec<(String, String)>,
    servers: String,
}

impl Transcripts {
    fn open(cluster: &Cluster, proxies: &[&Proxy]) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/troubleshooting.md");
        let text = std::fs::read_to_string(&path).unwrap();

        let host = nix::unistd::gethostname().unwrap().into_string().unwrap();
        let port = |url: String| url.rsplit(':').next().unwrap().to_owned();
        let nodes = cluster
            .nodes
            .iter()
            .enumerate()
            .map(|(index, node)| (node.address(), format!("redis-{}:6379", index + 1)));
        let proxy_names = proxies.iter().enumerate().map(|(index, proxy)| {
            (format!("{host}:{}", port(proxy.url())), format!("lock-{}:50051", index + 1))
        });
        let counter = (cluster.counter().address(), "redis-f:6379".to_owned());

        let servers = proxies.iter().map(|proxy| proxy.url()).collect::<Vec<_>>().join(",");
        Self {
            path,
            text,
            offset: 0,
            names: proxy_names.chain(nodes).chain([counter]).collect(),
            servers,
        }
    }

    /// Runs `redlockd` with the arguments in `line`, and compares its output with the next
    /// transcript of that command.
    async fn check_command(&mut self, line: &str) {
        let args = shlex(line);
        let mut command = redlockd();
        command.args(&args).env("REDLOCKD_SERVER", &self.servers);
        let result: CommandOutput =
            tokio::task::spawn_blocking(move || command.output().unwrap().into()).await.unwrap();

        // Pad the replacement names to keep the columns aligned.
        let output = self.names.iter().fold(result.stdout, |output, (address, name)| {
            let padded = format!("{name:<width$}", width = address.len());
            output.replace(&format!("{address} "), &format!("{padded} ")).replace(address, name)
        });

        let begin =
            self.text[self.offset..].find(&format!("$ redlockd {line}\n")).unwrap_or_else(|| {
                panic!("docs/troubleshooting.md has no transcript for `redlockd {line}`")
            });
        let from = self.offset + begin + line.len() + "$ redlockd \n".len();
        let to = from + self.text[from..].find("```").unwrap();

        if std::env::var_os("WRITE").is_some() {
            self.text.replace_range(from..to, &output);
            std::fs::write(&self.path, &self.text).unwrap();
            self.offset = from + output.len();
            return;
        }

        assert_eq!(
            normalize(&output),
            normalize(&self.text[from..to]),
            "`redlockd {line}` differs from its transcript; run with WRITE=1 to update the page:\n{output}"
        );
        self.offset = to;
    }
}

/// Splits a command line into arguments, keeping double-quoted text together.
fn shlex(line: &str) -> Vec<String> {
    line.split('"')
        .enumerate()
        .flat_map(|(index, part)| {
            if index % 2 == 1 {
                vec![part.to_owned()]
            } else {
                part.split_whitespace().map(str::to_owned).collect()
            }
        })
        .collect()
}

/// Normalizes output for comparison by masking numbers and lease IDs and collapsing whitespace.
fn normalize(text: &str) -> Vec<String> {
    let word = |word: &str| {
        let is_lease =
            word.len() == 16 && word.chars().all(|character| character.is_ascii_hexdigit());
        if is_lease
            || word.starts_with(|first: char| first.is_ascii_digit() || "+-".contains(first))
        {
            return "#".to_owned();
        }

        let mut letters: Vec<char> = word
            .chars()
            .map(|character| if character.is_ascii_digit() { '0' } else { character })
            .collect();
        letters.dedup_by(|one, other| (*one, *other) == ('0', '0'));
        letters.into_iter().collect()
    };

    // On a busy machine, the history also shows how long the worker waited for its lock.
    let line = |line: &str| {
        line.split_whitespace()
            .map(word)
            .collect::<Vec<_>>()
            .join(" ")
            .replace(" after # token", ", token")
    };
    text.lines().map(line).collect()
}

/// Queues waiters at both proxies. Each asserts that it holds the lock alone, after `worker` has
/// ended.
async fn queue_waiters(proxies: [&Proxy; 2], worker: Pid) -> Vec<tokio::task::JoinHandle<()>> {
    let holders = Arc::new(AtomicUsize::new(0));
    let mut waiting = Vec::new();
    for number in 1..=WAITERS {
        let mut client = proxies[number % 2].client().await;
        let request = AcquireRequest {
            owner: format!("shop@web-{number}"),
            ttl: seconds(60),
            wait: seconds(600),
            ..request_for(NAME)
        };
        let holders = holders.clone();

        waiting.push(tokio::spawn(async move {
            let grant = granted(&mut client, request).await;
            assert!(kill(worker, None).is_err(), "the revoked worker is still running");
            assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0, "two holders");
            tokio::time::sleep(Duration::from_millis(2)).await;
            holders.fetch_sub(1, Ordering::SeqCst);
            release(&mut client, &grant.lock_id).await;
        }));
        // Queue the waiters in the order that the transcripts show.
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    waiting
}

#[tokio::test]
async fn stuck_lock_transcripts_match_the_command_output() {
    let Deployment { cluster, proxy } =
        Deployment::nodes(5).patient().named_nodes().counter_server().start().await;
    let other = cluster.proxy().start().await;
    cluster.wait_for_id().await;
    let mut transcripts = Transcripts::open(&cluster, &[&proxy, &other]);
    let folder = tempfile::tempdir().unwrap();

    // The worker hangs while `redlockd run` keeps renewing its lease.
    let mut worker = redlockd();
    worker.args([
        "run",
        NAME,
        "--owner",
        "settle@worker-7",
        "--reason",
        "daily settlement",
        "--ttl",
        "9s",
    ]);
    worker.args(["--", "sh", "-c", "echo $$ > pid; exec sleep 100000"]).current_dir(folder.path());
    let mut worker = Process::spawn(worker.env("REDLOCKD_SERVER", other.url()));
    let pid = until("the worker to start", async || {
        std::fs::read_to_string(folder.path().join("pid")).ok()?.trim().parse().ok()
    })
    .await;
    let waiting = queue_waiters([&proxy, &other], Pid::from_raw(pid)).await;

    // Simulate a full disk: a directory named `dump.rdb` makes saves fail, so Redis rejects writes.
    let full_node = &cluster.nodes[2];
    let blocking_dir = full_node.directory().join("dump.rdb");
    std::fs::create_dir_all(blocking_dir.join("x")).unwrap();
    full_node.cli(&["config", "set", "save", "1 1"]);
    until("the node to refuse writes", async || {
        full_node.cli(&["bgsave"]);
        (proxy.nodes().await.nodes[2].detail.contains("MISCONF")
            && other.nodes().await.nodes[2].detail.contains("MISCONF"))
        .then_some(())
    })
    .await;
    until("all waiters to be reported", async || {
        run(&other, &["waits"])
            .stdout
            .contains(&format!("{WAITERS} clients are waiting"))
            .then_some(())
    })
    .await;

    until("a renewal", async || {
        run(&proxy, &["get", NAME]).stdout.contains("last renewed").then_some(())
    })
    .await;

    transcripts.check_command("nodes").await;
    transcripts.check_command("waits").await;
    transcripts.check_command(&format!("get {NAME}")).await;
    transcripts.check_command(&format!("history {NAME}")).await;

    transcripts.check_command(&format!("revoke {NAME} --reason \"job is stuck\"")).await;
    for waiter in waiting {
        waiter.await.unwrap();
    }
    assert_eq!(
        worker.wait_for_exit().await.code(),
        Some(75),
        "the worker must exit because it lost its lease"
    );

    for proxy in [&proxy, &other] {
        until("the wait queues to be empty", async || {
            run(proxy, &["waits"]).stdout.starts_with("nobody").then_some(())
        })
        .await;
    }
    transcripts.check_command("waits").await;

    std::fs::remove_dir_all(&blocking_dir).unwrap();
    until("the node to accept writes again", async || {
        full_node.cli(&["bgsave"]);
        (proxy.nodes().await.voting == 5).then_some(())
    })
    .await;
}
