//! The error of opening a command connection, from the discovery of its server to the login.

use std::fmt::Display;
use std::sync::Arc;

use redlock_types::dns;

use crate::node::wire::resp;
use crate::node::{ConnectionFailure, ConnectionStep};

/// The start of the message for [`ConnectionStep::AnnouncedPrimary`].
pub(crate) const PRIMARY: &str = "primary ";

/// The reason why a connection could not be opened. Not offered to users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct OpenError {
    /// The facts for decisions.
    pub failure: ConnectionFailure,
    /// The description for people.
    pub message: Arc<str>,
}

impl OpenError {
    /// Creates an error in `step` that is not a refused login.
    pub(super) fn new(step: ConnectionStep, message: impl Into<Arc<str>>) -> Self {
        Self {
            failure: ConnectionFailure { step, is_login_refused: false },
            message: message.into(),
        }
    }

    /// Creates an error that no caller treats specially.
    pub fn other(message: impl Into<Arc<str>>) -> Self {
        Self::new(ConnectionStep::Other, message)
    }

    /// Classifies an error reply by its code.
    pub(super) fn from_reply(reply: &str) -> Self {
        let is_login_refused = resp::is_auth_error(reply);
        let step = if is_login_refused { ConnectionStep::Login } else { ConnectionStep::Other };
        Self {
            failure: ConnectionFailure { step, is_login_refused },
            message: resp::format_error(reply),
        }
    }

    /// Adds to a timeout that the lookup of `host` has caused it, if it has.
    pub(super) fn waiting_for(self, host: &str) -> Self {
        match dns::unanswered(host) {
            Some(lookup) => Self { message: format!("{self}, because {lookup}").into(), ..self },
            None => self,
        }
    }

    /// Names the server that has failed.
    pub(super) fn at(self, address: impl Display) -> Self {
        Self { message: format!("{address}: {self}").into(), ..self }
    }

    /// Attributes the error to the announced primary at `address`.
    pub(super) fn at_primary(mut self, address: impl Display) -> Self {
        self.failure.step = ConnectionStep::AnnouncedPrimary;
        self.at(format_args!("{PRIMARY}{address}"))
    }

    /// Combines the errors of the cluster members that were asked for the primary of `slot`.
    pub(super) fn no_slot_primary(slot: u16, causes: &[Self]) -> Self {
        let messages = Vec::from_iter(causes.iter().map(|cause| &*cause.message)).join("; ");

        let mut error = Self::other(format!("cannot find the primary of slot {slot} ({messages})"));
        error.failure.is_login_refused = causes.iter().any(|cause| cause.failure.is_login_refused);
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{ConnectionError, DiscoveredPrimary};

    #[test]
    fn an_address_is_not_a_refused_login() {
        for address in ["redis-auth:6379", "auth:6379", "/run/auth"] {
            let down = OpenError::other("Connection refused").at(address);
            assert_eq!(ConnectionError::from(down.clone()).failure(), down.failure, "{address}");
            assert!(!OpenError::no_slot_primary(1, &[down]).failure.is_login_refused, "{address}");

            let login = OpenError::from_reply("WRONGPASS").at_primary(address);
            assert!(ConnectionError::from(login).failure().is_login_refused, "{address}");
        }
    }

    #[test]
    fn each_step_survives_its_message() {
        let login = OpenError::from_reply("WRONGPASS");
        let primary = login.clone().at_primary("a:1");
        let members = OpenError::no_slot_primary(1, &[login.clone().at("a:1")]);
        let sentinels = OpenError::new(
            ConnectionStep::SentinelMajority,
            DiscoveredPrimary::NO_SENTINEL_MAJORITY,
        );

        for (error, step, is_login_refused) in [
            (login, ConnectionStep::Login, true),
            (primary, ConnectionStep::AnnouncedPrimary, true),
            (members, ConnectionStep::Other, true),
            (sentinels, ConnectionStep::SentinelMajority, false),
        ] {
            assert_eq!(error.failure, ConnectionFailure { step, is_login_refused });
            assert_eq!(OpenError::from(ConnectionError::from(error.clone())), error);
        }
    }
}
