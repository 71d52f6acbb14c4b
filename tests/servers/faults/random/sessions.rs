//! A session stream that holds one lease, and the client operations that use it.

use std::time::{Duration, Instant};

use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{self, ReleaseOutcome, SessionLossReason, granted, session_granted};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use super::clients::{ATTEMPTS, Client, LONGEST_TTL_MS};
use super::lease::Lease;
use super::lease_history::{Exchange, Operation};
use crate::support::{millis, std_duration};

/// A sixth of the shortest TTL that clients request.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(50);

/// How long a client waits for a session's response, in addition to any wait for the lock.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(800);

/// How long a dropped session stays open. Closing it releases its lease, so this exceeds any TTL.
const CLOSE_DELAY: Duration = Duration::from_millis(LONGEST_TTL_MS + 1_000);

pub struct Session {
    pub proxy: usize,
    /// `None` once the stream is closed.
    requests: Option<mpsc::UnboundedSender<proto::SessionRequest>>,
    responses: Streaming<proto::SessionResponse>,
    /// The send time of each message. The first message has sequence number 1.
    sent: Vec<Instant>,
}

/// The lease number in every session, because the first message acquires or adopts the lease.
const LEASE: u64 = 1;

/// A response, with the times from which its validity is counted.
struct SessionEvent {
    message: ProxyMessage,
    /// The send time of the acknowledged message.
    acked: Instant,
    since_ack: Duration,
}

impl SessionEvent {
    fn expiry(&self, validity: Option<prost_types::Duration>) -> Instant {
        self.acked
            + self.since_ack
            + validity.map_or(Duration::ZERO, |validity| std_duration(Some(validity)))
    }
}

/// The reason why no response arrived.
enum NoResponse {
    TimedOut,
    StreamBroken,
}

impl Session {
    /// Opens a stream, sends `message` and returns the first response, unless that takes longer
    /// than `wait` plus the response timeout.
    async fn start(
        (proxy, mut client): (usize, LockServiceClient<Channel>),
        message: ClientMessage,
        wait: Duration,
    ) -> Option<(Self, SessionEvent)> {
        let (requests, messages) = mpsc::unbounded_channel();
        let messages =
            futures::stream::unfold(messages, async |mut messages: mpsc::UnboundedReceiver<_>| {
                Some((messages.recv().await?, messages))
            });
        let responses =
            timeout(RESPONSE_TIMEOUT, client.session(messages)).await.ok()?.ok()?.into_inner();
        let mut session = Self { proxy, requests: Some(requests), responses, sent: Vec::new() };

        let is_acquire = matches!(message, ClientMessage::Acquire(_));
        session.send(message);
        match session.next(Instant::now() + wait + RESPONSE_TIMEOUT).await {
            Ok(event) => Some((session, event)),
            // Closing releases a late grant. After a late adoption, it would release a lease in
            // use.
            Err(_) if is_acquire => {
                session.close();
                None
            }
            Err(_) => None,
        }
    }

    fn send(&mut self, message: ClientMessage) {
        self.sent.push(Instant::now());
        let request = proto::SessionRequest { seq: self.sent.len() as u64, message: Some(message) };
        // If the stream has broken, the next read reports it.
        let _ = self.requests.as_ref().expect("an open stream").send(request);
    }

    /// Returns the next response, and sends keep-alives while it waits.
    async fn next(&mut self, deadline: Instant) -> Result<SessionEvent, NoResponse> {
        loop {
            let keep_alive = *self.sent.last().expect("a first message") + KEEP_ALIVE_INTERVAL;
            match timeout_at(deadline.min(keep_alive).into(), self.responses.message()).await {
                Ok(Ok(Some(response))) => {
                    let message = response.message.expect("a message");
                    let is_invalid = matches!(&message, ProxyMessage::Failed(failed) if failed.code == Code::InvalidArgument as u32);
                    assert!(!is_invalid, "a client sent an invalid request: {message:?}");

                    let acked = self.sent[response.acked_seq as usize - 1];
                    return Ok(SessionEvent {
                        message,
                        acked,
                        since_ack: std_duration(response.since_ack),
                    });
                }
                Ok(_) => return Err(NoResponse::StreamBroken),
                Err(_) if keep_alive <= deadline => {
                    self.send(ClientMessage::KeepAlive(proto::SessionKeepAlive {}))
                }
                Err(_) => return Err(NoResponse::TimedOut),
            }
        }
    }

