//! Scenarios for releasing a lock by its name. Rust's driver runs `redlockd revoke --now` for that.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use redlockd::proto::{AcquireRequest, LockMode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::driver::ConformanceDriver;
use super::fixture::{LONG_MS, setup_request};
use super::languages::Program;
use crate::support::*;

pub async fn a_late_force_release_does_not_free_the_next_holder(program: Program) {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let balancer = RecordingBalancer::start(proxy.grpc).await;
    let mut driver = ConformanceDriver::start(program.command, std::slice::from_ref(&balancer.url));
    let mut other = proxy.client().await;

    for _ in 0..2 {
        let reader = AcquireRequest { mode: LockMode::Shared.into(), ..setup_request("a") };
        granted(&mut other, reader).await;
    }
    assert!(driver.force_release(1, "a").await);
    granted(&mut other, AcquireRequest { ttl: millis(LONG_MS), ..request_for("a") }).await;

    let revocations = async || proxy.metric_sum("redlock_requests_total", r#"rpc="Revoke""#).await;
    let sent = revocations().await;
    let _connections = balancer.deliver_again(proxy.grpc).await;
    until("the late copies", async || (revocations().await >= 2.0 * sent).then_some(())).await;

    contended(&mut other, request_for("a")).await;
    driver.end().await;
}

pub async fn force_release_frees_a_name_that_guards_block(program: Program) {
    const GUARD: &str = "blocked:0123456789abcdef0123456789abcdef";
    const DAY_MS: &str = "86400000";
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut driver = ConformanceDriver::start(program.command, &[proxy.url()]);
    for node in &cluster.nodes[1..] {
        node.cli(&["SET", "lock:a", GUARD, "PX", DAY_MS]);
    }

    driver.force_release(1, "a").await;

    granted(&mut proxy.client().await, request_for("a")).await;
    driver.end().await;
}

/// A TCP relay that keeps a copy of all requests.
struct RecordingBalancer {
    url: String,
    /// The bytes that the client has sent on each connection.
    requests: Arc<Mutex<Vec<Vec<u8>>>>,
    _task: JoinSet<()>,
}

impl RecordingBalancer {
    async fn start(proxy: SocketAddr) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::<Mutex<_>>::default();

        let (mut task, recorded) = (JoinSet::new(), Arc::clone(&requests));
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay(client, proxy, Arc::clone(&recorded)));
            }
        });
        Self { url, requests, _task: task }
    }

    /// Sends all requests again. The returned connections must stay open until they are served.
    async fn deliver_again(&self, proxy: SocketAddr) -> Vec<TcpStream> {
        let requests = self.requests.lock().unwrap().clone();
        let mut connections = Vec::new();
        for bytes in requests {
            let mut connection = TcpStream::connect(proxy).await.unwrap();
            connection.write_all(&bytes).await.unwrap();
            connections.push(connection);
        }
        connections
    }
}

async fn relay(
    mut client: TcpStream,
    proxy: SocketAddr,
    requests: Arc<Mutex<Vec<Vec<u8>>>>,
) -> io::Result<u64> {
    let mut server = TcpStream::connect(proxy).await?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let index = {
        let mut requests = requests.lock().unwrap();
        requests.push(Vec::new());
        requests.len() - 1
    };

    let record = async {
        let mut data = Vec::new();
        while from_client.read_buf(&mut data).await? > 0 {
            requests.lock().unwrap()[index].extend(&data);
            to_server.write_all(&std::mem::take(&mut data)).await?;
        }
        Ok(0)
    };
    tokio::select! {
        ended = record => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => ended,
    }
}
