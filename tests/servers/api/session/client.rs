//! A minimal session client for tests. It sends only the messages that a test requests, plus
//! keep-alives while `find` waits.

use std::collections::BTreeMap;
use std::time::Duration;

use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{
    AcquireRequest, SessionAcquire, SessionAdopt, SessionClose, SessionGranted, SessionKeepAlive,
    SessionLost, SessionOpen, SessionRelease, SessionRequest, SessionResponse,
};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::support::*;

/// The client side of one `Session` stream, without automatic retries or failover.
pub struct RawSession {
    seq: u64,
    requests: Option<mpsc::UnboundedSender<SessionRequest>>,
    responses: Streaming<SessionResponse>,
    sent: BTreeMap<u64, Instant>,
    /// Responses that arrived while the test was waiting for a different one.
    unread: Vec<SessionResponse>,
}

/// The instant at which a lease expires, on the client's clock.
#[derive(Clone, Copy, Debug)]
pub struct LeaseExpiry(pub Instant);

impl RawSession {
    /// Opens a session stream without sending a `SessionOpen` message.
    pub async fn open(proxy: &Proxy) -> Self {
        Self::open_after_seq(proxy, 0).await
    }

    /// Opens a session stream whose first message has sequence number `seq + 1`.
    pub async fn open_after_seq(proxy: &Proxy, seq: u64) -> Self {
        let (requests, messages) = mpsc::unbounded_channel();
        let messages =
            futures::stream::unfold(messages, async |mut messages: mpsc::UnboundedReceiver<_>| {
                Some((messages.recv().await?, messages))
            });
        let responses = proxy.client().await.session(messages).await.unwrap().into_inner();
        Self { seq, requests: Some(requests), responses, sent: BTreeMap::new(), unread: Vec::new() }
    }

    pub async fn open_with(
        proxy: &Proxy,
        seq: u64,
        open: SessionOpen,
    ) -> (Self, redlockd::proto::SessionOpened) {
        let mut session = Self::open_after_seq(proxy, seq).await;
        session.send(ClientMessage::Open(open));

        let opened = session
            .find(|response| match response {
                ProxyMessage::Opened(opened) => Some(opened.clone()),
                _ => None,
            })
            .await;
        (session, opened)
    }

    pub fn last_seq(&self) -> u64 {
        self.seq
    }

    pub fn send(&mut self, message: ClientMessage) -> u64 {
        self.seq += 1;
        self.sent.insert(self.seq, Instant::now());
        self.send_raw(SessionRequest { seq: self.seq, message: Some(message) });
        self.seq
    }

    pub fn send_raw(&self, request: SessionRequest) {
        // If the stream has closed, the test finds out when it reads.
        let _ = self.requests.as_ref().unwrap().send(request);
    }

    pub fn acquire(&mut self, request: AcquireRequest) -> u64 {
        self.send(ClientMessage::Acquire(SessionAcquire { request: Some(request), max_hold: None }))
    }

    pub fn keep_alive(&mut self) {
        self.send(ClientMessage::KeepAlive(SessionKeepAlive {}));
    }

    pub fn release(&mut self, lease: u64) -> u64 {
        self.send(ClientMessage::Release(SessionRelease { lease, ..Default::default() }))
    }

    pub fn adopt(&mut self, lock_id: &str, attempt: u32) -> u64 {
        let ttl = seconds(10);
        self.send(ClientMessage::Adopt(SessionAdopt {
            lock_id: lock_id.to_owned(),
            ttl,
            attempt,
            max_hold: None,
        }))
    }

    pub fn close(&mut self) {
        self.send(ClientMessage::Close(SessionClose {}));
    }

    /// Closes the client's sending side of the stream cleanly.
    pub fn half_close(&mut self) {
        self.requests = None;
    }

    /// Returns the next response. `Ok(None)` means that the stream ended cleanly, and `Err` that it
    /// failed.
    pub async fn next(&mut self) -> Result<Option<SessionResponse>, Status> {
        if !self.unread.is_empty() {
            return Ok(Some(self.unread.remove(0)));
        }
        tokio::time::timeout(TEST_TIMEOUT, self.responses.message())
            .await
            .expect("a message, or an end")
    }

