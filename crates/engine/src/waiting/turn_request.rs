//! Encodes a waiter's age in its turn request, and compares the ages of waiters at different proxies.
//!
//! See `docs/design/protocol/wait-queues.md`, "Fairness between proxies".

use std::time::Duration;

/// The TTL of a request. It covers the interval between two writes, and a waiter's usual sleep.
pub const REQUEST_TTL: Duration = Duration::from_secs(4);

/// The age by which another request must be older. It covers the rounding of times on the nodes.
const AGE_MARGIN: Duration = Duration::from_millis(2);

/// Returns the text to store for a waiter that has waited for `waited`.
pub fn encode(waited: Duration) -> String {
    waited.as_millis().to_string()
}

/// Returns whether the request with this `text` and remaining TTL belongs to an older waiter.
///
/// `own_wait` must be measured after the read, so that two waiters never both count as older.
pub fn is_older(text: &str, left_ms: u64, own_wait: Duration) -> bool {
    let age_at_write = Duration::from_millis(text.parse().unwrap_or_default());
    let since_write = REQUEST_TTL.saturating_sub(Duration::from_millis(left_ms));
    age_at_write + since_write > own_wait.saturating_add(AGE_MARGIN)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const TTL_MS: u64 = REQUEST_TTL.as_millis() as u64;

    #[test]
    fn a_request_ages_after_its_write() {
        let text = encode(500 * MS);
        assert!(!is_older(&text, TTL_MS, 1_000 * MS));
        assert!(is_older(&text, TTL_MS - 600, 1_000 * MS));
    }

    #[test]
    fn a_request_without_an_age_is_as_old_as_its_write() {
        for text in ["1", "unknown"] {
            assert!(is_older(text, TTL_MS - 600, 500 * MS));
            assert!(!is_older(text, TTL_MS - 400, 500 * MS));
        }
    }

    proptest! {
        /// Two waiters thus never yield to each other. Times are microseconds since the other
        /// waiter's arrival.
        #[test]
        fn a_waiter_that_arrived_later_never_counts_as_older(
            own_lead in 0..5_000_u64,
            sent in 0..10_000_000_u64,
            [to_node, until_read, from_node] in [0..2_000_u64, 0..3_000_000, 0..2_000],
            node_clock in 0..1_000_u64,
        ) {
            let node_ms = |at: u64| (at + node_clock) / 1_000;
            let written = sent + to_node;
            let read = written + until_read;
            let left_ms = TTL_MS - (node_ms(read) - node_ms(written));

            let own_wait = Duration::from_micros(own_lead + read + from_node);
            prop_assert!(!is_older(&encode(Duration::from_micros(sent)), left_ms, own_wait));
        }
    }
}
