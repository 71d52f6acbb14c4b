//! Tests interoperability with pottery, a plain Redlock library, and with a gRPC client that relies
//! on reflection.
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc;

use crate::support::*;
use redlockd::proto::{AcquireRequest, NodeVoteState, ReleaseOutcome, get_response};
use serde_json::{Value, json};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// A running Python script that prints one line of output for each line of input.
struct PythonScript {
    input: ChildStdin,
    answers: mpsc::Receiver<String>,
    errors: tempfile::NamedTempFile,
    _process: Process,
}

impl PythonScript {
    fn start(name: &str, args: &[String]) -> Self {
        let errors = tempfile::NamedTempFile::new().unwrap();
        let mut command = Command::new(toolchains::VENV_PYTHON);
        command
            .arg(root().join("tests/servers/api/interop").join(name))
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = Process::spawn(command.stderr(errors.reopen().unwrap()));
        let lines = BufReader::new(process.stdout()).lines();
        let (send, answers) = mpsc::channel();
        std::thread::spawn(move || {
            lines.map_while(Result::ok).try_for_each(|line| send.send(line))
        });
        Self { input: process.stdin(), answers, errors, _process: process }
    }

    fn ask(&mut self, line: &str) -> String {
        let sent = writeln!(self.input, "{line}");
        let answer = sent.ok().and_then(|()| self.answers.recv_timeout(TEST_TIMEOUT).ok());
        answer.unwrap_or_else(|| {
            panic!("no answer to {line}: {}", std::fs::read_to_string(self.errors.path()).unwrap())
        })
    }
}

/// The Redis key prefix that pottery uses for its locks.
const POTTERY_KEY_PREFIX: &str = "redlock:";

