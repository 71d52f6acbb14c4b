//! Parsers for the values of configuration keys.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use humantime::parse_duration;
use redlock_types::text::format_exact_duration;
use redlockd_engine::lease::validity::{DriftFactor, ceil_millis};
use redlockd_engine::lease::{NamePrefix, RESERVED_PREFIX, Ttl};
use redlockd_engine::membership::FencingCounterKind;
use redlockd_engine::membership::preflight::UNSAFE_FINDINGS;
use redlockd_engine::nodes::node_identity::{ClusterId, DataLossPolicy};
use redlockd_engine::operations::long_hold::MAX_HOLD_LIMIT;
use redlockd_redis::metrics::MAX_PREFIXES;

use crate::config::{log_filter, trace_export};

/// The reason why a value is invalid. The validator adds the key, the value and its source.
#[derive(Debug, thiserror::Error)]
pub(in crate::config) enum InvalidValue {
    #[error("the value must be {0}")]
    Expected(&'static str),
    #[error("expected {}", .0.join(" or "))]
    Choice(Vec<&'static str>),
    #[error("the value must be a whole number from {min} to {max}")]
    Number { min: usize, max: usize },
    #[error(
        "the value must be a duration such as 250ms, 10s or 1h, from {} to {}",
        format_exact_duration(*.min),
        format_exact_duration(*.max)
    )]
    Duration { min: Duration, max: Duration },
    #[error("cannot read the file: {0}")]
    File(std::io::Error),
    #[error(
        "{0:?} is not a host name; expected a name such as locks.example.com, without a scheme or \
         port"
    )]
    HostName(String),
    #[error(
        "entry {number} is invalid; each entry must be an origin such as https://app.example.com \
         or http://localhost:3000, without a user, path or `*`. Separate the entries with commas"
    )]
    WebOrigin { number: usize },
    #[error("{name:?} is not a known safety check; expected one of {}", UNSAFE_FINDINGS.join(", "))]
    SafetyCheck { name: String },
    #[error(
        "the key prefix must have at most 128 bytes and no control characters. It must not start \
         with the reserved prefix `{RESERVED_PREFIX}` or match the start of that prefix"
    )]
    KeyPrefix,
    #[error(
        "{0:?} is not a lock name prefix; expected the start of a name, such as orders/, with at \
         most 512 bytes, no control characters and no `*` at its end"
    )]
    NamePrefix(String),
    #[error(
        "the list has whitespace inside an entry, a semicolon, brackets or quotes; separate the \
         prefixes with commas only, as in jobs/,orders/. Put a prefix that contains such a \
         character in the configuration file"
    )]
    PrefixListSyntax,
    #[error("the list has {0} prefixes; list at most {MAX_PREFIXES}")]
    TooManyPrefixes(usize),
    #[error("the clock drift factor must be a number from 0 to 0.1, such as 0.002")]
    DriftFactor,
    #[error("{0}")]
    CollectorUrl(&'static str),
    #[error("the trace sample ratio must be a number from 0 to 1, such as 0.01")]
    SampleRatio,
    #[error(
        "the log level must be error, warn, info, debug, trace or off, or filters in RUST_LOG \
         syntax, such as info,redlockd=debug"
    )]
    LogLevel,
}

type Parsed<T> = Result<T, InvalidValue>;

/// Accepts any text. The empty string becomes `None`.
pub(super) fn optional<T: From<String>>(text: &str) -> Parsed<Option<T>> {
    if text.is_empty() {
        return Ok(None);
    }
    Ok(Some(text.to_owned().into()))
}

pub(super) fn list(entries: &[&str]) -> Parsed<Vec<String>> {
    Ok(entries.iter().copied().map(str::to_owned).collect())
}

