//! The causes of an `UNAVAILABLE` error. `docs/api.md` states what a caller should do for each.

/// The cause of an `UNAVAILABLE` error, which clients receive as the `reason` of its `ErrorInfo`.
#[derive(Clone, Copy, Debug)]
pub(super) enum UnavailableCause {
    NoQuorum,
    NoFencingToken,
    /// The acquire took so long that less than the minimum validity remained.
    TooLate,
    ShuttingDown,
    /// An operator's change needs a node that does not respond or vote.
    NodesMissing,
    /// The audit entry that must precede an operator's change could not be written.
    AuditWriteFailed,
    /// Only a direct conversion in Rust has this cause. The API reports contention in a response.
    Contended,
}

impl UnavailableCause {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::NoQuorum => "NO_QUORUM",
            Self::NoFencingToken => "NO_FENCING_TOKEN",
            Self::TooLate => "TOO_LATE",
            Self::ShuttingDown => "SHUTTING_DOWN",
            Self::NodesMissing => "NODES_MISSING",
            Self::AuditWriteFailed => "AUDIT_WRITE_FAILED",
            Self::Contended => "CONTENDED",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::UnavailableCause::*;

    #[test]
    fn every_cause_that_clients_receive_is_documented() {
        let page = std::fs::read_to_string("../../docs/api.md").unwrap();
        for cause in
            [NoQuorum, NoFencingToken, TooLate, ShuttingDown, NodesMissing, AuditWriteFailed]
        {
            assert!(page.contains(&format!("| `{}` |", cause.as_str())), "{cause:?}");
        }
    }
}