    /// Closes the stream now, which makes the proxy release the session's lease.
    fn close(mut self) {
        self.requests = None;
    }
}

impl Drop for Session {
    /// Leaves the stream open without keep-alives, like a client that hangs.
    fn drop(&mut self) {
        if let Some(requests) = self.requests.take() {
            tokio::spawn(async move {
                sleep(CLOSE_DELAY).await;
                drop(requests);
            });
        }
    }
}

/// A definite response to an adoption.
pub struct Adoption {
    pub exchange: Exchange,
    /// The new session, lock ID and expiry. `None` if the lease was reported as not held.
    pub adopted: Option<(Session, String, Instant)>,
}

/// Returns whether a loss states that the nodes do not hold the lease. Other losses mean only that
/// the proxy has stopped renewing it.
fn is_denial(lost: &proto::SessionLost) -> bool {
    matches!(lost.reason(), SessionLossReason::NotHeld | SessionLossReason::Revoked)
}

/// Acquires a lock in a new session. Returns the outcome in the form of a unary response.
pub async fn acquire_in_session(
    proxy: (usize, LockServiceClient<Channel>),
    request: &proto::AcquireRequest,
) -> Result<(Outcome, Option<Session>), &'static str> {
    let message = ClientMessage::Acquire(proto::SessionAcquire {
        request: Some(request.clone()),
        max_hold: None,
    });
    let (session, event) = Session::start(proxy, message, std_duration(request.wait))
        .await
        .ok_or("session without a response")?;

    let served_for = prost_types::Duration::try_from(event.since_ack).ok();
    let outcome = match event.message {
        ProxyMessage::Granted(proto::SessionGranted {
            lock_id, fencing, validity, slot, ..
        }) => {
            let fencing = fencing.map(|fencing| match fencing {
                session_granted::Fencing::FencingToken(token) => {
                    granted::Fencing::FencingToken(token)
                }
                session_granted::Fencing::NoToken(reason) => granted::Fencing::NoToken(reason),
            });
            return Ok((
                Outcome::Granted(proto::Granted {
                    lock_id,
                    fencing,
                    validity,
                    served_for,
                    slot,
                    hold_for: None,
                }),
                Some(session),
            ));
        }
        ProxyMessage::Contended(contended) => {
            Ok((Outcome::Contended(contended.contended.unwrap_or_default()), None))
        }
        _ => Err("failed in a session"),
    };

    session.close();
    outcome
}

impl Client {
    /// Sends one adoption to a proxy other than `except`. Returns `None` without a definite response.
    pub async fn try_adopt(
        &mut self,
        lock_id: &str,
        attempt: u32,
        except: Option<usize>,
    ) -> Option<Adoption> {
        let adopt = proto::SessionAdopt {
            lock_id: lock_id.to_owned(),
            ttl: millis(LONGEST_TTL_MS),
            attempt,
            max_hold: None,
        };
        let sent = Instant::now();
        let (session, event) =
            Session::start(self.random_proxy(except), ClientMessage::Adopt(adopt), Duration::ZERO)
                .await?;

        let exchange = self.record.exchange(session.proxy, sent);
        match &event.message {
            ProxyMessage::Granted(granted) => Some(Adoption {
                exchange,
                adopted: Some((session, granted.lock_id.clone(), event.expiry(granted.validity))),
            }),
            ProxyMessage::Lost(lost) if is_denial(lost) => {
                Some(Adoption { exchange, adopted: None })
            }
            _ => None,
        }
    }

