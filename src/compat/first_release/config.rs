//! Keeps removed methods of `Config` available for backward compatibility.

use redlockd_engine::membership::ClusterConfig;

use crate::config::Config;

impl Config {
    /// Returns the settings that all proxies of a cluster must share.
    ///
    /// They are also stored on the nodes, so that a mismatch can be detected.
    #[doc(hidden)]
    #[deprecated = "use `cluster`"]
    pub fn charter(&self) -> ClusterConfig {
        self.cluster()
    }
}
