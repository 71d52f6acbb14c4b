//! The decoded inputs that a session receives from its client.

use std::time::Duration;

use redlockd_cluster::coordinator::acquire::request::AcquireRequest;
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_engine::lease::Ttl;
use tokio::time::Instant;

use super::{InvalidField, LeaseNumber, Seq, SessionOptions};
use crate::access::AccessDenied;

/// A decoded message from a session's client.
pub(crate) struct SessionMessage {
    /// The client's sequence number.
    pub seq: Seq,
    /// The time at which the proxy received the message.
    pub received: Instant,
    /// The requested operation.
    pub request: SessionCommand,
}

/// An operation that a client requests on a session stream.
#[expect(clippy::large_enum_variant, reason = "a box would cost each acquire an allocation")]
pub(crate) enum SessionCommand {
    /// Configures a new session or resumes an earlier one.
    Open(SessionOptions),
    /// Acquires a lock, with an optional maximum hold time. The request has been authorized.
    Acquire { spec: AcquireRequest, max_hold: Option<Duration> },
    /// Moves an existing lease into this session, for example after its proxy failed.
    Adopt { id: LockId, ttl: Ttl, attempt: u32, max_hold: Option<Duration> },
    /// Releases a lease. The lock then stays unavailable to others for `keep_for`.
    Release { lease: LeaseNumber, keep_for: Duration },
    /// Renews a lease now, optionally with a new TTL.
    ///
    /// `downgrade` also changes the lock from exclusive to shared.
    Renew { lease: LeaseNumber, ttl: Option<Ttl>, downgrade: bool },
    /// Cancels the pending acquire with this sequence number.
    Cancel(Seq),
    /// Signals that the client is alive, so that renewals continue.
    KeepAlive,
    /// Releases all leases and ends the session.
    Close,
    /// A message that failed validation.
    Invalid(InvalidField),
    /// An acquire that the access file does not allow.
    Denied(AccessDenied),
}

/// An input to a session from the client's side of the stream.
#[expect(clippy::large_enum_variant, reason = "nearly all values are messages, and none is stored")]
pub(crate) enum SessionInput {
    /// A decoded request message.
    Message(SessionMessage),
    /// The client half-closed the stream cleanly.
    Ended,
    /// The stream was reset or the connection was lost.
    Broken,
}
