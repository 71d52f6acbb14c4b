//! What a link tells about its node, as metrics and logs.

use std::time::Duration;

use tracing::{error, info, warn};

use crate::engine::membership::{Because, VoteStatus};
use crate::metrics::NodeMetrics;
use crate::node::Probe;
use crate::node::link::Observer;
use crate::node::mailbox::Reach;

/// Writes a node's events down.
pub struct NodeObserver {
    metrics: NodeMetrics,
}

impl NodeObserver {
    /// For the node of `metrics`.
    pub fn new(metrics: NodeMetrics) -> Self {
        Self { metrics }
    }
}

impl Observer for NodeObserver {
    fn on_call(&self, operations: usize, took: Duration) {
        self.metrics.call(operations, took);
    }

    fn on_error(&self, kind: &'static str) {
        self.metrics.error(kind);
    }

    fn on_probe(&self, probe: &Probe, took: Duration, restarted: bool) {
        self.metrics.connected(took, restarted);
        let (node, version, run_id) = (self.metrics.address(), &*probe.version, &*probe.run_id);
        if restarted {
            warn!(node, version, run_id, "connected to another process than before");
        } else {
            info!(node, version, run_id, "connected");
        }
    }

    fn on_vote_status(&self, status: &VoteStatus) {
        let node = self.metrics.address();
        self.metrics.no_vote(match status {
            VoteStatus::Votes => None,
            VoteStatus::New { .. } => Some(Because::Missing.as_str()),
            VoteStatus::Quarantined { because, .. } | VoteStatus::Seating { because, .. } => Some(because.as_str()),
            VoteStatus::OutNamed => Some("out_named"),
            VoteStatus::Suspect => Some("suspect"),
            VoteStatus::Unread | VoteStatus::Raising | VoteStatus::Listing | VoteStatus::Elsewhere => Some("joining"),
            VoteStatus::Foreign(_) => Some("foreign"),
        });
        match status {
            VoteStatus::Votes => info!(node, "votes"),
            VoteStatus::Unread
            | VoteStatus::Raising
            | VoteStatus::Listing
            | VoteStatus::Elsewhere
            | VoteStatus::Seating { .. }
            | VoteStatus::New { .. } => {
                info!(node, %status, "does not vote yet");
            }
            VoteStatus::Quarantined { .. } | VoteStatus::Suspect | VoteStatus::OutNamed => {
                warn!(node, %status, "does not vote")
            }
            VoteStatus::Foreign(_) => error!(node, %status, "does not vote"),
        }
    }

    fn on_vote_lost(&self) {
        self.metrics.vote_lost();
    }

    fn on_reach(&self, reach: &Reach) {
        let node = self.metrics.address();
        match reach {
            Reach::Up => info!(node, "up"),
            Reach::Silent => warn!(node, "a call is overdue; the node counts as silent until it answers"),
            Reach::Down(why) => warn!(node, %why, "down"),
            Reach::Unfit(why) => error!(node, %why, "not usable"),
            Reach::Suspended => warn!(node, "suspended: several calls in a row were unanswered"),
        }
    }
}

/// For one more link to a node: counts its own calls. What happens to the node tells the first one, once.
pub struct CallObserver(pub NodeMetrics);

impl Observer for CallObserver {
    fn on_call(&self, operations: usize, took: Duration) {
        self.0.call(operations, took);
    }

    fn on_error(&self, kind: &'static str) {
        self.0.error(kind);
    }

    fn on_vote_lost(&self) {
        self.0.vote_lost();
    }
}
