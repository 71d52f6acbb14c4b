//! Typed settings. Each declaration has the key, its default, its help and its parser.
//!
//! List a new setting in [`super::KEYS`], and read it with `ProxyConfig::get`.

use std::time::Duration;

use redlockd_engine::long_hold::MAX_HOLD_LIMIT;
use redlockd_engine::node_identity::{ClusterId, DataLossPolicy};

use super::{Key, ValueCheck};

/// A configuration key whose value has the type `T`.
pub(crate) struct Setting<T> {
    pub key: Key,
    pub parse: fn(&str) -> Option<T>,
}

macro_rules! setting {
    ($path:literal = $default:literal, help: $help:literal, expected: $expected:literal,
     parse: $parse:expr,) => {{
        let check = ValueCheck { is_valid: |text| $parse(text).is_some(), expected: $expected };
        Setting { key: Key::checked($path, $default, $help, check), parse: $parse }
    }};
}

pub(crate) const FAILOVER_MARGIN: Setting<Duration> = setting! {
    "nodes.failover_margin" = "30s",
    help: "How long an old primary may stay writable after a failover, 0s to 1h. It delays the \
           quarantine of a promoted replica",
    expected: "a duration such as 30s, from 0s to 1h",
    parse: duration_up_to::<3_600>,
};

pub(crate) const ON_DATA_LOSS: Setting<DataLossPolicy> = setting! {
    "nodes.on_data_loss" = "wait",
    help: "Policy for a node that may have lost locks and cannot be resynced. `wait` stops locking \
           for limits.max_ttl. `resume` continues at once, and can grant a lost lock twice. It \
           applies after a first start, or once every proxy sets it",
    expected: "`wait` or `resume`",
    parse: DataLossPolicy::parse,
};

pub(crate) const CLUSTER_ID: Setting<Option<ClusterId>> = setting! {
    "nodes.cluster_id" = "",
    help: "Refuse every server with another cluster ID than this one, which `redlockd nodes` shows. \
           By default, the proxy learns the ID when it starts",
    expected: "the 16 hex digits that `redlockd nodes` shows",
    parse: optional_cluster_id,
};

pub(crate) const MAX_HOLD: Setting<Duration> = setting! {
    "limits.max_hold" = "35d",
    help: "Longest time for which a client can reserve a lock without renewing it (a long hold), 0s \
           to 400d. 0s disables long holds",
    expected: "a duration such as 25h or 35d, from 0s to 400d",
    parse: duration_up_to::<{ MAX_HOLD_LIMIT.as_secs() }>,
};

fn duration_up_to<const SECONDS: u64>(text: &str) -> Option<Duration> {
    humantime::parse_duration(text).ok().filter(|it| *it <= Duration::from_secs(SECONDS))
}

fn optional_cluster_id(text: &str) -> Option<Option<ClusterId>> {
    if text.is_empty() { Some(None) } else { ClusterId::parse(text).map(Some) }
}
