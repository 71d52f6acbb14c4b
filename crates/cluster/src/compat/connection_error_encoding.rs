//! Converts between [`OpenError`] and the released [`ConnectionError`].
//!
//! `ConnectionError` and `Reachability` carry only text, and cannot gain variants or fields. After
//! an error has passed through a released trait, its [`ConnectionFailure`] is decoded again.

use std::sync::Arc;

use crate::coordinator::ServerStatusSnapshot;
use crate::node::connect::open_error::PRIMARY;
use crate::node::{
    ConnectionError, ConnectionFailure, ConnectionStep, DiscoveredPrimary, OpenError,
};

/// The marker of a refused login. It counts only as a whole word, which no `host:port` can be.
const LOGIN: &str = "auth:";

impl ConnectionFailure {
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

impl ServerStatusSnapshot {
    /// Returns whether the server is unusable because it refuses the credentials.
    pub(crate) fn is_login_refused(&self) -> bool {
        let (_, why) = self.condition();
        ConnectionFailure::decode(&why).is_login_refused
    }
}