    /// Waits for the first response for which `select` returns `Some`, and returns that value and
    /// the response. Buffers other responses and sends keep-alives meanwhile.
    pub async fn find_at<T>(
        &mut self,
        select: impl Fn(&ProxyMessage) -> Option<T>,
    ) -> (T, SessionResponse) {
        if let Some(index) = self
            .unread
            .iter()
            .position(|response| select(response.message.as_ref().unwrap()).is_some())
        {
            let response = self.unread.remove(index);
            return (select(response.message.as_ref().unwrap()).unwrap(), response);
        }

        let started = Instant::now();
        loop {
            let next =
                tokio::time::timeout(Duration::from_millis(100), self.responses.message()).await;
            assert!(
                started.elapsed() < TEST_TIMEOUT,
                "timed out waiting for a response; received only {:?}",
                self.unread
            );
            match next {
                Err(_) => self.keep_alive(),
                Ok(response) => {
                    let response = response.unwrap().expect("the stream stays open");
                    if let Some(found) = select(response.message.as_ref().unwrap()) {
                        return (found, response);
                    }
                    self.unread.push(response);
                }
            }
        }
    }

    pub async fn find<T>(&mut self, select: impl Fn(&ProxyMessage) -> Option<T>) -> T {
        self.find_at(select).await.0
    }

    /// Waits for the grant of an acquire or adoption. Panics on any other outcome.
    pub async fn granted(&mut self, lease: u64) -> (SessionGranted, LeaseExpiry) {
        let select = |response: &ProxyMessage| match response {
            ProxyMessage::Granted(granted) if granted.lease == lease => Some(granted.clone()),
            ProxyMessage::Contended(contended) if contended.acquire == lease => {
                panic!("{contended:?}")
            }
            ProxyMessage::Failed(failed) if failed.request == lease => panic!("{failed:?}"),
            ProxyMessage::Lost(lost) if lost.lease == lease => panic!("{lost:?}"),
            _ => None,
        };

        let (granted, response) = self.find_at(select).await;
        let expiry = self.expiry(&response, granted.validity);
        (granted, expiry)
    }

    /// Computes a lease's expiry as the send time of the acknowledged message plus `since_ack` and
    /// `validity`, as the protobuf schema specifies.
    pub fn expiry(
        &self,
        response: &SessionResponse,
        validity: Option<prost_types::Duration>,
    ) -> LeaseExpiry {
        LeaseExpiry(
            self.sent[&response.acked_seq]
                + std_duration(response.since_ack)
                + std_duration(validity),
        )
    }

    pub async fn take(&mut self, name: &str, ttl_ms: u64) -> (SessionGranted, LeaseExpiry) {
        let lease = self.acquire(AcquireRequest { ttl: millis(ttl_ms), ..request_for(name) });
        self.granted(lease).await
    }

    pub async fn renewed(&mut self, lease: u64) -> LeaseExpiry {
        let select = |response: &ProxyMessage| match response {
            ProxyMessage::Renewed(renewed) if renewed.lease == lease => Some(renewed.validity),
            _ => None,
        };
        let (validity, response) = self.find_at(select).await;
        self.expiry(&response, validity)
    }

    pub async fn lost(&mut self, lease: u64) -> SessionLost {
        self.lost_at(lease).await.0
    }

    /// Waits for the lease to be reported as lost, and returns the report and the expiry that it
    /// implies.
    pub async fn lost_at(&mut self, lease: u64) -> (SessionLost, LeaseExpiry) {
        let select = |response: &ProxyMessage| match response {
            ProxyMessage::Lost(lost) if lost.lease == lease => Some(lost.clone()),
            _ => None,
        };
        let (lost, response) = self.find_at(select).await;
        let expiry = self.expiry(&response, lost.validity);
        (lost, expiry)
    }

    pub async fn at_risk(&mut self, lease: u64) -> String {
        self.find(|response| match response {
            ProxyMessage::AtRisk(risk) if risk.lease == lease => Some(risk.detail.clone()),
            _ => None,
        })
        .await
    }

    pub async fn released(&mut self, lease: u64) -> redlockd::proto::ReleaseOutcome {
        self.find(|response| match response {
            ProxyMessage::Released(released) if released.lease == lease => Some(released.outcome()),
            ProxyMessage::Failed(failed) => panic!("{failed:?}"),
            _ => None,
        })
        .await
    }

    /// Waits for message `seq` to fail, and returns the gRPC code and error message.
    pub async fn failed(&mut self, seq: u64) -> (i32, String) {
        self.find(|response| match response {
            ProxyMessage::Failed(failed) if failed.request == seq => {
                Some((failed.code as i32, failed.message.clone()))
            }
            _ => None,
        })
        .await
    }
}
