//! Validates the optional fields of an acquire request.
//!
//! These fields describe the caller, request a long hold or continue an earlier attempt.
//!
//! A *long hold* keeps a lock unavailable for the duration `hold_for`, without renewals. If a long
//! hold blocks an acquire, this module also adds the hold's details to the response.

use std::sync::Arc;
use std::time::Duration;

use redlock_types::text::format_exact_duration;
use redlockd_cluster::coordinator::acquire::request::{AcquireOptions, CallerInfo};
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_engine::lease::identity::{lasting_lease_id, lease_id};
use redlockd_engine::lease::{LockName, Ttl};
use redlockd_engine::operations::long_hold::{HoldRequestMetadata, MAX_HOLD_LIMIT};
use redlockd_engine::waiting::wait_report::HeldLease;

use super::convert::{duration, lock_id, name};
use super::field_error::invalid_field;
use crate::access::authorization::CallerAuthorizer;
use crate::proto::{self, proto_duration};
use crate::session::InvalidField;

/// Maximum length of a `reason` field, in bytes.
pub(super) const MAX_REASON: usize = 256;

/// Maximum number of already held locks that an acquire request may declare for deadlock detection
/// (`while_holding`).
const MAX_HOLDING: usize = 64;

/// Validates the fields of an acquire request that describe the caller: `reason`, `while_holding`,
/// `deadlock` and `take_over`.
///
/// Returns `default`, the connection's metadata, if the request sets none of `reason`,
/// `while_holding`, `take_over` and `hold_for`.
pub(super) fn caller_info(
    message: &proto::AcquireRequest,
    default: &Arc<CallerInfo>,
    authorizer: &CallerAuthorizer,
) -> Result<Arc<CallerInfo>, InvalidField> {
    let proto::AcquireRequest { reason, while_holding, deadlock, .. } = message;
    let aborts_on_deadlock = match proto::DeadlockPolicy::try_from(*deadlock) {
        Ok(policy) => policy == proto::DeadlockPolicy::Refuse,
        Err(_) => {
            return Err(invalid_field(
                "deadlock",
                format!(
                    "deadlock policy {deadlock} is unknown; use DEADLOCK_POLICY_WAIT (1) or \
                     DEADLOCK_POLICY_REFUSE (2)"
                ),
            ));
        }
    };
    let takes_over = takes_over(message)?;
    if reason.is_empty() && while_holding.is_empty() && !takes_over && message.hold_for.is_none() {
        return Ok(default.clone());
    }

    if reason.len() > MAX_REASON || reason.contains(char::is_control) {
        let problem = format!(
            "the reason must have at most {MAX_REASON} bytes and no control characters; it has {} \
             bytes",
            reason.len()
        );
        return Err(invalid_field("reason", problem));
    }
    if while_holding.len() > MAX_HOLDING {
        return Err(invalid_field(
            "while_holding",
            format!(
                "the request lists {} lock IDs as already held; at most {MAX_HOLDING} are allowed",
                while_holding.len()
            ),
        ));
    }

    let ids = while_holding.iter().map(|id| lock_id(id)).collect::<Result<Vec<_>, _>>();
    let ids = ids.map_err(|error| InvalidField { field: "while_holding", ..error })?;
    let holds = ids.iter().flat_map(holds).collect();
    let peer = match message.hold_for {
        Some(length) => {
            hold_origin(proto::duration(Some(length)), authorizer).append_to(&default.peer)
        }
        None => default.peer.clone(),
    };
    Ok(Arc::new(CallerInfo {
        peer,
        reason: reason.clone(),
        holds,
        aborts_on_deadlock,
        takes_over,
        sees_all: authorizer.visibility().is_none(),
    }))
}

fn takes_over(message: &proto::AcquireRequest) -> Result<bool, InvalidField> {
    if !message.take_over {
        return Ok(false);
    }
    if message.slots > 1
        || message.subtree
        || !message.more_names.is_empty()
        || message.mode() == proto::LockMode::Shared
    {
        return Err(invalid_field(
            "take_over",
            "taking over a lock requires an exclusive lock on one name; do not combine `take_over` \
             with `slots`, `subtree`, `more_names` or LOCK_MODE_SHARED",
        ));
    }
    if message.wait.is_none_or(|wait| wait == Default::default()) {
        return Err(invalid_field(
            "take_over",
            "taking over a lock requires a non-zero `wait`, because the current holder may keep \
             the lock until its lease expires",
        ));
    }
    Ok(true)
}

/// Expands a lock ID into the entries for each lock name that it covers, for deadlock detection.
fn holds(id: &LockId) -> Vec<HeldLease> {
    match id.parts() {
        Some(parts) => parts.iter().map(held_lease).collect(),
        None => vec![held_lease(id)],
    }
}

/// Identifies a lease by the ID that an adoption does not change.
fn held_lease(id: &LockId) -> HeldLease {
    let value = id.value.as_str().as_bytes();
    let lease = lasting_lease_id(value).unwrap_or_else(|| lease_id(value));
    HeldLease { lease, name: id.name.clone(), mode: id.mode }
}

