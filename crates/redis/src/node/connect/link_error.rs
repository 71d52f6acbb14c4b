//! The reason why a connection could not be opened, or has ended.

use std::fmt::Display;
use std::sync::Arc;

use redlock_types::dns;
use redlockd_engine::membership::preflight::FailureCause;

use crate::node::wire::resp;
use crate::node::{ConnectionError, ConnectionFailure, ConnectionStep};
use crate::tls::nodes::describe_io_error;

/// The reason why a connection could not be opened, or has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct LinkError {
    /// The facts for decisions.
    pub failure: ConnectionFailure,
    /// The description for people.
    pub message: Arc<str>,
}

impl LinkError {
    /// Creates an error that belongs to no particular step.
    pub fn new(cause: FailureCause, message: impl Into<Arc<str>>) -> Self {
        let failure = ConnectionFailure { step: ConnectionStep::Other, cause };
        Self { failure, message: message.into() }
    }

    /// Creates an error that no caller treats specially.
    pub fn other(message: impl Into<Arc<str>>) -> Self {
        Self::new(FailureCause::Other, message)
    }

    /// Creates the error of an open connection that has not responded for `duration`.
    pub(in crate::node) fn reply_timeout(duration: impl Display) -> Self {
        Self::new(FailureCause::Timeout, format!("the node did not respond for {duration}"))
    }

    /// Classifies a server's error reply.
    pub(in crate::node) fn from_reply(reply: &str) -> Self {
        Self::of_server_error(resp::format_error(reply))
    }

    /// Classifies a message that quotes a server's error.
    fn of_server_error(message: Arc<str>) -> Self {
        let has = |words: &[&str]| words.iter().any(|word| message.contains(word));
        if has(&["WRONGPASS", "NOAUTH"]) {
            Self::new(FailureCause::LoginRefused, message).in_step(ConnectionStep::Login)
        } else if has(&["NOPERM"]) {
            Self::new(FailureCause::NoPermission, message)
        } else if has(&["INFO", "'info'"]) {
            Self::new(FailureCause::UnusableInfo, message)
        } else {
            Self::other(message)
        }
    }

    /// Classifies the error of a TCP connection or a TLS handshake.
    pub(super) fn from_io(error: &std::io::Error) -> Self {
        let cause = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(_)) => FailureCause::Explained,
            _ => FailureCause::Other,
        };
        Self::new(cause, describe_io_error(error))
    }

    pub(super) fn in_step(mut self, step: ConnectionStep) -> Self {
        self.failure.step = step;
        self
    }

    /// Adds to a timeout that the lookup of `host` has caused it, if it has.
    pub(super) fn waiting_for(self, host: &str) -> Self {
        let Some(lookup) = dns::unanswered(host) else { return self };
        Self::new(FailureCause::DnsTimeout, format!("{self}, because {lookup}"))
    }

    /// Names the server that has failed.
    pub(super) fn at(self, address: impl Display) -> Self {
        Self { message: format!("{address}: {self}").into(), ..self }
    }

    /// Attributes the error to the announced primary at `address`.
    pub(super) fn at_primary(self, address: impl Display) -> Self {
        self.in_step(ConnectionStep::AnnouncedPrimary).at(format_args!("primary {address}"))
    }

    /// Combines the errors of several servers under one `summary`.
    pub(super) fn combine(summary: impl Display, errors: &[Self]) -> Self {
        let messages = Vec::from_iter(errors.iter().map(|error| &*error.message)).join("; ");
        let cause = errors.iter().map(|error| error.failure.cause).min();
        Self::new(cause.unwrap_or(FailureCause::Other), format!("{summary} ({messages})"))
    }
}

impl From<&str> for LinkError {
    fn from(message: &str) -> Self {
        Self::other(message)
    }
}

impl From<String> for LinkError {
    fn from(message: String) -> Self {
        Self::other(message)
    }
}

impl From<Arc<str>> for LinkError {
    fn from(message: Arc<str>) -> Self {
        Self::other(message)
    }
}

impl From<LinkError> for ConnectionError {
    fn from(error: LinkError) -> Self {
        Self::Closed(error)
    }
}

impl From<ConnectionError> for LinkError {
    fn from(error: ConnectionError) -> Self {
        match error {
            ConnectionError::Server(message) => Self::of_server_error(message),
            ConnectionError::Closed(error) => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hostname_does_not_change_the_cause() {
        for address in ["auth:6379", "NOAUTH:6379", "INFO:6379"] {
            let down = ConnectionError::from(LinkError::other("Connection refused").at(address));
            assert_eq!(LinkError::from(down).failure.cause, FailureCause::Other, "{address}");
        }
    }

    #[test]
    fn the_cause_of_a_reply_survives_added_context() {
        for (reply, cause) in [
            ("WRONGPASS invalid username-password pair", FailureCause::LoginRefused),
            ("NOPERM this user has no permissions to run 'info'", FailureCause::NoPermission),
            ("ERR unknown command 'INFO'", FailureCause::UnusableInfo),
        ] {
            let errors = ["refused".into(), LinkError::from_reply(reply).at_primary("a:1")];
            assert_eq!(LinkError::combine("no primary", &errors).failure.cause, cause);

            let rejected = ConnectionError::Server(resp::format_error(reply));
            assert_eq!(LinkError::from(rejected).failure.cause, cause);
        }
    }
}
