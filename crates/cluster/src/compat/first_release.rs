//! Deprecated methods of the node and metrics types, kept for compatibility with the first release.
//! The proxy does not call them.

use redlockd_engine::membership::VoteStatus;
use tokio::time::Instant;

use crate::metrics::Metrics;
use crate::node::address::Password;
use crate::node::link::NodeLink;
use crate::node::link::subscription::Subscription;
use crate::node::membership::MembershipHandle;
use crate::node::{BatchRoundTripLimit, ServerSettings};

impl Metrics {
    /// Sets two gauges: the number of running tasks, and the number of voting nodes minus the
    /// quorum size.
    #[doc(hidden)]
    #[deprecated = "use `margins` and `tasks`"]
    pub fn observe(&self, quorum_margin: i64, tasks: usize) {
        // No group has an empty name, so this sets only the overall margin.
        self.margins(std::iter::once(("", quorum_margin)));
        self.tasks(tasks);
    }
}

#[allow(non_upper_case_globals, reason = "these constants replace enum variants")]
impl BatchRoundTripLimit {
    /// The former name of `BatchRoundTripLimit::OneRoundTrip`.
    #[doc(hidden)]
    #[deprecated = "use `OneRoundTrip`"]
    pub const OneTurn: Self = Self::OneRoundTrip;

    /// The former name of `BatchRoundTripLimit::RoundTrips`.
    #[doc(hidden)]
    #[deprecated = "use `RoundTrips`"]
    pub const Turns: Self = Self::RoundTrips;
}

impl ServerSettings {
    /// Returns the settings of a server that syncs every write to disk before it replies.
    #[doc(hidden)]
    #[deprecated = "persistence settings do not prove that a restarted node kept its locks"]
    pub fn durable() -> Self {
        Self {
            eviction: Some("noeviction".into()),
            append_only: Some("yes".into()),
            fsync: Some("always".into()),
            no_fsync_on_rewrite: Some("no".into()),
        }
    }

    /// Returns whether the server is configured to sync every write to disk before it replies.
    ///
    /// Unknown settings count as not durable. Even a durable server can restart with old data.
    #[doc(hidden)]
    #[deprecated = "persistence settings do not prove that a restarted node kept its locks; use `MembershipHandle::vote_status`"]
    pub fn is_durable(&self) -> bool {
        let values =
            [&self.append_only, &self.fsync, &self.no_fsync_on_rewrite].map(Option::as_deref);
        values == [Some("yes"), Some("always"), Some("no")]
    }
}

impl Password {
    /// Wraps a password that is given as a string.
    #[doc(hidden)]
    #[deprecated = "use `Password::Text`"]
    pub fn new(password: &str) -> Self {
        Self::Text(password.into())
    }
}

impl NodeLink {
    /// Returns the node's pub/sub subscription.
    #[doc(hidden)]
    #[deprecated = "use `subscription`"]
    pub fn ear(&self) -> &Subscription {
        self.subscription()
    }

    /// Returns whether the node is reachable, accepts writes and is allowed to vote.
    #[doc(hidden)]
    #[deprecated = "use `can_serve`"]
    pub fn may_vote(&self) -> bool {
        self.can_serve()
    }
}

impl MembershipHandle {
    /// Returns whether the node can vote, or the reason why it cannot.
    #[doc(hidden)]
    #[deprecated = "use `vote_status`"]
    pub fn standing(&self, now: Instant) -> VoteStatus {
        self.vote_status(now)
    }
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use super::*;
    use crate::metrics::Registry;

    #[test]
    fn durability_needs_all_three_persistence_settings() {
        assert!(ServerSettings { eviction: None, ..ServerSettings::durable() }.is_durable());
        assert!(
            !ServerSettings { append_only: Some("no".into()), ..ServerSettings::durable() }
                .is_durable()
        );
        assert!(
            !ServerSettings { fsync: Some("everysec".into()), ..ServerSettings::durable() }
                .is_durable()
        );
        assert!(
            !ServerSettings { no_fsync_on_rewrite: None, ..ServerSettings::durable() }.is_durable()
        );
    }

    #[test]
    fn the_former_variant_names_form_an_exhaustive_match() {
        let is_single = |course| match course {
            BatchRoundTripLimit::OneTurn => true,
            BatchRoundTripLimit::Turns => false,
        };
        assert_eq!(
            [BatchRoundTripLimit::OneRoundTrip, BatchRoundTripLimit::RoundTrips].map(is_single),
            [true, false]
        );
    }

    #[test]
    fn observe_sets_both_gauges() {
        let registry = Registry::new().unwrap();
        let metrics = registry.metrics(&[], None);
        metrics.observe(-1, 7);
        let page = registry.render();
        for line in ["redlock_quorum_margin -1", "redlock_tasks 7"] {
            assert!(
                page.lines().any(|rendered| rendered == line),
                "{line} is missing from:\n{page}"
            );
        }
    }
}
