//! A gateway loses the response to a granted acquire, and resends the request to another proxy.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use prost::Message;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::{AcquireRequest, SessionRequest};
use serde_json::{Value, json};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::driver::{ConformanceDriver, lock_command};
use super::fixture::LONG_MS;
use super::languages::Program;
use crate::support::*;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HTTP2_FRAME_HEADER_BYTES: usize = 9;
const HTTP2_DATA_FRAME: u8 = 0;

/// The shortest time after which a client retries a request without a response.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_800);

pub async fn an_acquire_that_a_gateway_resends_gets_the_lock(program: Program) {
    let mesh = Mesh::start().await;
    let mut driver = ConformanceDriver::start(program.command, std::slice::from_ref(&mesh.url));

    for (id, mut options) in (1..).zip([json!({}), json!({"try": true}), json!({"wait": 200})]) {
        options["ttl"] = LONG_MS.into();
        mesh.lose_grants(Losses { grants: 1, abandon_grants: 0 });
        driver.lock(id, &format!("a{id}"), options).await;
        assert_eq!(mesh.losses_left().grants, 0);
        driver.release(id, "released").await;
    }

    // The client retries only once. It then abandons the acquire, and retries that too.
    mesh.lose_grants(Losses { grants: u32::MAX, abandon_grants: 1 });
    let started = Instant::now();
    driver.send_and_expect(lock_command(4, "b", json!({"ttl": LONG_MS})), "contended").await;
    mesh.assert_retried_once(started);

    mesh.deployment.cluster.wait_for_no_keys().await;
    assert_eq!(mesh.losses_left().abandon_grants, 0);
    driver.end().await;
}

#[tokio::test]
async fn commands_get_the_lock_if_a_gateway_resends_their_acquire() {
    let mesh = Mesh::start().await;
    let commands: [&[&str]; 4] = [
        &["acquire", "a"],
        &["acquire", "b", "--wait", "200ms"],
        &["hold", "c", "--for", "1h"],
        &["run", "d", "--", "true"],
    ];
    for args in commands {
        mesh.lose_grants(Losses { grants: 1, abandon_grants: 0 });
        let output = mesh.run(args).await;
        assert_eq!(output.code, 0, "{args:?}: {}{}", output.stdout, output.stderr);
        assert_eq!(mesh.losses_left().grants, 0);
    }

    mesh.lose_grants(Losses { grants: u32::MAX, abandon_grants: 0 });
    let started = Instant::now();
    let output = mesh.run(&["acquire", "e"]).await;
    assert_contains(&output.stdout, &["contended"]);
    mesh.assert_retried_once(started);
}

/// The numbers of grants that the gateway has yet to lose.
#[derive(Clone, Copy, Default)]
struct Losses {
    grants: u32,
    /// The grants of requests with `abandon`.
    abandon_grants: u32,
}

/// Two proxies behind a gateway.
struct Mesh {
    deployment: Deployment,
    url: String,
    losses: Arc<Mutex<Losses>>,
    _second: Proxy,
    _gateway: JoinSet<()>,
}

impl Mesh {
    async fn start() -> Self {
        let deployment = Deployment::nodes(3).patient().start().await;
        let second = deployment.cluster.proxy().start().await;
        let losses = Arc::<Mutex<Losses>>::default();
        let gateway = Gateway {
            first: deployment.proxy.grpc,
            first_client: deployment.proxy.client().await,
            second: second.grpc,
            losses: losses.clone(),
        };

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(gateway.clone().serve(client));
            }
        });
        Self { deployment, url, losses, _second: second, _gateway: task }
    }

    fn lose_grants(&self, losses: Losses) {
        *self.losses.lock().unwrap() = losses;
    }

    fn losses_left(&self) -> Losses {
        *self.losses.lock().unwrap()
    }

    /// Asserts that an acquire that lost all its grants made two attempts, unless one timed out.
    #[track_caller]
    fn assert_retried_once(&self, started: Instant) {
        let attempts = u32::MAX - self.losses_left().grants;
        let may_have_timed_out = started.elapsed() >= CALL_TIMEOUT;
        assert!(attempts == 2 || may_have_timed_out, "{attempts} attempts");
    }

    async fn run(&self, args: &[&str]) -> CommandOutput {
        let mut command = tokio::process::Command::from(redlockd());
        command.args(args).env("REDLOCKD_SERVER", &self.url).kill_on_drop(true);
        tokio::time::timeout(TEST_TIMEOUT, command.output()).await.unwrap().unwrap().into()
    }
}

