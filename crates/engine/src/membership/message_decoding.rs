//! Decodes the causes that these types carry only as text: `ServerProbe::server`,
//! `ServerProperties::refused` and [`VoteStatus::Foreign`].

use crate::membership::VoteStatus;
use crate::membership::preflight::{ProbeFailure, RefusalCause};
use crate::nodes::membership_record::STANDBY;

impl ProbeFailure {
    pub(crate) fn decode(error: &str) -> Self {
        if error.contains("NOPERM") {
            Self::NoPermission
        } else if error.contains("WRONGPASS") || error.contains("NOAUTH") {
            Self::LoginRefused
        } else if error.contains("INFO") || error.contains("'info'") {
            Self::UnusableInfo
        } else if error.contains("?slots=") || error.contains("?ssl_cert_reqs=") {
            Self::Explained
        } else {
            Self::Unreachable
        }
    }
}

impl RefusalCause {
    /// Classifies an error that contains the server's reply. Redis has no error code for most causes.
    pub(crate) fn of(error: &str) -> Self {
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
}

impl VoteStatus {
    /// Returns whether the node is a spare: configured, but not in the stored node list.
    #[doc(hidden)]
    pub fn is_standby(&self) -> bool {
        matches!(self, Self::Foreign(why) if why.starts_with(STANDBY))
    }

    /// Removes the state with which the message of a [`VoteStatus::Foreign`] starts.
    pub(crate) fn without_state_label(message: &str) -> &str {
        match message.split_once(": ") {
            Some((STANDBY | "unfit", reason)) => reason,
            _ => message,
        }
    }
}
