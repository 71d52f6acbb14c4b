//! Detects keys of other programs under the key prefix.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::recovery::foreign_value::is_foreign;
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::{Connection, Key, Operation};

use super::commands::call;
use crate::config::ProxyConfig;

/// The most scan steps per server. Each examines up to 1,000 keys.
const MAX_STEPS: usize = 20;

/// The time after which the scan of a slow server ends, so that it does not delay a proxy's start.
const SCAN_TIMEOUT: Duration = Duration::from_millis(500);

/// Counts the foreign keys in a sample of the server's keys. An error only ends the scan.
pub(super) async fn count(connection: &dyn Connection, config: &ProxyConfig) -> usize {
    let mut found = BTreeSet::new();
    let _ = tokio::time::timeout(SCAN_TIMEOUT, scan(connection, config, &mut found)).await;
    found.len()
}

async fn scan(connection: &dyn Connection, config: &ProxyConfig, found: &mut BTreeSet<Key>) {
    let prefix = &*config.nodes.key_prefix;
    let max_ttl = config.limits.ttl.longest.as_duration();
    let mut from = Arc::from("0");

    for _ in 0..MAX_STEPS {
        let step = Operation::Scan { key: prefix.into(), from };
        let Ok(mut batch) = call(connection, &[step]).await else { return };
        let Some(Reply::Scanned { next, locks }) = batch.replies.pop() else { return };

        for (key, stored) in locks {
            // A short prefix also matches redlockd's internal keys.
            if !key.starts_with("redlockd:") && is_foreign(&stored, max_ttl) {
                found.insert(key);
            }
        }

        if &*next == "0" {
            return;
        }
        from = next;
    }
}
