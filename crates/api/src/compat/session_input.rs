//! The released inputs of a session, and their conversion to [`SessionInput`].

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt as _};
use redlockd_cluster::coordinator::acquire::request::AcquireSpec;
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_engine::lease::Ttl;
use tokio::time::Instant;

use crate::access::authorization::CallerAuthorizer;
use crate::admission::{CallerResourceUsage, LimitExceeded};
use crate::api::acquire_validation::authorize_names;
use crate::session::{
    InvalidField, LeaseNumber, Seq, SessionCommand, SessionInput, SessionManager, SessionMessage,
    SessionOptions, SessionOutbox,
};

/// A decoded message from a session's client.
pub struct Message {
    /// The client's sequence number.
    pub seq: Seq,
    /// The time at which the proxy received the message.
    pub received: Instant,
    /// The requested operation.
    pub request: ClientRequest,
}

/// An operation that a client requests on a session stream.
pub enum ClientRequest {
    /// Configures a new session or resumes an earlier one.
    Open(SessionOptions),
    /// Acquires a lock, with an optional maximum hold time.
    Acquire(AcquireSpec, Option<Duration>),
    /// Moves an existing lease into this session, for example after its proxy failed.
    Adopt {
        /// The lease's current lock ID.
        id: LockId,
        /// The TTL to use from now on.
        ttl: Ttl,
        /// The client's attempt number, which increases with each retry.
        attempt: u32,
        /// Maximum time to hold the lease. `None` means no limit.
        max_hold: Option<Duration>,
    },
    /// Releases a lease. The lock then stays unavailable to others for the given duration.
    Release(LeaseNumber, Duration),
    /// Renews a lease now, optionally with a new TTL.
    ///
    /// If the `bool` is `true`, this also downgrades the lock from exclusive to shared.
    Renew(LeaseNumber, Option<Ttl>, bool),
    /// Cancels the pending acquire with this sequence number.
    Cancel(Seq),
    /// Signals that the client is alive, so that renewals continue.
    KeepAlive,
    /// Releases all leases and ends the session.
    Close,
    /// A message that failed validation.
    Invalid(InvalidField),
}

/// An input to a session from the client's side of the stream.
#[expect(clippy::large_enum_variant, reason = "nearly all values are messages, and none is stored")]
pub enum ClientInput {
    /// A decoded request message.
    Message(Message),
    /// The client half-closed the stream cleanly.
    Ended,
    /// The stream was reset or the connection was lost.
    Broken,
}

impl SessionManager {
    /// Spawns a session that reads from `inbox`, and returns its responses. Fails if the session
    /// limit is reached.
    pub fn open(
        self: &Arc<Self>,
        inbox: BoxStream<'static, ClientInput>,
        caller: CallerResourceUsage,
        authorizer: CallerAuthorizer,
    ) -> Result<SessionOutbox, LimitExceeded> {
        let groups = self.coordinator.clone();
        let client = authorizer.clone();
        let inbox = inbox.map(move |input| convert_input(input, &client, &groups));
        self.spawn_session(inbox.boxed(), caller, authorizer, Ttl::LONGEST)
    }
}

fn convert_input(
    input: ClientInput,
    authorizer: &CallerAuthorizer,
    groups: &NodeGroupRouter,
) -> SessionInput {
    match input {
        ClientInput::Message(Message { seq, received, request }) => {
            SessionInput::Message(SessionMessage {
                seq,
                received,
                request: convert_request(request, authorizer, groups),
            })
        }
        ClientInput::Ended => SessionInput::Ended,
        ClientInput::Broken => SessionInput::Broken,
    }
}

fn convert_request(
    request: ClientRequest,
    authorizer: &CallerAuthorizer,
    groups: &NodeGroupRouter,
) -> SessionCommand {
    match request {
        ClientRequest::Open(options) => SessionCommand::Open(options),
        ClientRequest::Acquire(spec, max_hold) => {
            let spec = spec.into();
            match authorize_names(&spec, authorizer, groups) {
                Ok(()) => SessionCommand::Acquire { spec, max_hold },
                Err(rejection) => rejection.into(),
            }
        }
        ClientRequest::Adopt { id, ttl, attempt, max_hold } => {
            SessionCommand::Adopt { id, ttl, attempt, max_hold }
        }
        ClientRequest::Release(lease, keep_for) => SessionCommand::Release { lease, keep_for },
        ClientRequest::Renew(lease, ttl, downgrade) => {
            SessionCommand::Renew { lease, ttl, downgrade }
        }
        ClientRequest::Cancel(acquire) => SessionCommand::Cancel(acquire),
        ClientRequest::KeepAlive => SessionCommand::KeepAlive,
        ClientRequest::Close => SessionCommand::Close,
        ClientRequest::Invalid(field) => SessionCommand::Invalid(field),
    }
}
