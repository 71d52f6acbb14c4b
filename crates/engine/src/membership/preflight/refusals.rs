//! Rules about the commands that a server refuses.

use super::check::Check;
use super::facts::{GroupFacts, ServerFacts, ServerProperties};
use super::finding::{Finding, Rating};

/// The oldest supported Redis version, as major and minor. The scripts need `SET .. KEEPTTL`.
const MIN_REDIS_VERSION: [u64; 2] = [6, 0];

pub(super) const GRANT_PERMISSION: &str = "Grant the missing permission to the Redis ACL user; \
    `ACL LOG` on the server names the denied command, and docs/operations.md lists the required \
    rules";

pub(super) fn refused_commands(server: &ServerFacts) -> impl Iterator<Item = Finding> {
    server.server.iter().flat_map(|it| &it.refused).map(|error| {
        let (check, advice) = RefusalCause::of(error).check_and_advice();
        Finding::new(check, Rating::Warning, &server.address, error, advice)
    })
}

/// Reports the version only to explain a missing command, because compatible servers report any.
pub(super) fn old_version(server: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let properties = server.properties()?;
    let lacks_command = has_refusal(properties, RefusalCause::Unsupported);

    (lacks_command && too_old(&properties.version)).then(|| {
        let [major, minor] = MIN_REDIS_VERSION;
        Finding::new(
            Check::OldVersion,
            group.config.rate_unsafe(Check::OldVersion),
            &server.address,
            format!("the server runs {}", properties.version),
            format!("Use Redis {major}.{minor} or newer, or Valkey"),
        )
    })
}

/// Reports a node that refuses `PERSIST`. Locks are granted without that command.
pub(super) fn persist(node: &ServerFacts) -> Option<Finding> {
    node.tests()?.refuses_persist.then(|| {
        Finding::new(
            Check::Persist,
            Rating::Warning,
            &node.address,
            "the server refuses PERSIST, so the index of the long holds can expire or be evicted",
            "Add +persist to the rules of the Redis ACL user",
        )
    })
}

/// Returns whether `server` has refused a command for keys in different hash slots.
pub fn is_sharded(server: &ServerProperties) -> bool {
    has_refusal(server, RefusalCause::Sharded)
}

fn has_refusal(server: &ServerProperties, cause: RefusalCause) -> bool {
    server.refused.iter().any(|error| RefusalCause::of(error) == cause)
}

/// Returns whether a server's `error` means that it accepts no writes for now, whatever their keys.
pub fn is_write_outage(error: &str) -> bool {
    RefusalCause::of(error) == RefusalCause::NoWrites
}

/// The reason why a server has refused a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RefusalCause {
    VerbatimScriptReplication,
    Sharded,
    UnknownCommand,
    /// The server is full, read-only, busy or unable to save.
    NoWrites,
    Acl,
    Unsupported,
}

impl RefusalCause {
    /// Classifies an error that contains the server's reply. Redis has no error code for most causes.
    fn of(error: &str) -> Self {
        let signs: [(Self, &[&str]); 5] = [
            (Self::VerbatimScriptReplication, &["non deterministic commands"]),
            (Self::Sharded, &["CROSSSLOT"]),
            (
                Self::UnknownCommand,
                &["unknown command", "Unknown Redis command", "Unknown command"],
            ),
            (
                Self::NoWrites,
                &[
                    "OOM ",
                    "MISCONF ",
                    "READONLY ",
                    "NOREPLICAS ",
                    "MASTERDOWN ",
                    "LOADING ",
                    "BUSY ",
                ],
            ),
            (Self::Acl, &["NOPERM", "ACL", "The user executing", "refused the PUBLISH"]),
        ];

        for (cause, texts) in signs {
            if texts.iter().any(|text| error.contains(text)) {
                return cause;
            }
        }
        Self::Unsupported
    }

    fn check_and_advice(self) -> (Check, &'static str) {
        match self {
            Self::VerbatimScriptReplication => (
                Check::Writes,
                "Set lua-replicate-commands to yes (the default) on the server; otherwise it cannot \
                 store locks",
            ),
            Self::Sharded => (
                Check::Writes,
                "The database is sharded: add ?slots=16383 to its URL, which keeps the proxy's keys in \
                 one hash slot",
            ),
            Self::UnknownCommand => (
                Check::Permission,
                "Remove the server's rename-command setting, or use a server that has the command; \
                 docs/operations.md lists the required commands",
            ),
            Self::NoWrites => (
                Check::Writes,
                "Fix the error that the Redis server reported: the server cannot store locks until it \
                 accepts writes",
            ),
            Self::Acl => (Check::Permission, GRANT_PERMISSION),
            Self::Unsupported => (
                Check::Capability,
                "The proxy needs this feature. Enable it in the service's settings, or use another \
                 server",
            ),
        }
    }
}

/// Returns whether a version such as `redis 5.0.14` is older than the scripts need.
fn too_old(version: &str) -> bool {
    let Some(numbers) = version.strip_prefix("redis ") else { return false };
    let mut parts = numbers.split('.').map_while(|part| part.parse().ok());
    let version: [u64; 2] = [parts.next().unwrap_or_default(), parts.next().unwrap_or_default()];
    version < MIN_REDIS_VERSION
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_versions_and_other_servers_are_accepted() {
        for version in ["redis 6.0.0", "redis 7.0.15", "redis 10.1", "valkey 8.1.0", "memory"] {
            assert!(!too_old(version), "{version}");
        }
        assert!(too_old("redis 5.0.14") && too_old("redis 4.0.14"));
    }
}
