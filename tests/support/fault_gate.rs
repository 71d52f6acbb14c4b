//! Injects network faults. A gate is a TCP relay in front of a server that can hold back, delay or
//! drop traffic, and close, reset or refuse connections.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, ToSocketAddrs};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The faults that a gate currently applies. The default passes all traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GateFaults {
    /// Whether data from the client is held back.
    pub requests: bool,
    /// Whether data from the server is held back.
    pub replies: bool,
    /// Latency added in each direction.
    pub delay: Duration,
    /// Whether new connections are reset immediately.
    pub refuse: bool,
}

/// Method of terminating the open connections: a normal close or a TCP reset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DisconnectMode {
    #[default]
    Close,
    Reset,
}

/// Starts holding back replies when a request with a given key passes the gate.
struct ReplyTrigger {
    /// The awaited Redis key, or `None` if the trigger is not armed.
    key: Mutex<Option<String>>,
    hold: watch::Sender<GateFaults>,
}

impl ReplyTrigger {
    /// Fires if `data` contains the key. A small request on loopback arrives in one piece.
    fn on_request(&self, data: &[u8]) {
        let mut key = self.key.lock().unwrap();
        let is_in_data =
            |key: &mut String| data.windows(key.len()).any(|bytes| bytes == key.as_bytes());
        if key.take_if(is_in_data).is_some() {
            self.hold.send_modify(|hold| hold.replies = true);
        }
    }
}

/// The bytes that the client has sent on each connection, or `None` if the gate does not record.
type Recording = Mutex<Option<Vec<Vec<u8>>>>;

/// A TCP relay that injects faults between clients and a server.
///
/// Data that is held back is delivered when the gate opens, even if the client has disconnected
/// meanwhile.
pub struct FaultGate {
    pub address: SocketAddr,
    hold: watch::Sender<GateFaults>,
    cuts: watch::Sender<DisconnectMode>,
    swallow: Arc<AtomicBool>,
    trigger: Arc<ReplyTrigger>,
    recording: Arc<Recording>,
    port: Arc<AtomicU16>,
    accepted: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

impl FaultGate {
    /// Starts an open gate in front of the server on loopback port `port`.
    pub async fn in_front_of(port: u16) -> Self {
        Self::listening_at("127.0.0.1:0", port).await
    }

    /// Like [`Self::in_front_of`], but accepts the clients at `address`.
    pub async fn listening_at(address: impl ToSocketAddrs, port: u16) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();

        let (hold, watched) = watch::channel(GateFaults::default());
        let (cuts, cut) = watch::channel(DisconnectMode::default());
        let swallow = Arc::new(AtomicBool::new(false));
        let trigger = Arc::new(ReplyTrigger { key: Mutex::new(None), hold: hold.clone() });
        let recording = Arc::<Recording>::default();
        let valve = ConnectionRelay {
            hold: watched,
            cut,
            swallow: swallow.clone(),
            trigger: trigger.clone(),
            recording: recording.clone(),
        };

