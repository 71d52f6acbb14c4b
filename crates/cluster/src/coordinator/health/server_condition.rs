//! Derives a Redis server's health and its cause from the status of its connection.

use redlockd_engine::membership::preflight::FailureCause;
use redlockd_engine::membership::{RecoveryReason, VoteStatus};
use redlockd_engine::voting::reply::NodeErrorKind;
use redlockd_redis::node::link::operation_queue::Reachability;
use redlockd_redis::node::link::write_probe::is_out_of_memory;

use crate::coordinator::{ServerHealth, ServerStatusSnapshot};

/// The cause of a server's health, as documented at `NodeCause` in the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the proto file describes the variants")]
pub enum ServerCause {
    Timeout,
    DnsTimeout,
    OutOfMemory,
    NotBootstrapped,
    DataLoss,
    ClockStep,
    OldServer,
    Other,
}

impl ServerCause {
    pub(super) fn of_vote_status(status: &VoteStatus) -> Self {
        match status {
            _ if status.awaits_old_server() => Self::OldServer,
            VoteStatus::New { .. } => Self::NotBootstrapped,
            VoteStatus::Quarantined { reason: RecoveryReason::Clock, .. } => Self::ClockStep,
            VoteStatus::Quarantined { .. } => Self::DataLoss,
            _ => Self::Other,
        }
    }
}

impl ServerStatusSnapshot {
    /// Returns whether the server is unusable because it refuses the credentials.
    pub(crate) fn is_login_refused(&self) -> bool {
        matches!(&self.status.reachability, Reachability::Down(error) if error.failure.is_login_refused())
    }

    /// Returns the server's health and the reason for it. For a server that is up, the reason
    /// describes a lost replica, and is otherwise empty.
    pub fn condition(&self) -> (ServerHealth, String) {
        match (self.condition_with(VoteStatus::describe), &self.status.lost_replica) {
            ((ServerHealth::Up, _), Some(loss)) => (ServerHealth::Up, loss.to_string()),
            (condition, _) => condition,
        }
    }

    /// Returns the reason of [`Self::condition`] without the state and the remaining time.
    pub fn reason(&self) -> String {
        self.condition_with(VoteStatus::reason).1
    }

    /// Returns why the server is not up, or `None` if it is.
    pub fn cause(&self) -> Option<ServerCause> {
        Some(match (&self.status.reachability, &self.status.vote_status) {
            (Reachability::Silent | Reachability::Suspended, _) => ServerCause::Timeout,
            (Reachability::Down(error), _) => match error.failure.cause {
                FailureCause::DnsTimeout => ServerCause::DnsTimeout,
                FailureCause::Timeout => ServerCause::Timeout,
                _ => ServerCause::Other,
            },
            (Reachability::Unfit(_), _) => ServerCause::Other,
            (Reachability::Up, None | Some(VoteStatus::Voting)) => {
                let is_full = is_out_of_memory(self.status.write_error.as_deref()?);
                if is_full { ServerCause::OutOfMemory } else { ServerCause::Other }
            }
            (Reachability::Up, Some(status)) => ServerCause::of_vote_status(status),
        })
    }

    /// Returns the health with a reason. `describe` gets the node's status and its address.
    fn condition_with(&self, describe: fn(&VoteStatus, &str) -> String) -> (ServerHealth, String) {
        let refusal = self.status.write_error.as_deref().map(explain_refusal);
        let refusal = refusal.map(|why| format!("the server rejects writes: {why}"));

        match (&self.status.reachability, &self.status.vote_status) {
            (Reachability::Silent, _) => (ServerHealth::Silent, NodeErrorKind::Silent.to_string()),
            (Reachability::Suspended, _) => {
                (ServerHealth::Suspended, NodeErrorKind::Suspended.to_string())
            }
            (Reachability::Down(why), _) => (ServerHealth::Down, why.to_string()),
            (Reachability::Unfit(why), _) => (ServerHealth::Unfit, why.to_string()),
            (Reachability::Up, None | Some(VoteStatus::Voting)) => match refusal {
                None => (ServerHealth::Up, String::new()),
                Some(refusal) => (ServerHealth::Unfit, refusal),
            },
            (
                Reachability::Up,
                Some(
                    status @ (VoteStatus::Standby(_)
                    | VoteStatus::Unfit(_)
                    | VoteStatus::Unsafe(_)
                    | VoteStatus::LostReplica(_)),
                ),
            ) => (ServerHealth::Unfit, describe(status, &self.address)),
            (Reachability::Up, Some(status)) => {
                let status = describe(status, &self.address);
                let refusal = refusal.map(|refusal| format!("; {refusal}")).unwrap_or_default();
                (ServerHealth::Quarantined, status + &refusal)
            }
        }
    }
}

/// Adds the remedy to a server's error if `min-replicas-to-write` has caused it.
pub(super) fn explain_refusal(error: &str) -> String {
    match error.contains("NOREPLICAS") {
        true => format!("{error} (start a replica, or set min-replicas-to-write to 0)"),
        false => error.to_owned(),
    }
}
