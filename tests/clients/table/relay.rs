//! A TCP relay that gives one case its own faulty view of a shared proxy.
//!
//! Unlike a `FaultGate`, it recognizes the messages of both APIs, and it really closes its port,
//! because a client treats a refused connection differently from a reset one.

use std::net::{Ipv4Addr, SocketAddr};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::rate_limiter;
use crate::support::{free_port, until};

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The start of every lock name in the table.
pub const NAME_PREFIX: &str = "case-";

/// A kind of message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    Request,
    Response,
    Acquire,
    Grant,
}

/// The fault that a relay applies to its traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Healthy,
    /// Holds back all traffic until the mode changes.
    Hung,
    /// Becomes `Hung` before it would forward such a message.
    HangsAt(Message),
    /// Forwards new connections to another proxy.
    Redirected(SocketAddr),
    /// Rejects the calls on new connections.
    RateLimited,
}

#[derive(Clone, Copy)]
struct State {
    mode: Mode,
    /// Whether the mode has affected the client.
    is_hit: bool,
}

pub struct Relay {
    address: SocketAddr,
    proxy: SocketAddr,
    state: watch::Sender<State>,
    cuts: watch::Sender<()>,
    /// The task that owns the port and the connections. Empty while the port is closed.
    listener: JoinSet<()>,
}

impl Relay {
    pub async fn start(proxy: SocketAddr) -> Self {
        let mut relay = Self {
            address: (Ipv4Addr::LOCALHOST, free_port()).into(),
            proxy,
            state: watch::Sender::new(State { mode: Mode::Healthy, is_hit: false }),
            cuts: watch::Sender::new(()),
            listener: JoinSet::new(),
        };
        relay.heal().await;
        relay
    }

    pub fn port(&self) -> u16 {
        self.address.port()
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn set(&self, mode: Mode) {
        self.state.send_replace(State { mode, is_hit: false });
    }

    /// Returns whether the current mode has held back, redirected or rejected a message.
    pub fn is_hit(&self) -> bool {
        self.state.borrow().is_hit
    }

    /// Closes the connections, discards their held-back traffic, and continues in `mode`.
    pub fn cut(&self, mode: Mode) {
        self.cuts.send_replace(());
        self.set(mode);
    }

    /// Closes the port and the connections.
    pub async fn refuse(&mut self) {
        self.listener.shutdown().await;
    }

    /// Ends every fault, and delivers the traffic that was held back.
    pub async fn heal(&mut self) {
        self.set(Mode::Healthy);
        if !self.listener.is_empty() {
            return;
        }

        let listener = until("the port", async || TcpListener::bind(self.address).await.ok()).await;
        let proxy = self.proxy;
        let state = self.state.clone();
        let cuts = self.cuts.clone();
        self.listener.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (client, _) = listener.accept().await.unwrap();
                let mut cut = cuts.subscribe();
                let state = state.clone();
                connections.spawn(async move {
                    tokio::select! {
                        biased;
                        _ = cut.changed() => {}
                        _ = serve(client, proxy, state) => {}
                    }
                });
            }
        });
    }
}

async fn serve(
    mut client: TcpStream,
    proxy: SocketAddr,
    state: watch::Sender<State>,
) -> std::io::Result<()> {
    let mut start = [0; 3];
    client.set_nodelay(true)?;
    client.peek(&mut start).await?;
    let is_http2 = HTTP2_PREFACE.starts_with(&start);
    let mode = state.borrow().mode;

    if mode == Mode::RateLimited {
        let mut changes = state.subscribe();
        let ended = async move { drop(changes.wait_for(|state| state.mode != mode).await) };
        let on_rejection = move || state.send_modify(|state| state.is_hit = true);
        rate_limiter::serve(client, is_http2, on_rejection, ended).await;
        return Ok(());
    }

    let target = if let Mode::Redirected(other) = mode { other } else { proxy };
    let mut server = TcpStream::connect(target).await?;
    server.set_nodelay(true)?;

    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let _ = tokio::join!(
        forward(from_client, to_server, &state, is_http2, Message::Request),
        forward(from_server, to_client, &state, is_http2, Message::Response),
    );
    Ok(())
}

/// Copies the requests or the responses of a connection. A small message arrives in one piece.
async fn forward(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    state: &watch::Sender<State>,
    is_http2: bool,
    direction: Message,
) -> std::io::Result<()> {
    let mut buffer = vec![0; 16 * 1024];
    let mut changes = state.subscribe();
    loop {
        let length = from.read(&mut buffer).await.unwrap_or(0);
        let data = &buffer[..length];
        let has_message = if is_http2 { has_data_frame(data) } else { data.contains(&b'{') };

        state.send_modify(|state| match state.mode {
            Mode::HangsAt(kind) if has_message && is_kind(data, direction, kind) => {
                *state = State { mode: Mode::Hung, is_hit: true };
            }
            // The message itself may be stuck behind a handshake or its headers.
            Mode::Hung => state.is_hit |= !data.is_empty(),
            Mode::Redirected(_) => state.is_hit |= has_message,
            _ => {}
        });

        drop(changes.wait_for(|state| state.mode != Mode::Hung).await);
        if data.is_empty() {
            return to.shutdown().await;
        }
        to.write_all(data).await?;
    }
}

fn has_data_frame(data: &[u8]) -> bool {
    let mut frames = data.strip_prefix(HTTP2_PREFACE).unwrap_or(data);
    while let [high, middle, low, kind, ..] = *frames {
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if kind == 0 && length > 0 {
            return true;
        }
        frames = frames.get(9 + length..).unwrap_or_default();
    }
    false
}

fn is_kind(data: &[u8], direction: Message, kind: Message) -> bool {
    let is_lock_id = |text: &[u8]| matches!(text, [b'r', b'l', b'0'..=b'9', b'_']);
    match (kind, direction) {
        (Message::Acquire, Message::Request) => String::from_utf8_lossy(data).contains(NAME_PREFIX),
        (Message::Grant, Message::Response) => data.windows(4).any(is_lock_id),
        _ => kind == direction,
    }
}
