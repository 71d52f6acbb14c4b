//! Formats numbers and the count of held locks.

use redlock_proto::OverviewResponse;

use super::duration::{format_proto_duration, from_proto};

/// Formats a number with commas as thousands separators.
pub fn number(number: u64) -> String {
    let digits = number.to_string();
    let groups: Vec<&str> = digits
        .as_bytes()
        .rchunks(3)
        .rev()
        .filter_map(|group| std::str::from_utf8(group).ok())
        .collect();
    groups.join(",")
}

/// Formats a count with a singular or plural noun, such as `1 lock` or `2 locks`.
pub fn count(number: u64, what: &str) -> String {
    format!("{} {what}{}", self::number(number), if number == 1 { "" } else { "s" })
}

/// Returns a sentence that states how many locks are held.
///
/// The sentence also notes if the proxy is still counting them, or if the count is old or
/// incomplete.
pub fn lock_count_summary(overview: &OverviewResponse) -> String {
    let locks = count(overview.locks, "lock");
    let age = format_proto_duration(overview.age);
    let may_see = if overview.restricted { " visible to you" } else { "" };
    // Mention the age of the scan only when it is old enough to matter.
    let is_old = from_proto(overview.age).is_some_and(|age| age.as_secs() >= 5);
    let as_of = if is_old { format!(", as of {age} ago") } else { String::new() };

    match (overview.unfinished, overview.locks) {
        (_, 0) if overview.partial => {
            "Too few nodes can vote to determine which locks are held.".to_owned()
        }
        _ if overview.partial => {
            format!("{locks}{may_see} found{as_of}; too few nodes can vote to find all of them.")
        }
        (true, 0) => "Scanning the nodes for locks.".to_owned(),
        (true, _) => format!("{locks}{may_see} found so far; the scan has been running for {age}."),
        (false, 0) => format!("No lock{may_see} is held{as_of}."),
        (false, _) => format!("{locks}{may_see}{as_of}."),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redlock_proto::proto_duration;

    use super::*;

    #[test]
    fn numbers_have_thousands_separators() {
        assert_eq!([0, 999, 1_000, 1_234_567].map(number), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!(
            (count(1, "lock"), count(2_000, "lock")),
            ("1 lock".to_owned(), "2,000 locks".to_owned())
        );
    }

    #[test]
    fn summary_reports_age_and_incomplete_scans() {
        let overview = |locks, seconds, unfinished, restricted| OverviewResponse {
            locks,
            age: Some(proto_duration(Duration::from_secs(seconds))),
            unfinished,
            restricted,
            ..OverviewResponse::default()
        };
        let partial = |overview| OverviewResponse { partial: true, ..overview };
        for (overview, text) in [
            (overview(0, 1, false, false), "No lock is held."),
            (overview(0, 1, false, true), "No lock visible to you is held."),
            (overview(0, 9, false, false), "No lock is held, as of 9s ago."),
            (
                partial(overview(0, 1, true, false)),
                "Too few nodes can vote to determine which locks are held.",
            ),
            (
                partial(overview(2, 1, false, false)),
                "2 locks found; too few nodes can vote to find all of them.",
            ),
            (overview(1, 1, false, false), "1 lock."),
            (overview(1_000_000, 50, false, false), "1,000,000 locks, as of 50s ago."),
            (overview(0, 1, true, false), "Scanning the nodes for locks."),
            (
                overview(5_000, 7, true, true),
                "5,000 locks visible to you found so far; the scan has been running for 7s.",
            ),
        ] {
            assert_eq!(lock_count_summary(&overview), text);
        }
    }
}
