//! Tests interoperability with pottery, a plain Redlock library, and with a gRPC client that relies
//! on reflection.

use std::assert_matches;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc;

use redlockd::proto::{AcquireRequest, NodeVoteState, ReleaseOutcome, get_response};
use serde_json::{Value, json};

use crate::support::*;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// A running Python script that prints one line of output for each line of input.
struct PythonScript {
    input: ChildStdin,
    replies: mpsc::Receiver<String>,
    stderr: tempfile::NamedTempFile,
    _process: Process,
}

impl PythonScript {
    fn start(name: &str, args: &[String]) -> Self {
        let stderr = tempfile::NamedTempFile::new().unwrap();
        let mut command = Command::new(toolchains::VENV_PYTHON);
        command
            .arg(root().join("tests/servers/api/interop").join(name))
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = Process::spawn(command.stderr(stderr.reopen().unwrap()));

        let lines = BufReader::new(process.stdout()).lines();
        let (send, replies) = mpsc::channel();
        std::thread::spawn(move || {
            lines.map_while(Result::ok).try_for_each(|line| send.send(line))
        });

        Self { input: process.stdin(), replies, stderr, _process: process }
    }

    fn request(&mut self, line: &str) -> String {
        let sent = writeln!(self.input, "{line}");
        let reply = sent.ok().and_then(|()| self.replies.recv_timeout(TEST_TIMEOUT).ok());
        reply.unwrap_or_else(|| {
            panic!("no answer to {line}: {}", std::fs::read_to_string(self.stderr.path()).unwrap())
        })
    }
}

/// The Redis key prefix that pottery uses for its locks.
const POTTERY_KEY_PREFIX: &str = "redlock:";

/// Waits until every node has a lock key if `present` is true, or no node has one otherwise.
async fn wait_for_keys(cluster: &Cluster, present: bool) {
    until("every node to apply the operation", || async {
        cluster
            .nodes
            .iter()
            .all(|node| node.cli(&["KEYS", "redlock:*"]).is_empty() != present)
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

    let flags = ["--nodes-key-prefix", POTTERY_KEY_PREFIX];
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().flags(&flags).start().await;
    let mut client = proxy.client().await;

    let ports = cluster.nodes.iter().map(|node| node.port.to_string());
    let mut pottery = PythonScript::start(
        "pottery_lock.py",
        &["orders/42".to_owned()].into_iter().chain(ports).collect::<Vec<_>>(),
    );

    // A lock held by pottery excludes redlockd.
    assert_eq!(pottery.request("acquire"), "granted");
    wait_for_keys(&cluster, true).await;
    let keys: Vec<String> =
        cluster.nodes.iter().map(|node| node.cli(&["KEYS", "redlock:*"])).collect();
    assert!(keys.iter().all(|key| key == "redlock:orders/42"), "{keys:?}");

    let refused = contended(&mut client, request_for("orders/42")).await;
    assert_eq!(refused.owner, "", "its value is its secret, and it has no label");
    assert!(std_duration(refused.retry_after).as_secs() > 60, "{refused:?}");

    let response = get(&mut client, "orders/42").await;
    assert_matches!(response.state, Some(get_response::State::Held(_)), "{response:?}");
    assert!(
        response.votes.iter().all(|vote| vote.state() == NodeVoteState::Holder),
        "{response:?}"
    );

    proxy.idle().await;
    assert_eq!(pottery.request("locked"), "held", "a refused acquire does not revoke the lock");

    // A lock held by redlockd excludes pottery. Wait for every node first: pottery returns after a
    // quorum, and its remaining operations misbehave if the lock is reused too early.
    assert_eq!(pottery.request("release"), "released");
    wait_for_keys(&cluster, false).await;
    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;
    wait_for_keys(&cluster, true).await;
    assert_eq!(pottery.request("acquire"), "contended");
    assert_eq!(pottery.request("locked"), "free");
    assert!(is_held(&mut client, &held.lock_id).await);

    // And back again.
    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    wait_for_keys(&cluster, false).await;
    assert_eq!(pottery.request("acquire"), "granted");
    wait_for_keys(&cluster, true).await;
    contended(&mut client, request_for("orders/42")).await;
    assert_eq!(pottery.request("release"), "released");
    wait_for_keys(&cluster, false).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_generic_client_takes_and_releases_a_lock_by_reflection() {
    if !toolchains::has_venv() {
        return;
    }

    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut script = PythonScript::start("reflection_client.py", &[proxy.grpc.to_string()]);
    let mut call = |line: &str| -> Value { serde_json::from_str(&script.request(line)).unwrap() };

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

    let invalid = call(r#"redlock.v1.LockService/Acquire {"name": ""}"#);
    assert_eq!(invalid["code"], "INVALID_ARGUMENT");
    assert_contains(invalid["message"].as_str().unwrap(), &["name", "empty"]);

    let release = format!(r#"redlock.v1.LockService/Release {{"lock_id": "{lock_id}"}}"#);
    assert_eq!(call(&release), json!({ "outcome": "RELEASE_OUTCOME_RELEASED" }));
    assert_eq!(call(&release), json!({ "outcome": "RELEASE_OUTCOME_NOT_HELD" }));
    cluster.wait_for_no_keys().await;

    let nodes = call("redlock.v1.OperatorService/ListNodes {}");
    assert_eq!(nodes["quorum"], json!(3), "{nodes}");
    assert_eq!(nodes["nodes"].as_array().map(Vec::len), Some(5), "{nodes}");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_documented_grpcio_channel_avoids_a_proxy_without_a_quorum() {
    if !toolchains::has_venv() {
        return;
    }

    let mut unready = Deployment::nodes(1).patient().start().await;
    unready.cluster.nodes[0].kill();
    until("the outage", async || (unready.proxy.http_get("/readyz").await.0 != 200).then_some(()))
        .await;
    let ready = Deployment::nodes(1).patient().start().await;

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
    let program = format!("{before}{},{}{after}{calls}", unready.proxy.grpc, ready.proxy.grpc);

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
