//! Decides whether a request's writer-intent marker and kept keys outlast it.
//!
//! See `docs/design/protocol/wait-queues.md`, "Split waits".

use std::time::Duration;

/// The time that a client has to send the next request of its wait.
pub const CONTINUATION_TIMEOUT: Duration = Duration::from_secs(1);

/// One of the requests into which a client may have split its wait.
#[derive(Clone, Copy, Debug)]
pub struct WaitPart {
    /// Whether the request has an ID, with which the next one can replace its keys and marker.
    pub has_request_id: bool,
    /// The time for which this request waits.
    pub wait: Duration,
    /// The time for which later requests will wait.
    pub further_wait: Duration,
}

impl WaitPart {
    /// Returns whether another request will take over if this one ends as `contended`.
    pub fn has_successor(self) -> bool {
        self.has_request_id && !self.wait.is_zero() && !self.further_wait.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_waiting_request_with_an_id_and_a_further_wait_has_a_successor() {
        let wait = Duration::from_secs(10);
        let part = WaitPart { has_request_id: true, wait, further_wait: wait };

        assert!(part.has_successor());
        assert!(!WaitPart { has_request_id: false, ..part }.has_successor());
        assert!(!WaitPart { wait: Duration::ZERO, ..part }.has_successor());
        assert!(!WaitPart { further_wait: Duration::ZERO, ..part }.has_successor());
    }
}
