//! Stores a [`ConnectionFailure`] in a message, and decodes it again.
//!
//! The released [`ConnectionError`], `Reachability` and `ServerProbe` carry only text, and cannot
//! gain variants or fields.

use std::fmt::Display;
use std::sync::Arc;

use crate::node::{ConnectionError, ConnectionFailure, ConnectionStep, DiscoveredPrimary};

/// The marker of a refused login. It counts only as a whole word, which no `host:port` can be.
const LOGIN: &str = "auth:";
const PRIMARY: &str = "primary ";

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
    fn an_address_is_not_a_refused_login() {
        for address in ["redis-auth:6379", "auth:6379", "/run/auth"] {
            let failure = ConnectionFailure::decode(&format!("{address}: Connection refused"));
            assert_eq!(failure.step, ConnectionStep::Other, "{address}");
            assert!(!failure.is_login_refused, "{address}");

            let login = ConnectionFailure::login_message("WRONGPASS");
            assert!(ConnectionError::at_primary(address, login).failure().is_login_refused);
        }
    }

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
