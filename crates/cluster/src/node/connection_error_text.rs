//! Converts between [`OpenError`] and [`ConnectionError`].
//!
//! `ConnectionError` and `Reachability` carry only text, so the [`ConnectionFailure`] is decoded
//! from it.

use std::sync::Arc;

use redlock_types::dns;

use crate::node::connect::open_error::PRIMARY;
use crate::node::{
    ConnectionError, ConnectionFailure, ConnectionStep, DiscoveredPrimary, OpenError,
};

/// The marker of a refused login. It counts only as a whole word, which no `host:port` can be.
const LOGIN: &str = "auth:";

/// The start of the message for a connection that did not open in time.
const OPEN_TIMEOUT: &str = "the Redis connection attempt timed out after ";

/// The start of the message for an open connection that did not respond in time.
const REPLY_TIMEOUT: &str = "the node did not respond for ";

impl ConnectionFailure {
    /// The message for a server whose first connection attempt is still pending.
    pub(crate) const NOT_CONNECTED: &str = "not connected yet";

    /// Decodes the message of a [`ConnectionError`].
    pub fn decode(message: &str) -> Self {
        let login_position = message.split([' ', '(']).position(|word| word == LOGIN);

        let step = if login_position == Some(0) {
            ConnectionStep::Login
        } else if message.starts_with(PRIMARY) {
            ConnectionStep::AnnouncedPrimary
        } else if message.starts_with(DiscoveredPrimary::NO_SENTINEL_MAJORITY) {
            ConnectionStep::SentinelMajority
        } else {
            ConnectionStep::Other
        };

        Self { step, is_login_refused: login_position.is_some() }
    }

    pub(crate) fn login_message(reply: &str) -> Arc<str> {
        format!("{LOGIN} {reply}").into()
    }

    pub(crate) fn open_timeout_message(timeout: &str) -> Arc<str> {
        format!("{OPEN_TIMEOUT}{timeout}").into()
    }

    pub(crate) fn reply_timeout_message(timeout: &str) -> Arc<str> {
        format!("{REPLY_TIMEOUT}{timeout}").into()
    }

    /// Returns whether a connection's error is a missing response, and not a refusal or a reset.
    pub(crate) fn is_timeout(message: &str) -> bool {
        [OPEN_TIMEOUT, REPLY_TIMEOUT, Self::NOT_CONNECTED].iter().any(|text| message.contains(text))
    }

    /// Returns whether a connection's error blames an unanswered DNS lookup.
    pub(crate) fn is_dns_timeout(message: &str) -> bool {
        message.contains(dns::Unanswered::SUFFIX)
    }
}

impl ConnectionError {
    #[doc(hidden)]
    pub fn failure(&self) -> ConnectionFailure {
        let (Self::Server(message) | Self::Closed(message)) = self;
        ConnectionFailure::decode(message)
    }
}

impl From<OpenError> for ConnectionError {
    fn from(error: OpenError) -> Self {
        Self::Closed(error.message)
    }
}

impl From<ConnectionError> for OpenError {
    fn from(error: ConnectionError) -> Self {
        let failure = error.failure();
        let (ConnectionError::Server(message) | ConnectionError::Closed(message)) = error;
        Self { failure, message }
    }
}
