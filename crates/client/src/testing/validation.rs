//! Validates requests like a proxy with the default limits. The conformance tests check that both
//! reject the same requests.

use std::collections::HashSet;
use std::time::Duration;

use crate::command::AcquireOptions;

const DEFAULT_MAX_TTL: Duration = Duration::from_secs(300);
const MAX_HOLD: Duration = Duration::from_hours(35 * 24);

/// Returns whether `name` is a path, such as `//a/b`.
pub(super) fn is_path(name: &str) -> bool {
    name.strip_prefix("//").is_some_and(|path| !path.split('/').any(str::is_empty))
}

fn require(is_valid: bool, problem: &str) -> Result<(), String> {
    if is_valid { Ok(()) } else { Err(problem.to_owned()) }
}

fn check_text(field: &str, text: &str, max_bytes: usize) -> Result<(), String> {
    let is_valid = text.len() <= max_bytes && !text.contains(char::is_control);
    require(
        is_valid,
        &format!("{field}: use at most {max_bytes} bytes, without control characters"),
    )
}

pub(super) fn check_name(name: &str) -> Result<(), String> {
    check_text("name", name, 512)?;
    require(
        !name.is_empty() && !name.starts_with("redlockd:"),
        "name: must not be empty or start with `redlockd:`",
    )
}

fn check_names(names: &[&String]) -> Result<(), String> {
    let total_bytes: usize = names.iter().map(|name| name.len()).sum();
    require(names.len() <= 64 && total_bytes <= 16 << 10, "use at most 64 names and 16 KiB")?;

    for name in names {
        check_name(name)?;
    }

    let distinct: HashSet<_> = names.iter().collect();
    require(distinct.len() == names.len(), "one of the names is listed twice")
}

/// Validates an acquire request. `max_ttl` is the longest accepted TTL, or `None` for a proxy's
/// default.
pub(super) fn check(options: &AcquireOptions, max_ttl: Option<Duration>) -> Result<(), String> {
    let lock = &options.lock;
    let names: Vec<&String> = std::iter::once(&lock.name).chain(&lock.more_names).collect();
    check_names(&names)?;

    check_text("reason", &lock.reason, 256)?;
    check_text("owner", &options.owner, 128)?;
    require(!options.owner.contains(';'), "owner: must not contain `;`")?;

    let max_ttl = max_ttl.unwrap_or(DEFAULT_MAX_TTL);
    require(
        lock.ttl <= max_ttl,
        &format!("ttl: {:?} exceeds {max_ttl:?} (limits.max_ttl; see `set_max_ttl`)", lock.ttl),
    )?;
    require(
        lock.min_hold <= Some(MAX_HOLD),
        "at_most_every: the period exceeds 35 days (limits.max_hold)",
    )?;

    if lock.is_subtree {
        require(
            names.iter().all(|name| is_path(name)),
            "name: a subtree lock needs a path, such as `//a/b`",
        )?;
        require(!lock.is_shared, "a subtree lock cannot be shared")?;
    }

    if lock.slots > 1 {
        let is_plain = !lock.is_shared && !lock.is_subtree && lock.more_names.is_empty();
        require(
            is_plain,
            "slots: a semaphore cannot be shared, have more names or lock a subtree",
        )?;
        require(lock.slots <= 1_000, "slots: use at most 1,000")?;
        check_text("name", &lock.name, 508)?;
    }
    Ok(())
}
