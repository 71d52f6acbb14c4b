//! Decodes the causes that an error carries only as text.

use crate::tls_error::{DESCRIPTIONS, TlsProblem};

impl TlsProblem {
    /// Decodes the output of [`describe`](crate::tls_error::describe), which is all that the
    /// client's `ConnectError` contains. Returns `None` if it describes no TLS error.
    pub fn decode(described: &str) -> Option<Self> {
        let replaced = DESCRIPTIONS.into_iter().find(|(_, text)| described.contains(text));
        replaced.map(|(problem, _)| problem).or_else(|| Self::of(described))
    }
}