/// Returns the choice whose name is `text`, ignoring case.
pub(super) fn choice<T: Copy>(text: &str, choices: &[(&'static str, T)]) -> Parsed<T> {
    match choices.iter().find(|(name, _)| text.eq_ignore_ascii_case(name)) {
        Some((_, choice)) => Ok(*choice),
        None => Err(InvalidValue::Choice(choices.iter().map(|(name, _)| *name).collect())),
    }
}

pub(super) fn boolean(text: &str) -> Parsed<bool> {
    choice(text, &[("true", true), ("false", false)])
}

pub(super) fn number(text: &str, min: usize, max: usize) -> Parsed<usize> {
    match text.parse() {
        Ok(number) if (min..=max).contains(&number) => Ok(number),
        _ => Err(InvalidValue::Number { min, max }),
    }
}

pub(super) fn duration(text: &str, min: Duration, max: Duration) -> Parsed<Duration> {
    match parse_duration(text) {
        Ok(duration) if (min..=max).contains(&duration) => Ok(duration),
        _ => Err(InvalidValue::Duration { min, max }),
    }
}

pub(super) fn timeout(text: &str) -> Parsed<Duration> {
    duration(text, Duration::from_millis(1), Duration::from_secs(60))
}

/// Parses a lease TTL of at most `longest`, and rounds it up to whole milliseconds.
pub(in crate::config) fn ttl(text: &str, longest: Ttl) -> Parsed<Ttl> {
    let min = Duration::from_millis(Ttl::SHORTEST_MS);
    let max = longest.as_duration();
    let millis = ceil_millis(duration(text, min, max)?);
    Ttl::from_millis(millis, Ttl::LONGEST).ok_or(InvalidValue::Duration { min, max })
}

pub(super) fn failover_margin(text: &str) -> Parsed<Duration> {
    duration(text.trim(), Duration::ZERO, Duration::from_secs(3_600))
        .map_err(|_| InvalidValue::Expected("a duration such as 30s, from 0s to 1h"))
}

pub(super) fn max_hold(text: &str) -> Parsed<Duration> {
    duration(text.trim(), Duration::ZERO, MAX_HOLD_LIMIT)
        .map_err(|_| InvalidValue::Expected("a duration such as 25h or 35d, from 0s to 400d"))
}

pub(super) fn socket_address(text: &str) -> Parsed<SocketAddr> {
    let expected = "an address and a port such as 127.0.0.1:50051 or [::1]:50051";
    text.parse().map_err(|_| InvalidValue::Expected(expected))
}

/// Accepts the path of a file that exists. The empty string becomes `None`.
pub(super) fn existing_file(text: &str) -> Parsed<Option<PathBuf>> {
    if !text.is_empty() {
        std::fs::metadata(text).map_err(InvalidValue::File)?;
    }
    optional(text)
}

pub(super) fn host_names(entries: &[&str]) -> Parsed<Vec<String>> {
    let names = list(entries)?;
    for name in &names {
        if !name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter)) {
            return Err(InvalidValue::HostName(name.clone()));
        }
    }
    Ok(names)
}

pub(super) fn web_origins(entries: &[&str]) -> Parsed<Vec<String>> {
    (1..)
        .zip(entries)
        .map(|(number, entry)| web_origin(entry).ok_or(InvalidValue::WebOrigin { number }))
        .collect()
}

/// Normalises a web origin as browsers send it: lowercase, Punycode, and without a default port or
/// trailing slash. Returns `None` if `text` is not an HTTP or HTTPS origin.
fn web_origin(text: &str) -> Option<String> {
    let url = url::Url::parse(text).ok()?;
    if !matches!(url.scheme(), "http" | "https") {
        return None;
    }

    let origin = url.origin().ascii_serialization();
    let is_only_origin = url.as_str().strip_suffix('/') == Some(&origin);
    // The URL syntax allows these characters in a host name, where they would match no origin.
    if !is_only_origin || origin.contains(['*', ';', '"', '\'']) {
        return None;
    }
    Some(origin)
}

pub(super) fn safety_checks(entries: &[&str]) -> Parsed<Vec<String>> {
    let names = list(entries)?;
    match names.iter().find(|name| !UNSAFE_FINDINGS.contains(&name.as_str())) {
        Some(name) => Err(InvalidValue::SafetyCheck { name: name.clone() }),
        None => Ok(names),
    }
}

