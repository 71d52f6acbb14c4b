//! Decides whether an operation waits for a node whose call has timed out.
//!
//! See `docs/design/protocol/leases.md`, "Late replies".

use std::time::Duration;

use crate::lease::Ttl;
use crate::quorum::{NodeIndex, Quorum};

/// The longest wait for a late reply, as a multiple of the call timeout.
///
/// With the default timeout, the error then reaches a client library before its call times out.
const MAX_TIMEOUTS: f64 = 3.5;

/// Returns whether an operation that started at `started` may need the reply of `node`.
///
/// `responsive_since` has the time since which each node has voted without a timeout. A node that
/// became responsive after `started` does not count, because the operation may have failed there.
pub fn is_needed<T: Ord + Copy>(
    node: NodeIndex,
    quorum: Quorum,
    responsive_since: &[Option<T>],
    started: T,
) -> bool {
    let others = quorum.members().filter(|other| *other != node);
    let responsive =
        others.filter(|other| responsive_since[*other].is_some_and(|at| at <= started));

    quorum.includes(node) && !quorum.reached(responsive.count())
}

/// Returns how long after its start an operation may still wait for a needed reply.
///
/// `ttl` is `None` if the operation neither grants nor extends a lease.
pub fn max_wait(call_timeout: Duration, ttl: Option<Ttl>) -> Duration {
    let longest = call_timeout.mul_f64(MAX_TIMEOUTS);
    ttl.map_or(longest, |ttl| longest.min(ttl.as_duration() / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether an operation that started at time 10 needs the first node.
    fn needs_first(responsive_since: &[Option<u32>]) -> bool {
        is_needed(0, Quorum::of(responsive_since.len()).unwrap(), responsive_since, 10)
    }

    #[test]
    fn a_node_is_needed_unless_the_others_are_a_responsive_quorum() {
        assert!(needs_first(&[Some(1)]));
        assert!(needs_first(&[None, None, Some(1)]));
        assert!(needs_first(&[None, None, None, Some(1), Some(1)]));

        assert!(!needs_first(&[None, Some(1), Some(10)]));
        assert!(!needs_first(&[None, None, Some(1), Some(1), Some(1)]));
    }

    #[test]
    fn a_node_that_returned_during_the_operation_replaces_no_other() {
        assert!(needs_first(&[None, Some(1), Some(11)]));
    }

    #[test]
    fn the_wait_leaves_half_of_the_ttl() {
        let wait_ms = |ttl_ms: Option<u64>| {
            let ttl = ttl_ms.map(|ms| Ttl::from_millis(ms, Ttl::LONGEST).unwrap());
            max_wait(Duration::from_millis(500), ttl).as_millis()
        };
        assert_eq!([None, Some(30_000), Some(3_000)].map(wait_ms), [1_750, 1_750, 1_500]);
    }
}