        let port = Arc::new(AtomicU16::new(port));
        let target_port = port.clone();
        let accepted = Arc::new(AtomicU64::new(0));
        let counter = accepted.clone();

        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut pumps = JoinSet::new();
            loop {
                let (client, _) = listener.accept().await.unwrap();
                counter.fetch_add(1, Ordering::Relaxed);
                while pumps.try_join_next().is_some() {}
                if valve.hold.borrow().refuse {
                    let _ = client.set_zero_linger();
                    continue;
                }

                let Ok(server) =
                    TcpStream::connect(("127.0.0.1", target_port.load(Ordering::Relaxed))).await
                else {
                    continue;
                };
                client.set_nodelay(true).unwrap();
                server.set_nodelay(true).unwrap();

                let mut valve = valve.clone();
                valve.cut.mark_unchanged();
                pumps.spawn(valve.relay(client, server));
            }
        });

        Self { address, hold, cuts, swallow, trigger, recording, port, accepted, _tasks: tasks }
    }

    /// Returns the number of connections that clients have opened so far.
    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Keeps a copy of the requests of every connection that is opened from now on.
    pub fn record_requests(&self) {
        self.recording.lock().unwrap().get_or_insert_default();
    }

    /// Returns the bytes that the client has sent on each recorded connection.
    pub fn recorded_requests(&self) -> Vec<Vec<u8>> {
        self.recording.lock().unwrap().clone().expect("the gate records no requests")
    }

    /// Forwards to the server on `port` from now on, and closes all existing connections.
    pub fn redirect_to(&self, port: u16) {
        self.redirect_new_connections_to(port);
        self.cut();
    }

    /// Forwards new connections to the server on `port`. Existing connections stay open.
    pub fn redirect_new_connections_to(&self, port: u16) {
        self.port.store(port, Ordering::Relaxed);
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    /// Replaces the faults, including a pending `hold_replies_from_lock`.
    pub fn set(&self, hold: GateFaults) {
        *self.trigger.key.lock().unwrap() = None;
        self.hold.send_replace(hold);
    }

    /// Clears all faults, including a pending `swallow_next_reply`.
    pub fn open(&self) {
        self.swallow.store(false, Ordering::Relaxed);
        self.set(GateFaults::default());
    }

    pub fn hold_requests(&self) {
        self.set(GateFaults { requests: true, ..GateFaults::default() });
    }

    pub fn hold_replies(&self) {
        self.set(GateFaults { replies: true, ..GateFaults::default() });
    }

    /// Passes all traffic until a request for the lock `name` arrives, and holds back the replies
    /// from then on.
    ///
    /// Use this if that request must reach the server. A proxy has one call in flight per node, so
    /// with `hold_replies` a background command can block the request in the proxy's queue.
    pub fn hold_replies_from_lock(&self, name: &str) {
        self.set(GateFaults::default());
        *self.trigger.key.lock().unwrap() = Some(format!("lock:{name}"));
    }

    /// Returns whether the gate holds back replies.
    pub fn is_holding_replies(&self) -> bool {
        self.hold.borrow().replies
    }

    /// Closes all existing connections and discards their held-back data. New connections are still
    /// accepted.
    pub fn cut(&self) {
        self.cuts.send_replace(DisconnectMode::Close);
    }

    /// Aborts all existing connections, so that clients receive a TCP reset.
    pub fn reset(&self) {
        self.cuts.send_replace(DisconnectMode::Reset);
    }

    /// Resets all existing connections, and every new one until the gate is opened.
    pub fn refuse(&self) {
        self.set(GateFaults { refuse: true, ..GateFaults::default() });
        self.reset();
    }

    /// Drops the server's next reply, on any connection, and closes that connection.
    pub fn swallow_next_reply(&self) {
        self.swallow.store(true, Ordering::Relaxed);
    }

    /// Returns whether the gate is still waiting for a reply to drop.
    pub fn is_swallow_pending(&self) -> bool {
        self.swallow.load(Ordering::Relaxed)
    }
}

/// Relay for one connection, which applies the gate's current faults.
#[derive(Clone)]
struct ConnectionRelay {
    hold: watch::Receiver<GateFaults>,
    cut: watch::Receiver<DisconnectMode>,
    swallow: Arc<AtomicBool>,
    trigger: Arc<ReplyTrigger>,
    recording: Arc<Recording>,
}

/// Error indicating that a reply was dropped, which closes the connection in both directions.
struct ReplyDropped;

impl ConnectionRelay {
    async fn relay(mut self, mut client: TcpStream, mut server: TcpStream) {
        let recording_index = self.recording.lock().unwrap().as_mut().map(|connections| {
            connections.push(Vec::new());
            connections.len() - 1
        });

        let reset = {
            let (from_client, to_client) = client.split();
            let (from_server, to_server) = server.split();

            let on_request = |data: &[u8]| {
                self.trigger.on_request(data);
                if let Some(index) = recording_index
                    && let Some(connections) = &mut *self.recording.lock().unwrap()
                {
                    connections[index].extend(data);
                }
                Ok(())
            };
            let on_reply = |_: &[u8]| match self.swallow.swap(false, Ordering::Relaxed) {
                true => Err(ReplyDropped),
                false => Ok(()),
            };

            let requests =
                pump(from_client, to_server, self.hold.clone(), |hold| hold.requests, on_request);
            let replies = pump(from_server, to_client, self.hold, |hold| hold.replies, on_reply);
            tokio::select! {
                biased;
                _ = self.cut.changed() => *self.cut.borrow() == DisconnectMode::Reset,
                _ = async { tokio::try_join!(requests, replies) } => false,
            }
        };

        if reset {
            let _ = client.set_zero_linger();
        }
    }
}

/// Copies data in one direction, pausing while `held` returns true. Calls `inspect` before it forwards
/// data.
async fn pump(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut hold: watch::Receiver<GateFaults>,
    held: fn(&GateFaults) -> bool,
    inspect: impl Fn(&[u8]) -> Result<(), ReplyDropped>,
) -> Result<(), ReplyDropped> {
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        inspect(&buffer[..length])?;

        let delay = hold.borrow().delay;
        if delay > Duration::ZERO {
            tokio::time::sleep(delay).await;
        }
        if hold.wait_for(|hold| !held(hold)).await.is_err()
            || to.write_all(&buffer[..length]).await.is_err()
        {
            break;
        }
    }

    // Forward the end of the stream too, once the gate is open.
    if hold.wait_for(|hold| !held(hold)).await.is_ok() {
        let _ = to.shutdown().await;
    }
    Ok(())
}

/// Starts one gate in front of each of `ports`.
pub async fn in_front_of_all(ports: impl IntoIterator<Item = u16>) -> Arc<Vec<FaultGate>> {
    let mut gates = Vec::new();
    for port in ports {
        gates.push(FaultGate::in_front_of(port).await);
    }
    Arc::new(gates)
}
