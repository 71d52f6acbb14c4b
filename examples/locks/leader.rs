//! Leader election implemented directly on the `Session` stream, without the Rust client.
//!
//! ```sh
//! cargo run --example leader
//! ```
//!
//! Three candidates wait for the same lock, and its holder is the leader. The proxy renews the
//! lease. The leader only has to send keep-alives, and to step down when the lease expires on its
//! own clock. The first leader resigns and the second is killed. Each time, another candidate takes
//! over with a higher fencing token.
//!
//! Rust applications should use `redlockd::client`, which does all of this and adds failover
//! between proxies.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use futures::StreamExt;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::session_granted::Fencing;
use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{
    AcquireRequest, GetRequest, SessionAcquire, SessionKeepAlive, SessionRelease, SessionRequest,
    SessionResponse,
};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, sleep, sleep_until, timeout};

mod local_cluster;
use local_cluster::{Error, LocalCluster, ensure};

const LOCK: &str = "services/leader";
const TTL: Duration = Duration::from_secs(5);

/// Time that a candidate waits per acquire request. One hour is the maximum that proxies accept.
const WAIT: Duration = Duration::from_secs(3600);

/// Maximum time to wait for each step of the demonstration.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> Result<(), Error> {
    // Each candidate runs in a child process, so that it can be killed.
    match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [name, proxy] => run_candidate(name.clone(), proxy.clone()).await,
        _ => run_demo().await,
    }
}

/// Session state of one candidate for leadership.
struct Candidate {
    name: String,
    requests: mpsc::UnboundedSender<SessionRequest>,
    seq: u64,
    /// Send time of each message by sequence number. Lease validity is counted from these times.
    sent: BTreeMap<u64, Instant>,
    /// Sequence number of the latest acquire, which is also the lease number.
    acquire_seq: u64,
    leads_until: Option<Instant>,
}

/// Runs one candidate until its session ends.
async fn run_candidate(name: String, proxy: String) -> Result<(), Error> {
    let (requests, unsent) = mpsc::unbounded_channel();
    let mut candidate = Candidate {
        name,
        requests,
        seq: 0,
        sent: BTreeMap::new(),
        acquire_seq: 0,
        leads_until: None,
    };
    candidate.request_lock()?;
    // Never end the request stream: the proxy would treat that as a graceful close and release all
    // leases.
    let unsent =
        futures::stream::unfold(unsent, async |mut unsent| Some((unsent.recv().await?, unsent)));
    let unsent = unsent.chain(futures::stream::pending());
    let mut responses =
        LockServiceClient::connect(proxy).await?.session(unsent).await?.into_inner();
    // The API requires a message at least every sixth of the TTL.
    let mut keep_alives = interval(TTL / 7);
    let mut commands = BufReader::new(tokio::io::stdin()).lines();
    loop {
        tokio::select! {
            response = responses.message() => candidate.on_response(response?.ok_or("the proxy ended the session")?)?,
            _ = keep_alives.tick() => drop(candidate.send(ClientMessage::KeepAlive(SessionKeepAlive {}))?),
            () = until(candidate.leads_until) => candidate.step_down("the lease expired on the local clock")?,
            Ok(Some(_)) = commands.next_line() => candidate.step_down("resigned on request")?,
        }
    }
}

impl Candidate {
    fn send(&mut self, message: ClientMessage) -> Result<u64, Error> {
        self.seq += 1;
        // Record the time before sending, so that network delay only shortens the lease.
        self.sent.insert(self.seq, Instant::now());
        // Only a grant can refer to a message older than two TTLs.
        self.sent.retain(|seq, sent| *seq == self.acquire_seq || sent.elapsed() < 2 * TTL);
        self.requests.send(SessionRequest { seq: self.seq, message: Some(message) })?;
        Ok(self.seq)
    }

    /// Requests the lock, joining its wait queue.
    fn request_lock(&mut self) -> Result<(), Error> {
        let [ttl, wait] =
            [TTL, WAIT].map(|duration| prost_types::Duration::try_from(duration).ok());
        let request = AcquireRequest {
            name: LOCK.to_owned(),
            ttl,
            wait,
            owner: self.name.clone(),
            ..Default::default()
        };
        self.acquire_seq = self.send(ClientMessage::Acquire(SessionAcquire {
            request: Some(request),
            max_hold: None,
        }))?;
        Ok(())
    }

