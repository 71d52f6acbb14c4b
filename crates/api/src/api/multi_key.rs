//! Validates acquire requests that lock several Redis keys at once, and computes those keys.
//!
//! Such a request names several locks, a hierarchical path or a subtree.

use std::collections::BTreeSet;
use std::sync::Arc;

use redlockd_engine::keyspace::multi_key::{self, KeyToLock, MAX_BYTES, MAX_KEYS, MAX_NAMES};
use redlockd_engine::lease::{HoldMode, LockName};

use super::field_error::{abbreviate, invalid_field};
use crate::proto;
use crate::session::InvalidField;

/// Returns all Redis keys that an acquire request must lock, or `None` if the request needs only
/// one key.
pub(super) fn keys(
    message: &proto::AcquireRequest,
    name: &LockName,
    mode: HoldMode,
    slots: u32,
) -> Result<Option<Arc<[KeyToLock]>>, InvalidField> {
    if message.more_names.is_empty() && !message.subtree && !multi_key::is_path(name) {
        return Ok(None);
    }

    check_mode(message, mode, slots)?;
    let names = names(message, name)?;
    let keys = multi_key::required_keys(&names, mode, slots, message.subtree);

    let bytes: usize = keys.iter().map(|key| key.name.as_str().len()).sum();
    let field = if message.more_names.is_empty() { "name" } else { "more_names" };
    if keys.len() > MAX_KEYS || bytes > MAX_BYTES {
        let what = format!(
            "the request is too large: with its parent paths included, it needs {} locks \
             whose names total {bytes} bytes",
            keys.len()
        );
        return Err(invalid_field(
            field,
            format!("{what}; the limit is {MAX_KEYS} locks and {MAX_BYTES} bytes"),
        ));
    }

    Ok(if keys.len() > 1 { Some(keys.into()) } else { None })
}

/// Checks that `mode` and `slots` are compatible with `subtree` and `more_names`.
///
/// An exclusive request with these fields must use `LOCK_MODE_ALL`.
fn check_mode(
    message: &proto::AcquireRequest,
    mode: HoldMode,
    slots: u32,
) -> Result<(), InvalidField> {
    let field = if message.subtree { "subtree" } else { "more_names" };
    let is_multi_key = message.subtree || !message.more_names.is_empty();
    let is_all = message.mode == i32::from(proto::LockMode::All);

    if message.subtree && mode == HoldMode::Shared {
        return Err(invalid_field(
            "subtree",
            "a subtree lock is always exclusive; omit `subtree` or do not use LOCK_MODE_SHARED",
        ));
    }
    if is_multi_key && slots > 1 {
        return Err(invalid_field(
            "slots",
            format!(
                "a semaphore ({slots} slots) cannot be combined with `{field}`; omit `slots` or \
                 `{field}`"
            ),
        ));
    }
    if is_multi_key && !is_all && mode == HoldMode::Exclusive {
        return Err(invalid_field(
            "mode",
            format!("set `mode` to LOCK_MODE_ALL (3) for an exclusive request that uses `{field}`"),
        ));
    }
    Ok(())
}

fn names(message: &proto::AcquireRequest, name: &LockName) -> Result<Vec<LockName>, InvalidField> {
    let more = &message.more_names;
    if more.len() >= MAX_NAMES {
        return Err(invalid_field(
            "more_names",
            format!(
                "the request lists {} additional lock names; at most {} are allowed",
                more.len(),
                MAX_NAMES - 1
            ),
        ));
    }

    let mut names = vec![name.clone()];
    let mut seen = BTreeSet::from([name.clone()]);
    for text in more {
        let name = LockName::new(text).map_err(|error| {
            invalid_field("more_names", format!("{:?} {error}", abbreviate(text)))
        })?;
        if !seen.insert(name.clone()) {
            return Err(invalid_field(
                "more_names",
                format!(
                    "the lock name {:?} appears twice in `name` and `more_names`; list each name \
                     only once",
                    abbreviate(text)
                ),
            ));
        }
        names.push(name);
    }

    if message.subtree
        && let Some(at) = names.iter().position(|name| !multi_key::is_path(name))
    {
        let field = if at == 0 { "name" } else { "more_names" };
        let why = "`subtree` requires a lock name that is a path: one that begins with `//`, \
            has no empty segment and does not end in `/`";
        return Err(invalid_field(
            field,
            format!("{:?} is not a path; {why}", abbreviate(names[at].as_str())),
        ));
    }
    Ok(names)
}