pub(super) fn data_loss_policy(text: &str) -> Parsed<DataLossPolicy> {
    DataLossPolicy::parse(text.trim()).ok_or(InvalidValue::Expected("`wait` or `resume`"))
}

pub(super) fn cluster_id(text: &str) -> Parsed<Option<ClusterId>> {
    let text = text.trim();
    if text.is_empty() {
        return Ok(None);
    }

    let expected = "the 16 hex digits that `redlockd nodes` shows";
    ClusterId::parse(text).map(Some).ok_or(InvalidValue::Expected(expected))
}

pub(super) fn key_prefix(prefix: &str) -> Parsed<String> {
    // With the prefix `redlock`, for example, the lock `d:fence:counter` would use the counter's
    // key.
    let overlaps_reserved = prefix.starts_with(RESERVED_PREFIX)
        || (!prefix.is_empty() && RESERVED_PREFIX.starts_with(prefix));
    if prefix.len() > 128 || prefix.chars().any(char::is_control) || overlaps_reserved {
        return Err(InvalidValue::KeyPrefix);
    }
    Ok(prefix.to_owned())
}

/// Rejects a list of prefixes that is written in another syntax, such as that of JSON or a shell.
///
/// Lock names may contain any punctuation, so the misread entries would be valid, but match
/// nothing.
pub(in crate::config) fn check_prefix_list(entries: &[&str]) -> Parsed<()> {
    let is_foreign = |letter: char| letter.is_whitespace() || ";[]\"'".contains(letter);
    // Braces are common in names, as in `{tenant}/`, so they count only around the whole list.
    let is_enclosed = |(open, close): (char, char)| match entries {
        [first, .., last] => {
            first.starts_with(open) && !first.contains(close) && last.ends_with(close)
        }
        _ => false,
    };

    if entries.iter().any(|entry| entry.contains(is_foreign))
        || [('{', '}'), ('(', ')')].into_iter().any(is_enclosed)
    {
        return Err(InvalidValue::PrefixListSyntax);
    }
    Ok(())
}

/// Parses lock name prefixes, and drops repeated ones.
pub(super) fn metric_prefixes(entries: &[&str]) -> Parsed<Vec<Arc<str>>> {
    // A pattern from the access file, such as `orders/*`, would silently match no name.
    let is_invalid = |text: &str| text.ends_with('*') || NamePrefix::new(text).is_err();
    if let Some(invalid) = entries.iter().copied().find(|text| is_invalid(text)) {
        return Err(InvalidValue::NamePrefix(invalid.to_owned()));
    }

    let prefixes = BTreeSet::from_iter(entries.iter().copied());
    if prefixes.len() > MAX_PREFIXES {
        return Err(InvalidValue::TooManyPrefixes(prefixes.len()));
    }
    Ok(prefixes.into_iter().map(Arc::from).collect())
}

pub(super) fn drift_factor(text: &str) -> Parsed<DriftFactor> {
    let factor: f64 = text.parse().map_err(|_| InvalidValue::DriftFactor)?;
    let millionths = (factor * 1e6).ceil();
    if !(0.0..=100_000.0).contains(&millionths) {
        return Err(InvalidValue::DriftFactor);
    }
    DriftFactor::from_millionths(millionths as u32).ok_or(InvalidValue::DriftFactor)
}

pub(super) fn counter_kind(text: &str) -> Parsed<FencingCounterKind> {
    let kinds = [FencingCounterKind::Designated, FencingCounterKind::Quorum];
    choice(text, &kinds.map(|kind| (kind.as_str(), kind)))
}

pub(super) fn collector_url(text: &str) -> Parsed<Option<String>> {
    if !text.is_empty() {
        trace_export::check_endpoint(text).map_err(InvalidValue::CollectorUrl)?;
    }
    optional(text)
}

pub(super) fn sample_ratio(text: &str) -> Parsed<f64> {
    trace_export::ratio(text).ok_or(InvalidValue::SampleRatio)
}

pub(super) fn log_level(text: &str) -> Parsed<String> {
    log_filter::parse(text).ok_or(InvalidValue::LogLevel)?;
    Ok(text.to_owned())
}
