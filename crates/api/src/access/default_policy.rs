//! Decides what a caller may do if the proxy has no access file.
//!
//! See `docs/access-control.md`, "Without an access file".

use std::sync::Arc;

use redlockd_redis::metrics::Metrics;
use redlockd_redis::node::time_and_random::Env;

use super::PeerCredentials;
use super::denials::DenialLog;

/// The rights of a caller without an access file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DefaultAccess {
    /// Everything.
    Full,
    /// Everything that can neither give a lock a second holder nor change the cluster.
    Remote,
    /// Only what a lock ID allows, because the caller lacks the required client certificate.
    ///
    /// A job that was running before the proxy required certificates therefore keeps its lease.
    LockIdOnly,
}

/// The settings that decide a caller's access if the proxy has no access file.
#[derive(Clone, Copy, Debug)]
pub struct DefaultRules {
    /// Whether requests over TCP need a client certificate.
    pub requires_certificate: bool,
    /// Whether callers on other machines have only limited access.
    pub restricts_remote_peers: bool,
}

impl DefaultRules {
    /// Returns the access of `peer`. An unknown peer gets the least access.
    pub(super) fn access(self, peer: Option<&PeerCredentials>) -> DefaultAccess {
        if self.requires_certificate {
            let is_admitted = peer.is_some_and(|it| it.has_certificate() || it.user.is_some());
            return if is_admitted { DefaultAccess::Full } else { DefaultAccess::LockIdOnly };
        }

        let is_local = peer.is_some_and(|peer| peer.is_local);
        if is_local || !self.restricts_remote_peers {
            DefaultAccess::Full
        } else {
            DefaultAccess::Remote
        }
    }
}

/// The access policy of a proxy without an access file.
#[derive(Clone)]
pub struct DefaultPolicy {
    pub(crate) rules: DefaultRules,
    pub(super) denials: Arc<DenialLog>,
}

impl DefaultPolicy {
    /// Creates a policy that counts its denials in `metrics`.
    pub fn new(rules: DefaultRules, env: Arc<dyn Env>, metrics: Arc<Metrics>) -> Self {
        Self { rules, denials: Arc::new(DenialLog::new(env, metrics)) }
    }
}

#[cfg(test)]
mod tests {
    use super::DefaultAccess::{Full, LockIdOnly, Remote};
    use super::*;

    #[test]
    fn access_depends_on_the_connection() {
        let remote = PeerCredentials::default();
        let loopback = PeerCredentials { is_local: true, ..remote.clone() };
        let socket = PeerCredentials { user: Some(1001), ..loopback.clone() };
        let certified = PeerCredentials { certificate: vec!["dns:a".into()], ..remote.clone() };
        let access = |requires_certificate, restricts_remote_peers| {
            let rules = DefaultRules { requires_certificate, restricts_remote_peers };
            [None, Some(&remote), Some(&loopback), Some(&socket)].map(|peer| rules.access(peer))
        };

        assert_eq!(access(false, true), [Remote, Remote, Full, Full]);
        assert_eq!(access(false, false), [Full; 4]);
        for restricts_remote_peers in [true, false] {
            let expected = [LockIdOnly, LockIdOnly, LockIdOnly, Full];
            assert_eq!(access(true, restricts_remote_peers), expected);
            let rules = DefaultRules { requires_certificate: true, restricts_remote_peers };
            assert_eq!(rules.access(Some(&certified)), Full);
        }
    }
}
