//! Deprecated routing table methods from before migrations could be aborted.

use crate::keyspace::routing_table::{
    MigrationPhase, MigrationTransition, PrefixMigrationError, RoutingTable,
};

impl RoutingTable {
    #[doc(hidden)]
    #[deprecated = "use `start` with a phase"]
    pub fn begin_migration(&self, prefix: &str, to: &str) -> Result<Self, PrefixMigrationError> {
        self.start(prefix, to, MigrationPhase::Paused)
    }

    #[doc(hidden)]
    #[deprecated = "use `after` with a transition"]
    pub fn advance(&self, prefix: &str) -> Option<Self> {
        self.after(prefix, MigrationTransition::Advance)
    }
}
