//! Stores a [`ConnectionFailure`] in a message, and decodes it again.
//!
//! The released [`ConnectionError`], `Reachability` and `ServerProbe` carry only text, and cannot
//! gain variants or fields.

use std::fmt::Display;
use std::sync::Arc;

use crate::node::{ConnectionError, ConnectionFailure, ConnectionStep, DiscoveredPrimary};

const LOGIN: &str = "auth:";
const PRIMARY: &str = "primary ";

impl ConnectionFailure {
    /// Decodes the message of a [`ConnectionError`].
    pub fn decode(message: &str) -> Self {
        let step = if message.starts_with(LOGIN) {
            ConnectionStep::Login
        } else if message.starts_with(PRIMARY) {
            ConnectionStep::AnnouncedPrimary
        } else if message.starts_with(DiscoveredPrimary::NO_SENTINEL_MAJORITY) {
            ConnectionStep::SentinelMajority
        } else {
            ConnectionStep::Other
        };

        Self { step, is_login_refused: message.contains(LOGIN) }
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

    pub(crate) fn at_primary(address: impl Display, error: impl Display) -> Self {
        Self::Closed(format!("{PRIMARY}{address}: {error}").into())
    }

    pub(crate) fn no_sentinel_majority(answers: &[String]) -> Self {
        let answers = answers.join("; ");
        Self::Closed(format!("{} ({answers})", DiscoveredPrimary::NO_SENTINEL_MAJORITY).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_survives_its_message() {
        let login = ConnectionError::Closed(ConnectionFailure::login_message("WRONGPASS"));
        let primary = ConnectionError::at_primary("a:1", &login);
        for (error, step, is_login_refused) in [
            (login, ConnectionStep::Login, true),
            (primary, ConnectionStep::AnnouncedPrimary, true),
            (ConnectionError::no_sentinel_majority(&[]), ConnectionStep::SentinelMajority, false),
        ] {
            let expected = ConnectionFailure { step, is_login_refused };
            assert_eq!(error.failure(), expected);
        }
    }
}
