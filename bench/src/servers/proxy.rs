//! Runs the redlockd executable under test as a child process and queries its readiness.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use redlockd::dev::child_process::ChildGuard;
use redlockd::proto::{
    ListNodesRequest, ListNodesResponse, NodeState, NodeStatus, WhoAmIRequest, WhoAmIResponse,
};

use super::STARTUP_TIMEOUT;
use crate::Error;
use crate::rpc_client::{H2Client, RpcClient};
use crate::transport::{CONNECT_TIMEOUT, ServerAddress};

const LIST_NODES: &str = "/redlock.v1.OperatorService/ListNodes";
const WHO_AM_I: &str = "/redlock.v1.OperatorService/WhoAmI";

/// The `serve` flags of a temporary proxy, unless the user passes them.
const DEFAULT_FLAGS: [(&str, &str); 3] =
    [("listen", "127.0.0.1:0"), ("metrics-listen", "127.0.0.1:0"), ("log-level", "error")];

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
    address: ServerAddress,
    /// The proxy's standard output, kept open so that its writes do not fail.
    _stdout: BufReader<ChildStdout>,
}

impl ProxyLauncher {
    /// Starts a proxy and waits until it listens. Must be called from the main thread; see
    /// [`ChildGuard::spawn_server`].
    pub fn start(&self) -> Result<ProxyProcess, Error> {
        let mut process = ChildGuard::spawn_server(&mut self.command())?;
        let Some((address, stdout)) = read_listen_address(&mut process) else {
            return Err(format!(
                "`{} serve` failed to start; see its error output above",
                self.program.display()
            )
            .into());
        };
        Ok(ProxyProcess { process, address, _stdout: stdout })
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

        command.arg("serve");
        for (name, value) in DEFAULT_FLAGS {
            if find_flag(&self.serve, name).is_none() {
                command.arg(format!("--{name}={value}"));
            }
        }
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
    /// Returns the address of the proxy's gRPC endpoint.
    pub fn address(&self) -> &ServerAddress {
        &self.address
    }

    /// Returns the proxy's process ID.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }
}

/// Returns the value of the flag `--name` in `arguments`.
pub fn find_flag<'a>(arguments: &'a [String], name: &str) -> Option<&'a str> {
    arguments.iter().enumerate().find_map(|(index, word)| {
        match word.strip_prefix("--")?.strip_prefix(name)? {
            "" => arguments.get(index + 1).map(String::as_str),
            rest => rest.strip_prefix('='),
        }
    })
}

/// Waits until `proxy` reports all Redis servers as up, with empty send queues.
pub async fn wait_until_ready(proxy: &ServerAddress) -> Result<(), Error> {
    wait_until_up(proxy, |nodes| nodes.iter().all(|node| node.queued == 0)).await
}

/// Waits until `proxy` reports all Redis servers as up, and one of them has `run_id`.
pub async fn wait_until_using(proxy: &ServerAddress, run_id: &str) -> Result<(), Error> {
    wait_until_up(proxy, |nodes| nodes.iter().any(|node| node.run_id == run_id)).await
}

async fn wait_until_up(
    proxy: &ServerAddress,
    is_ready: impl Fn(&[NodeStatus]) -> bool,
) -> Result<(), Error> {
    let mut caller = H2Client::connect(proxy).await?;
    let started = Instant::now();
    loop {
        let nodes: ListNodesResponse =
            caller.call(LIST_NODES, ListNodesRequest {}).await.map_err(|status| {
                format!("cannot list the nodes of proxy {proxy}: {}", status.message())
            })?;
        if nodes.nodes.iter().all(|node| node.state() == NodeState::Up) && is_ready(&nodes.nodes) {
            return Ok(());
        }

        if started.elapsed() > STARTUP_TIMEOUT {
            return Err(format!(
                "proxy {proxy} still has Redis nodes that are not ready after {STARTUP_TIMEOUT:?}: \
                 {}",
                describe_nodes(&nodes)
            )
            .into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the number of Redis servers that the proxy reports as up, and their total number.
/// Returns `None` if there is no [`status`].
pub async fn nodes_up(proxy: &ServerAddress) -> Option<(usize, usize)> {
    let nodes = status(proxy).await?.nodes;
    Some((nodes.iter().filter(|node| node.state() == NodeState::Up).count(), nodes.len()))
}

/// Returns the proxy's status, or `None` if the request fails or needs the `operate` permission.
pub async fn status(proxy: &ServerAddress) -> Option<ListNodesResponse> {
    let query = async {
        let mut caller = H2Client::connect(proxy).await.ok()?;
        // A denied request would appear in the proxy's audit log.
        let identity: WhoAmIResponse = caller.call(WHO_AM_I, WhoAmIRequest {}).await.ok()?;
        if !identity.operate {
            return None;
        }
        caller.call(LIST_NODES, ListNodesRequest {}).await.ok()
    };
    tokio::time::timeout(CONNECT_TIMEOUT, query).await.ok()?
}

fn describe_nodes(nodes: &ListNodesResponse) -> String {
    let descriptions =
        nodes.nodes.iter().map(|node| format!("{} {:?} {}", node.node, node.state(), node.detail));
    descriptions.collect::<Vec<_>>().join(", ")
}

/// Reads the proxy's listen address from the first line of its standard output.
fn read_listen_address(
    process: &mut ChildGuard,
) -> Option<(ServerAddress, BufReader<ChildStdout>)> {
    let mut stdout = BufReader::new(process.stdout.take()?);
    let mut line = String::new();
    stdout.read_line(&mut line).ok()?;
    let address: std::net::SocketAddr =
        line.split_whitespace().find_map(|word| word.parse().ok())?;
    Some((ServerAddress::plain(address), stdout))
}

/// Returns the version reported by `redlockd --version`, or `None` if it cannot be determined.
pub fn version(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    String::from_utf8(output.stdout).ok()?.split_whitespace().nth(1).map(str::to_owned)
}
