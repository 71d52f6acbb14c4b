//! The result of a rule: a problem, its remedy and its effect on `redlockd check` and on a start.

use std::fmt;
use std::sync::Arc;

use super::check::Check;

/// The severity that a report shows for a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The problem should be reviewed, but does not prevent a start.
    Warning,
    /// The problem can lead to two holders of one lock.
    Unsafe,
    /// The server could not be queried.
    Unreachable,
}

impl Severity {
    /// Returns the severity's name in text and JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Unsafe => "unsafe",
            Self::Unreachable => "unreachable",
        }
    }
}

/// The effect of a finding on `redlockd check` and on the start of a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rating {
    /// A warning about a risk that the configuration has chosen. The check passes.
    AcceptedWarning,
    /// An unsafe finding about a risk that the configuration has chosen. The check passes.
    AcceptedUnsafe,
    /// A warning. The check fails, but a proxy starts.
    Warning,
    /// A server that could not be queried. The check fails, but a proxy starts.
    Unreachable,
    /// An unsafe finding that `allow_unsafe` names. The check fails, but a proxy starts.
    Allowed,
    /// An unsafe finding that prevents a bootstrap and a reload, but no restart. Running jobs may
    /// need the proxy, which keeps the server from granting locks.
    Enforced,
    /// An unsafe finding that prevents a start.
    Refused,
}

impl Rating {
    /// Returns the severity that a report shows.
    pub fn severity(self) -> Severity {
        match self {
            Self::AcceptedWarning | Self::Warning => Severity::Warning,
            Self::AcceptedUnsafe | Self::Allowed | Self::Enforced | Self::Refused => {
                Severity::Unsafe
            }
            Self::Unreachable => Severity::Unreachable,
        }
    }

    /// Returns whether `redlockd check` passes despite the finding.
    pub fn is_accepted(self) -> bool {
        matches!(self, Self::AcceptedWarning | Self::AcceptedUnsafe)
    }

    /// Returns whether the finding is unsafe, and `allow_unsafe` does not name it.
    pub fn is_blocking(self) -> bool {
        matches!(self, Self::Enforced | Self::Refused)
    }
}

/// One problem that a preflight check found, with its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The check that found the problem.
    pub check: Check,
    /// The effect of the problem.
    pub rating: Rating,
    /// The address of the affected server. Empty if the finding concerns the whole cluster.
    pub node: Arc<str>,
    /// A description of the problem, including the offending value.
    pub value: String,
    /// The recommended remedy.
    pub advice: String,
}

impl Finding {
    pub(super) fn new(
        check: Check,
        rating: Rating,
        node: &str,
        value: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self { check, rating, node: node.into(), value: value.into(), advice: advice.into() }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The name of that check already is its severity.
        if self.check != Check::Unreachable {
            write!(f, "{} ", self.rating.severity().as_str())?;
        }

        let node = if self.node.is_empty() { String::new() } else { format!(" {}", self.node) };
        let value = self.value.trim_end_matches('.');
        write!(f, "{}{node}: {value}. {}", self.check.name(), self.advice)
    }
}