    fn on_response(&mut self, response: SessionResponse) -> Result<(), Error> {
        let sent = self.sent.get(&response.acked_seq).copied();
        let since = to_duration(response.since_ack);
        let end = |validity| sent.map(|sent| sent + since + to_duration(validity));
        match response.message.ok_or("the proxy sent an empty message")? {
            ProxyMessage::Granted(granted) if granted.lease == self.acquire_seq => {
                let Some(Fencing::FencingToken(token)) = granted.fencing else {
                    return Err("the grant has no fencing token".into());
                };
                println!("{} leads, with token {token}", self.name);
                self.leads_until = end(granted.validity);
            }
            // Ignore a renewal that arrives after this candidate has stepped down.
            ProxyMessage::Renewed(renewed) if self.leads_until.is_some() => {
                self.leads_until = end(renewed.validity)
            }
            ProxyMessage::AtRisk(risk) => {
                println!("{} may lose leadership: {}", self.name, risk.detail)
            }
            ProxyMessage::Lost(lost) if lost.lease == self.acquire_seq => {
                println!("{} stepped down: {}", self.name, lost.detail);
                self.leads_until = None;
                self.request_lock()?;
            }
            ProxyMessage::Released(released) if released.lease == self.acquire_seq => {
                self.request_lock()?
            }
            ProxyMessage::Contended(_) => self.request_lock()?,
            ProxyMessage::Failed(failed) if failed.request == self.acquire_seq => {
                return Err(failed.message.into());
            }
            // A real application would move its lease to another proxy with `SessionAdopt`.
            ProxyMessage::Draining(_) => return Err("the proxy is shutting down".into()),
            _ => {}
        }
        Ok(())
    }

    fn step_down(&mut self, why: &str) -> Result<(), Error> {
        if self.leads_until.take().is_some() {
            println!("{} stepped down: {why}", self.name);
            self.send(ClientMessage::Release(SessionRelease {
                lease: self.acquire_seq,
                ..Default::default()
            }))?;
        }
        Ok(())
    }
}

fn to_duration(duration: Option<prost_types::Duration>) -> Duration {
    duration.and_then(|duration| Duration::try_from(duration).ok()).unwrap_or_default()
}

async fn until(instant: Option<Instant>) {
    match instant {
        Some(instant) => sleep_until(instant).await,
        None => std::future::pending().await,
    }
}

async fn run_demo() -> Result<(), Error> {
    let stage = LocalCluster::start(1).await?;
    let (lines, mut output) = mpsc::unbounded_channel();
    let mut candidates = BTreeMap::new();
    for name in ["ann", "bob", "cid"] {
        candidates
            .insert(name.to_owned(), spawn_candidate(name, &stage.proxies[0], lines.clone())?);
    }
    drop(lines);
    let (first, token) = next_leader(&mut output).await?;
    wait_for_two_waiters(&stage.proxies[0]).await?;

    println!("{first} is asked to resign");
    let leader = candidates.get_mut(&first).ok_or("the leader is not a known candidate")?;
    leader
        .stdin
        .as_mut()
        .ok_or("the candidate's stdin is not piped")?
        .write_all(b"resign\n")
        .await?;
    let (second, higher) = next_leader(&mut output).await?;
    ensure(second != first && higher > token, "expected a different leader with a higher token")?;

    println!("{second} is killed without releasing its lease, which lasts up to {TTL:?}");
    candidates.get_mut(&second).ok_or("the leader is not a known candidate")?.kill().await?;
    let killed = Instant::now();
    let (third, highest) = next_leader(&mut output).await?;
    println!("{third} leads {:.1?} later", killed.elapsed());
    ensure(third != second && highest > higher, "expected a different leader with a higher token")
}

/// Spawns a candidate process. Each line of its output is printed and forwarded to the channel.
fn spawn_candidate(
    name: &str,
    proxy: &str,
    output: mpsc::UnboundedSender<String>,
) -> Result<Child, Error> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([name, proxy]).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut candidate = command.spawn()?;
    let mut lines =
        BufReader::new(candidate.stdout.take().ok_or("the candidate's stdout is not piped")?)
            .lines();
    tokio::spawn(async move {
        while let Ok(Some(line)) = lines.next_line().await {
            println!("  {line}");
            if output.send(line).is_err() {
                break;
            }
        }
    });
    Ok(candidate)
}

/// Waits for the next leader and returns its name and fencing token.
async fn next_leader(output: &mut mpsc::UnboundedReceiver<String>) -> Result<(String, u64), Error> {
    loop {
        let line = timeout(STEP_TIMEOUT, output.recv())
            .await
            .map_err(|_| "timed out waiting for a leader")?
            .ok_or("all candidates have exited")?;
        if let Some((name, token)) = line.split_once(" leads, with token ") {
            return Ok((name.to_owned(), token.parse()?));
        }
    }
}

async fn wait_for_two_waiters(proxy: &str) -> Result<(), Error> {
    let mut client = LockServiceClient::connect(proxy.to_owned()).await?;
    let began = Instant::now();
    while client
        .get(GetRequest { name: LOCK.to_owned(), ..Default::default() })
        .await?
        .into_inner()
        .waiters
        < 2
    {
        ensure(
            began.elapsed() < STEP_TIMEOUT,
            "timed out waiting for the other two candidates to join the wait queue",
        )?;
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