    /// Moves a lease into a new session, at another proxy if it already has one.
    pub async fn adopt(&mut self, lease: &mut Lease) {
        let previous = lease.session.as_ref().map(|session| session.proxy);
        for attempt in 1..=ATTEMPTS {
            let claim = lease.claim();
            lease.adopting = true;
            let Some(Adoption { exchange, adopted }) =
                self.try_adopt(&lease.lock_id, attempt, previous).await
            else {
                self.record.count("adoptions without an answer");
                self.record.note(format_args!("lease {}: Adopt got no answer", lease.first_id));
                continue;
            };
            self.record.observe(
                lease.first_id,
                Operation::Adopt,
                exchange,
                adopted.is_some(),
                claim,
            );

            let Some((session, lock_id, expiry)) = adopted else { break };
            self.record.count(if previous.is_some() {
                "adopted from another proxy's session"
            } else {
                "adopted"
            });
            self.record.add_lock_id(lease.first_id, &lock_id);
            lease.lock_id = lock_id;
            lease.adopting = false;
            lease.adopted = true;
            lease.needs_session = true;
            lease.set_validity(expiry, "adopted");

            // The previous session releases the old lock ID, which must have no effect.
            if let Some(previous) = lease.session.replace(session) {
                previous.close();
            }
            return;
        }
        lease.given_up = true;
    }

    /// Renews or downgrades a lease through its session. Returns whether a renewal was reported.
    pub async fn renew_in_session(&self, lease: &mut Lease, downgrade: bool) -> bool {
        let Some(session) = &mut lease.session else { return false };
        session.send(ClientMessage::Renew(proto::SessionRenew {
            lease: LEASE,
            ttl: None,
            downgrade,
        }));

        let is_response = |message: &ProxyMessage| {
            matches!(message, ProxyMessage::Renewed(_) | ProxyMessage::Failed(_))
        };
        matches!(
            self.read_session(lease, RESPONSE_TIMEOUT, is_response).await,
            Some(ProxyMessage::Renewed(_))
        )
    }

    /// Releases a lease through its session. Returns `None` without a definite response.
    pub async fn release_in_session(
        &self,
        lease: &mut Lease,
        keep_for: Duration,
    ) -> Option<(ReleaseOutcome, Exchange)> {
        let session = lease.session.as_mut()?;
        let proxy = session.proxy;
        let sent = Instant::now();
        session.send(ClientMessage::Release(proto::SessionRelease {
            lease: LEASE,
            keep_for: keep_for.try_into().ok(),
        }));

        let is_response = |message: &ProxyMessage| matches!(message, ProxyMessage::Released(_));
        match self.read_session(lease, RESPONSE_TIMEOUT, is_response).await? {
            ProxyMessage::Released(released) => {
                Some((released.outcome(), self.record.exchange(proxy, sent)))
            }
            _ => None,
        }
    }

    /// Applies the session's events to the lease for up to `limit`, and returns the first one that
    /// `is_awaited` selects. Returns early if the lease is lost or the stream breaks.
    pub async fn read_session(
        &self,
        lease: &mut Lease,
        limit: Duration,
        is_awaited: impl Fn(&ProxyMessage) -> bool,
    ) -> Option<ProxyMessage> {
        let deadline = Instant::now() + limit;
        loop {
            let session = lease.session.as_mut()?;
            let event = match session.next(deadline).await {
                Ok(event) => event,
                Err(NoResponse::TimedOut) => return None,
                Err(NoResponse::StreamBroken) => {
                    self.record.count("sessions that broke");
                    lease.session = None;
                    return None;
                }
            };

            let exchange = self.record.exchange(session.proxy, event.acked);
            match &event.message {
                ProxyMessage::Renewed(renewed) => {
                    self.record.observe(
                        lease.first_id,
                        Operation::SessionRenew,
                        exchange,
                        true,
                        lease.claim(),
                    );
                    lease.set_validity(
                        lease.valid_until.max(event.expiry(renewed.validity)),
                        "renewed in a session",
                    );
                }
                ProxyMessage::Lost(lost) => {
                    self.record.count(&format!("lost in a session: {:?}", lost.reason()));
                    if is_denial(lost) {
                        self.record.observe(
                            lease.first_id,
                            Operation::SessionRenew,
                            exchange,
                            false,
                            lease.claim(),
                        );
                    }
                    lease.set_validity(
                        lease.valid_until.min(event.expiry(lost.validity)),
                        "lost in a session",
                    );
                    lease.session = None;
                    lease.given_up = true;
                }
                _ => {}
            }

            if is_awaited(&event.message) {
                return Some(event.message);
            }
        }
    }
}
