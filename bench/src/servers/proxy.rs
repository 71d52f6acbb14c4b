//! Runs the redlockd executable under test as a child process and queries its readiness.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use redlockd::dev::child_process::ChildGuard;
use redlockd::proto::{ListNodesRequest, ListNodesResponse, NodeState, NodeStatus};

use super::STARTUP_TIMEOUT;
use crate::Error;
use crate::rpc_client::{H2Client, RpcClient};

const LIST_NODES: &str = "/redlock.v1.OperatorService/ListNodes";

/// The executable and arguments used to start a redlockd proxy.
#[derive(Clone, Debug)]
pub struct ProxyLauncher {
    pub program: PathBuf,
    /// The URLs of the Redis lock nodes, or the one URL of a Redis Cluster.
    pub nodes: Vec<String>,
    /// Whether the proxy bootstraps the nodes if they are all empty.
    pub bootstraps: bool,
    /// The URL of the designated token counter. `None` selects the quorum counter.
    pub fencing_url: Option<String>,
    /// Additional arguments for `redlockd serve`.
    pub serve: Vec<String>,
}

/// A running redlockd proxy, which is killed when dropped.
pub struct ProxyProcess {
    process: ChildGuard,
    url: String,
    /// The proxy's standard output, kept open so that its writes do not fail.
    _stdout: BufReader<ChildStdout>,
}

impl ProxyLauncher {
    /// Starts a proxy and waits until it listens. Must be called from the main thread; see
    /// [`ChildGuard::spawn_server`].
    pub fn start(&self) -> Result<ProxyProcess, Error> {
        let mut process = ChildGuard::spawn_server(&mut self.command())?;
        let Some((url, stdout)) = read_listen_url(&mut process) else {
            return Err(format!(
                "`{} serve` failed to start; see its error output above",
                self.program.display()
            )
            .into());
        };
        Ok(ProxyProcess { process, url, _stdout: stdout })
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        // Remove redlockd's environment variables, so that only explicit arguments change the
        // default configuration.
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("REDLOCKD_"))
        {
            command.env_remove(name);
        }
        command.args([
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--metrics-listen",
            "127.0.0.1:0",
            "--log-level",
            "error",
        ]);
        command.args(self.arguments()).stdout(Stdio::piped());
        command
    }

    /// Returns the `serve` arguments that select the nodes and the token counter, followed by the
    /// additional ones. The in-process `direct` target uses them too.
    pub fn arguments(&self) -> Vec<String> {
        let counter = match &self.fencing_url {
            Some(url) => ["--fencing-url", url],
            None => ["--fencing-counter", "quorum"],
        };
        let bootstrap = if self.bootstraps { "now" } else { "wait" };
        let nodes = ["--nodes-urls", &self.nodes.join(","), "--nodes-bootstrap", bootstrap]
            .map(str::to_owned);
        nodes
            .into_iter()
            .chain(counter.map(str::to_owned))
            .chain(self.serve.iter().cloned())
            .collect()
    }
}

impl ProxyProcess {
    /// Returns the URL of the proxy's gRPC endpoint.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the proxy's process ID.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }
}

/// Waits until the proxy at `url` reports all Redis servers as up, with empty send queues.
pub async fn wait_until_ready(url: &str) -> Result<(), Error> {
    wait_until_up(url, |nodes| nodes.iter().all(|node| node.queued == 0)).await
}

/// Waits until the proxy at `url` reports all Redis servers as up, and one of them has `run_id`.
pub async fn wait_until_using(url: &str, run_id: &str) -> Result<(), Error> {
    wait_until_up(url, |nodes| nodes.iter().any(|node| node.run_id == run_id)).await
}

async fn wait_until_up(url: &str, is_ready: impl Fn(&[NodeStatus]) -> bool) -> Result<(), Error> {
    let mut caller = H2Client::connect(url).await?;
    let started = Instant::now();
    loop {
        let nodes: ListNodesResponse = caller.call(LIST_NODES, ListNodesRequest {}).await?;
        if nodes.nodes.iter().all(|node| node.state() == NodeState::Up) && is_ready(&nodes.nodes) {
            return Ok(());
        }
        if started.elapsed() > STARTUP_TIMEOUT {
            return Err(format!(
                "proxy {url} still has Redis nodes that are not ready after {STARTUP_TIMEOUT:?}: \
                 {}",
                describe_nodes(&nodes)
            )
            .into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the number of Redis servers that the proxy reports as up, and their total number.
/// Returns `None` if the request fails.
pub async fn nodes_up(url: &str) -> Option<(usize, usize)> {
    let mut caller = H2Client::connect(url).await.ok()?;
    let ListNodesResponse { nodes, .. } =
        caller.call(LIST_NODES, ListNodesRequest {}).await.ok()?;
    Some((nodes.iter().filter(|node| node.state() == NodeState::Up).count(), nodes.len()))
}

/// Returns whether the proxy at `url` reports an unoptimized build.
pub async fn is_unoptimized(url: &str) -> Result<bool, Error> {
    let mut caller = H2Client::connect(url).await?;
    let response: ListNodesResponse = caller.call(LIST_NODES, ListNodesRequest {}).await?;
    Ok(response.unoptimized_build)
}

fn describe_nodes(nodes: &ListNodesResponse) -> String {
    let descriptions =
        nodes.nodes.iter().map(|node| format!("{} {:?} {}", node.node, node.state(), node.detail));
    descriptions.collect::<Vec<_>>().join(", ")
}

/// Reads the proxy's listen address from the first line of its standard output.
fn read_listen_url(process: &mut ChildGuard) -> Option<(String, BufReader<ChildStdout>)> {
    let mut stdout = BufReader::new(process.stdout.take()?);
    let mut line = String::new();
    stdout.read_line(&mut line).ok()?;
    let address: std::net::SocketAddr =
        line.split_whitespace().find_map(|word| word.parse().ok())?;
    Some((format!("http://{address}"), stdout))
}

/// Returns the version reported by `redlockd --version`, or `None` if it cannot be determined.
pub fn version(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    String::from_utf8(output.stdout).ok()?.split_whitespace().nth(1).map(str::to_owned)
}
