//! The replica of the in-memory server, as its primary sees it.

use redlockd_redis::node::NodeTimestamp;

/// The interval at which a replica acknowledges its offset.
const ACKNOWLEDGEMENT_INTERVAL_MS: u64 = 1_000;

/// A primary's replication offset, and its record of one replica.
#[derive(Debug, Default)]
pub struct ReplicaLink {
    /// Whether `INFO` lists the replica.
    pub is_connected: bool,
    /// Whether nothing arrives from the replica, as in a partition. It stays listed.
    pub is_cut_off: bool,
    has_backlog: bool,
    /// The replication offset, which counts the writes.
    offset: u64,
    acknowledged: u64,
    acknowledged_at_ms: u64,
    lag_ms: u64,
}

impl ReplicaLink {
    /// Receives the replica's acknowledgement, if one is due at `now`.
    pub(super) fn advance(&mut self, now: NodeTimestamp) {
        self.has_backlog |= self.is_connected;
        self.lag_ms = now.as_millis().abs_diff(self.acknowledged_at_ms);

        if self.is_connected && !self.is_cut_off && self.lag_ms >= ACKNOWLEDGEMENT_INTERVAL_MS {
            // Only a replica that is loading its snapshot acknowledges zero.
            self.offset = self.offset.max(1);
            self.acknowledged = self.offset;
            self.acknowledged_at_ms = now.as_millis();
            self.lag_ms = 0;
        }
    }

    pub(super) fn on_writes(&mut self, count: usize) {
        self.offset += count as u64;
    }

    /// Returns this link's lines of `INFO replication`.
    pub(super) fn info(&self) -> String {
        let Self { offset, acknowledged, .. } = self;
        let mut info = format!(
            "connected_slaves:{}\r\nmaster_repl_offset:{offset}\r\nrepl_backlog_active:{}\r\n",
            u8::from(self.is_connected),
            u8::from(self.has_backlog),
        );
        if self.is_connected {
            let lag = self.lag_ms / 1_000;
            info += &format!("slave0:port=6379,state=online,offset={acknowledged},lag={lag}\r\n");
        }
        info
    }
}
