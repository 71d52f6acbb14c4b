//! The failure of a connection, with the causes that decide a command's advice.

use std::error::Error;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::{fmt, io};

use redlock_types::tls_error::TlsProblem;

use crate::address::reason;

/// A failure to reach one proxy, or each of several.
#[derive(Clone, Debug, Default)]
pub struct OpenError {
    /// The description. It is empty if no proxy has failed.
    pub text: String,
    /// The first TLS error, if any.
    pub tls_problem: Option<TlsProblem>,
    /// True if a server has accepted the connection and then closed it.
    pub is_closed_by_server: bool,
}

impl OpenError {
    /// Describes and classifies an error of the transport.
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        let causes = || std::iter::successors(Some(error), |cause| (*cause).source());
        let mut io_errors = causes().filter_map(|cause| {
            cause
                .downcast_ref::<io::Error>()
                .or_else(|| cause.downcast_ref::<h2::Error>()?.get_io())
        });

        Self {
            text: reason(error),
            tls_problem: causes().find_map(|cause| TlsProblem::of(&cause.to_string())),
            is_closed_by_server: io_errors
                .any(|it| matches!(it.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)),
        }
    }

    /// Adds the `failure` of a further `proxy`.
    #[must_use]
    pub fn and(self, proxy: impl fmt::Display, failure: Self) -> Self {
        let separator = if self.text.is_empty() { "" } else { "; " };
        Self {
            text: format!("{self}{separator}{proxy}: {failure}"),
            tls_problem: self.tls_problem.or(failure.tls_problem),
            is_closed_by_server: self.is_closed_by_server || failure.is_closed_by_server,
        }
    }
}

impl From<String> for OpenError {
    fn from(text: String) -> Self {
        Self { text, ..Self::default() }
    }
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_read_or_write_shows_that_a_server_accepted_the_connection() {
        let is_closed = |kind| OpenError::of(&io::Error::from(kind)).is_closed_by_server;
        assert_eq!([BrokenPipe, ConnectionReset, UnexpectedEof].map(is_closed), [true; 3]);
        assert!(!is_closed(io::ErrorKind::ConnectionRefused));
    }
}