/// Waits until every node has a lock key if `there` is true, or no node has one otherwise.
async fn keys_on_every_node(cluster: &Cluster, there: bool) {
    until("every node to have come so far", || async {
        cluster
            .nodes
            .iter()
            .all(|node| node.cli(&["KEYS", "redlock:*"]).is_empty() != there)
            .then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn pottery_and_redlockd_exclude_each_other() {
    if !toolchains::has_venv() {
        return;
    }

    let cluster = Cluster::start(5);
    let proxy =
        Proxy::start_all_voting(&cluster, &["--nodes-key-prefix", POTTERY_KEY_PREFIX]).await;
    let mut client = proxy.client().await;
    let ports = cluster.nodes.iter().map(|node| node.port.to_string());
    let mut pottery = PythonScript::start(
        "pottery_lock.py",
        &["orders/42".to_owned()].into_iter().chain(ports).collect::<Vec<_>>(),
    );

    // A lock held by pottery excludes redlockd.
    assert_eq!(pottery.ask("acquire"), "granted");
    keys_on_every_node(&cluster, true).await;
    let keys: Vec<String> =
        cluster.nodes.iter().map(|node| node.cli(&["KEYS", "redlock:*"])).collect();
    assert!(keys.iter().all(|key| key == "redlock:orders/42"), "{keys:?}");
    let refused = contended(&mut client, request_for("orders/42")).await;
    assert_eq!(refused.owner, "", "its value is its secret, and it has no label");
    assert!(std_duration(refused.retry_after).as_secs() > 60, "{refused:?}");
    let shown = get(&mut client, "orders/42").await;
    assert!(matches!(shown.state, Some(get_response::State::Held(_))), "{shown:?}");
    assert!(shown.votes.iter().all(|vote| vote.state() == NodeVoteState::Holder), "{shown:?}");
    proxy.idle().await;
    assert_eq!(pottery.ask("locked"), "held", "a refused acquire takes nothing away");

    // A lock held by redlockd excludes pottery. Wait for every node first: pottery returns after a
    // quorum, and its remaining operations misbehave if the lock is reused too early.
    assert_eq!(pottery.ask("release"), "released");
    keys_on_every_node(&cluster, false).await;
    let ours =
        granted(&mut client, AcquireRequest { ttl: seconds(240), ..request_for("orders/42") })
            .await;
    keys_on_every_node(&cluster, true).await;
    assert_eq!(pottery.ask("acquire"), "contended");
    assert_eq!(pottery.ask("locked"), "free");
    assert!(is_held(&mut client, &ours.lock_id).await);

    // And back again.
    assert_eq!(release(&mut client, &ours.lock_id).await, ReleaseOutcome::Released);
    keys_on_every_node(&cluster, false).await;
    assert_eq!(pottery.ask("acquire"), "granted");
    keys_on_every_node(&cluster, true).await;
    contended(&mut client, request_for("orders/42")).await;
    assert_eq!(pottery.ask("release"), "released");
    keys_on_every_node(&cluster, false).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_generic_client_takes_and_releases_a_lock_by_reflection() {
    if !toolchains::has_venv() {
        return;
    }

    let cluster = Cluster::start(5);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut script = PythonScript::start("reflection_client.py", &[proxy.grpc.to_string()]);
    let mut call = |line: &str| -> Value { serde_json::from_str(&script.ask(line)).unwrap() };

    let services = call("services");
    for service in ["redlock.v1.LockService", "redlock.v1.OperatorService", "grpc.health.v1.Health"]
    {
        assert!(
            services.as_array().unwrap().contains(&json!(service)),
            "{service} is not in {services}"
        );
    }
    assert_eq!(call("grpc.health.v1.Health/Check {}"), json!({ "status": "SERVING" }));

    let acquire =
        r#"redlock.v1.LockService/Acquire {"name": "orders/42", "ttl": "120s", "owner": "ann"}"#;
    let granted = call(acquire)["granted"].clone();
    let lock_id = granted["lock_id"].as_str().expect("a lock id").to_owned();
    // Protobuf JSON encodes a uint64 as a string.
    assert!(granted["fencing_token"].as_str().unwrap().parse::<u64>().unwrap() > 0);
    assert!(granted["validity"].as_str().unwrap().ends_with('s'));
    assert!(cluster.keys_on(&[0, 1, 2, 3, 4]).len() >= 3);
    let refused = call(acquire);
    assert_eq!(refused["contended"]["owner"], "ann");

    let bad = call(r#"redlock.v1.LockService/Acquire {"name": ""}"#);
    assert_eq!(bad["code"], "INVALID_ARGUMENT");
    assert_contains(bad["message"].as_str().unwrap(), &["name", "empty"]);

    let release = format!(r#"redlock.v1.LockService/Release {{"lock_id": "{lock_id}"}}"#);
    assert_eq!(call(&release), json!({ "outcome": "RELEASE_OUTCOME_RELEASED" }));
    assert_eq!(call(&release), json!({ "outcome": "RELEASE_OUTCOME_NOT_HELD" }));
    cluster.wait_for_no_keys().await;
    let nodes = call("redlock.v1.OperatorService/ListNodes {}");
    assert_eq!(
        (&nodes["quorum"], nodes["nodes"].as_array().map(Vec::len)),
        (&json!(3), Some(5)),
        "{nodes}"
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn python_example_runs_and_leaves_no_keys() {
    if !toolchains::has_venv() {
        return;
    }

    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut command = tokio::process::Command::new(toolchains::VENV_PYTHON);
    command
        .arg(root().join("examples/python/locks.py"))
        .arg(proxy.url().replace("http://", ""))
        .kill_on_drop(true);
    let output =
        tokio::time::timeout(TEST_TIMEOUT, command.output()).await.expect("an end").unwrap();
    let (text, errors) = (
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    );
    assert!(output.status.success(), "{text}{errors}");
    let lines: Vec<&str> = text.lines().collect();
    let token = |line: &str| -> u64 { line.split([' ', ',']).nth(2).unwrap().parse().unwrap() };
    assert!(lines[0].ends_with(", valid") && token(lines[0]) > 0 && token(lines[2]) > 0, "{text}");
    let rest = [
        "call: RELEASE_OUTCOME_RELEASED",
        "session: others find it contended",
        "session: released True",
    ];
    assert_eq!([lines[1], lines[3], lines[4]], rest);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_documented_grpcio_channel_avoids_a_proxy_without_a_quorum() {
    if !toolchains::has_venv() {
        return;
    }

    let mut stopped = Cluster::start(1);
    let unready = Proxy::start_all_voting(&stopped, &[]).await;
    stopped.nodes[0].kill();
    until("the outage", async || (unready.http_get("/readyz").await.0 != 200).then_some(())).await;
    let cluster = Cluster::start(1);
    let ready = Proxy::start_all_voting(&cluster, &[]).await;

    let page = std::fs::read_to_string(root().join("docs/api.md")).unwrap();
    let (_, block) = page.rsplit_once("```python\n").unwrap();
    let (snippet, _) = block.split_once("```").unwrap();
    let (before, after) = snippet.split_once("10.0.0.1:50051,10.0.0.2:50051").unwrap();

    // Each request is an encoded `GetRequest` for the name "a".
    let calls = r#"
get = channel.unary_unary("/redlock.v1.LockService/Get")
for _ in range(4):
    get(b"\n\x01a", timeout=60, wait_for_ready=True)
"#;
    let program = format!("{before}{},{}{after}{calls}", unready.grpc, ready.grpc);
    until("four successful calls in a row", async || {
        let status = Command::new(toolchains::VENV_PYTHON)
            .env_clear()
            .args(["-c", &program])
            .status()
            .unwrap();
        status.success().then_some(())
    })
    .await;
}
