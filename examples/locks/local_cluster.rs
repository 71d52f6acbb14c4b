//! Shared setup for the examples: five Redis lock nodes, one Redis server for the fencing counter,
//! and in-process proxies. All listen on free loopback ports and stop when the example exits.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redlockd::client::Client;
use redlockd::config::{Layers, Origin, ProxyConfig};
use redlockd::dev::{self, Cluster, Server};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Number of lock nodes. Three of the five form a quorum.
const NODES: u8 = 5;

/// Maximum time to wait for a proxy to grant its first lock.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The Redis servers and proxies that an example runs against.
pub struct LocalCluster {
    /// URLs of the proxies.
    pub proxies: Vec<String>,
    cluster: Cluster,
}

#[allow(dead_code, reason = "each example uses only some of these methods")]
impl LocalCluster {
    /// Starts the Redis servers and the given number of proxies.
    ///
    /// Call this from the main thread: the servers are killed when the thread that spawned them
    /// exits.
    pub async fn start(proxies: usize) -> Result<Self, Error> {
        let cluster = dev::start(NODES, true, None)?;
        let mut stage = Self { proxies: Vec::new(), cluster };
        for number in 0..proxies {
            // The first proxy bootstraps the new cluster.
            let proxy = stage.start_proxy(number == 0).await?;
            // Acquire a lock to wait until the proxy is ready.
            let client = Client::connect([proxy.clone()]).await?;
            client.lock("stage").wait(STARTUP_TIMEOUT).acquire().await?.release().await?;
            client.shutdown().await;
            stage.proxies.push(proxy);
        }
        println!(
            "started {NODES} Redis lock nodes, a counter server and {proxies} redlockd instance(s)"
        );
        Ok(stage)
    }

    /// Starts a proxy in this process, like `redlockd serve`, and returns its URL.
    async fn start_proxy(&self, is_first: bool) -> Result<String, Error> {
        let mut layers = Layers::default();
        let urls: Vec<String> = self.cluster.nodes.iter().map(Server::url).collect();
        layers.set("nodes.urls", urls.join(","), Origin::Dev);
        layers.set(
            "nodes.bootstrap",
            if is_first { "now" } else { "wait" }.to_owned(),
            Origin::Dev,
        );
        if let Some(fence) = &self.cluster.fence {
            layers.set("fencing.url", fence.url(), Origin::Dev);
        }
        let config = ProxyConfig::resolve(&layers).map_err(|errors| format!("{errors:?}"))?;
        let [grpc, http] =
            [TcpListener::bind("127.0.0.1:0").await?, TcpListener::bind("127.0.0.1:0").await?];
        let url = format!("http://{}", grpc.local_addr()?);
        tokio::spawn(async move {
            if let Err(error) =
                redlockd::proxy::run_configured(config, grpc, http, CancellationToken::new()).await
            {
                eprintln!("a proxy failed: {error}");
            }
        });
        Ok(url)
    }

    /// Sends a signal to the lock node with this zero-based index.
    pub fn signal(&self, node: usize, signal: Signal) -> Result<(), Error> {
        let server = self.cluster.nodes.get(node).ok_or("the node index is out of range")?;
        Ok(kill(Pid::from_raw(i32::try_from(server.pid())?), signal)?)
    }
}

/// Returns an error with the given message unless the condition is true.
pub fn ensure(condition: bool, message: impl Into<String>) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(message.into().into()) }
}