/// Validates the `hold_for`, `waited`, `further_wait` and `abandon` fields of an acquire request.
/// `max_hold` is the proxy's upper limit for `hold_for`.
pub(super) fn parse(
    message: &proto::AcquireRequest,
    max_hold: Duration,
    authorizer: &CallerAuthorizer,
    router: &NodeGroupRouter,
) -> Result<AcquireOptions, InvalidField> {
    let mut options = AcquireOptions::default();
    if message.hold_for.is_some() || message.mode == i32::from(proto::LockMode::Hold) {
        options.hold_for = Some(hold_for(message, max_hold, authorizer, router)?);
    }
    if let Some(waited) = message.waited {
        options.waited = duration("waited", waited)?.min(MAX_HOLD_LIMIT);
    }
    if let Some(further_wait) = message.further_wait {
        options.further_wait = duration("further_wait", further_wait)?.min(proto::UNLIMITED_WAIT);
    }

    options.abandon = message.abandon;
    if message.attempt < 2 && (options.abandon || !options.waited.is_zero()) {
        let field = if options.abandon { "abandon" } else { "waited" };
        let problem = "the field refers to an earlier attempt; send that attempt's `request_id` \
            and a higher `attempt`";
        return Err(invalid_field(field, problem));
    }

    if options.abandon {
        if message.take_over
            || message.wait.is_some_and(|wait| wait != prost_types::Duration::default())
        {
            return Err(invalid_field(
                "abandon",
                "a request that abandons an acquire cannot wait; omit `wait` and `take_over`",
            ));
        }
        options.hold_for = None;
    }
    Ok(options)
}

fn invalid_hold(problem: String) -> Result<Duration, InvalidField> {
    Err(invalid_field("hold_for", problem))
}

fn hold_for(
    message: &proto::AcquireRequest,
    max_hold: Duration,
    authorizer: &CallerAuthorizer,
    router: &NodeGroupRouter,
) -> Result<Duration, InvalidField> {
    let Some(hold_for) = message.hold_for else {
        return invalid_hold(
            "LOCK_MODE_HOLD requires the length of the hold; set `hold_for`".to_owned(),
        );
    };
    if message.mode != i32::from(proto::LockMode::Hold) {
        let problem = "`hold_for` requires `mode` to be LOCK_MODE_HOLD (4)";
        return Err(invalid_field("mode", problem));
    }
    if message.subtree || !message.more_names.is_empty() {
        return invalid_hold(
            "a long hold requires an exclusive lock on one name; omit `more_names` and `subtree`"
                .to_owned(),
        );
    }

    let hold_for = check_hold_length(duration("hold_for", hold_for)?, max_hold, authorizer)?;
    if !router.supports_holds(&name(&message.name)?) {
        return invalid_hold(
            "long holds need a key prefix, because a node that loses data cannot recover its \
             locks without one; set nodes.key_prefix"
                .to_owned(),
        );
    }
    Ok(hold_for)
}

/// Checks `hold_for` against the proxy's and the caller's limits, and returns it.
pub(super) fn check_hold_length(
    hold_for: Duration,
    max_hold: Duration,
    authorizer: &CallerAuthorizer,
) -> Result<Duration, InvalidField> {
    let (longest, setting) = match authorizer.max_hold().filter(|longest| *longest < max_hold) {
        Some(longest) => (
            longest,
            "`max_hold` of this identity in the access file, which defaults to its `max_ttl`",
        ),
        None => (max_hold, "limits.max_hold"),
    };

    if longest.is_zero() {
        return invalid_hold(format!("long holds are disabled; raise {setting}"));
    }
    if !(Duration::from_millis(Ttl::SHORTEST_MS)..=longest).contains(&hold_for) {
        let hold_for = format_exact_duration(hold_for);
        let shortest = Ttl::SHORTEST_MS;
        let longest = format_exact_duration(longest);
        return invalid_hold(format!(
            "the requested hold is {hold_for}; the allowed range is {shortest}ms to {longest} \
             ({setting})"
        ));
    }
    Ok(hold_for)
}

/// Builds the metadata of a lock reservation (`hold_for`): the caller's identity and the requested
/// duration.
pub(super) fn hold_origin(length: Duration, authorizer: &CallerAuthorizer) -> HoldRequestMetadata {
    let identity = match authorizer.identity() {
        Ok(Some(identity)) => identity.name.clone(),
        _ => String::new(),
    };
    HoldRequestMetadata { length, identity }
}

/// Adds details to a `Contended` response if the lock was reserved with `hold_for`.
///
/// The details are the hold's remaining time and its reason.
pub(super) async fn describe_hold(
    router: &NodeGroupRouter,
    name: &LockName,
    refusal: &mut proto::Contended,
) {
    let Some((lease, left)) = router.blocking_hold(name).await else { return };
    refusal.hold_left = Some(proto_duration(left));
    if proto::duration(refusal.retry_after) < left {
        refusal.retry_after = refusal.hold_left;
    }

    let metadata = router.lease_metadata(&[(name.clone(), lease)]).await.pop().flatten();
    refusal.reason = metadata.map(|(metadata, _)| metadata.reason).unwrap_or_default();
}