/// A relay to the second proxy. To lose a grant, it sends the acquire to the first proxy beforehand.
#[derive(Clone)]
struct Gateway {
    first: SocketAddr,
    first_client: LockServiceClient<Channel>,
    second: SocketAddr,
    losses: Arc<Mutex<Losses>>,
}

impl Gateway {
    async fn serve(mut self, mut client: TcpStream) -> io::Result<()> {
        let mut server = TcpStream::connect(self.second).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();

        let mut from_client = BufReader::new(from_client);
        let is_http2 = from_client.fill_buf().await?.starts_with(b"PRI");
        if is_http2 {
            from_client.read_exact(&mut [0; HTTP2_PREFACE.len()]).await?;
            to_server.write_all(HTTP2_PREFACE).await?;
        }

        let requests = async {
            loop {
                let data = if is_http2 {
                    self.next_frame(&mut from_client).await
                } else {
                    self.next_json_request(&mut from_client).await
                };
                match data {
                    Ok(data) => to_server.write_all(&data).await?,
                    Err(_) => return to_server.shutdown().await,
                }
            }
        };
        let responses = async {
            tokio::io::copy(&mut from_server, &mut to_client).await?;
            to_client.shutdown().await
        };
        tokio::try_join!(requests, responses).map(drop)
    }

    /// Returns whether to lose the grant of an acquire, and counts that loss.
    fn take_loss(&self, is_abandon: bool) -> bool {
        let mut losses = self.losses.lock().unwrap();
        let left = if is_abandon { &mut losses.abandon_grants } else { &mut losses.grants };
        let is_lost = *left > 0;
        *left = left.saturating_sub(1);
        is_lost
    }

    /// Reads an HTTP/1.1 request, and loses its grant if that is due.
    async fn next_json_request(
        &self,
        client: &mut (impl AsyncBufRead + Unpin),
    ) -> io::Result<Vec<u8>> {
        let (head, body) = read_http1_request(client).await?;
        let message: Value = serde_json::from_slice(&body)?;

        if message["requestId"].is_string() && self.take_loss(message["abandon"] == true) {
            let closing_head = head.replacen("\r\n", "\r\nconnection: close\r\n", 1);
            let mut first = TcpStream::connect(self.first).await?;
            first.write_all(&[closing_head.as_bytes(), &body].concat()).await?;
            first.read_to_end(&mut Vec::new()).await?;
        }
        Ok([head.as_bytes(), &body].concat())
    }

    /// Reads an HTTP/2 frame, and loses the grants of its acquires if that is due.
    async fn next_frame(
        &mut self,
        client: &mut (impl AsyncBufRead + Unpin),
    ) -> io::Result<Vec<u8>> {
        let mut header = [0; HTTP2_FRAME_HEADER_BYTES];
        client.read_exact(&mut header).await?;
        let [high, middle, low, kind, ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        client.read_exact(&mut payload).await?;

        // A small message arrives in one frame.
        let mut messages = if kind == HTTP2_DATA_FRAME { &payload[..] } else { &[] };
        while let Some((&[_is_compressed, length @ ..], rest)) = messages.split_first_chunk::<5>() {
            let (message, rest) = rest.split_at(u32::from_be_bytes(length) as usize);
            messages = rest;
            if let Some(request) = decode_acquire(message)
                && self.take_loss(request.abandon)
            {
                granted(&mut self.first_client, request).await;
            }
        }
        Ok([&header[..], &payload].concat())
    }
}

/// Returns the head and the body of a request.
async fn read_http1_request(
    from: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if from.read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    let lowercase = head.to_lowercase();
    let length = lowercase.lines().find_map(|line| line.strip_prefix("content-length:"));
    let mut body = vec![0; length.unwrap().trim().parse().unwrap()];
    from.read_exact(&mut body).await?;
    Ok((head, body))
}

/// Returns the acquire in a unary request or a session message, or `None` for any other message.
fn decode_acquire(message: &[u8]) -> Option<AcquireRequest> {
    if let Ok(SessionRequest { message: Some(ClientMessage::Acquire(acquire)), .. }) =
        SessionRequest::decode(message)
    {
        return acquire.request;
    }
    AcquireRequest::decode(message).ok().filter(|request| !request.request_id.is_empty())
}
