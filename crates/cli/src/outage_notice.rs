//! Decides when a waiting command reports an outage.

use std::fmt::Display;
use std::time::Duration;

use redlock_types::clock;
use tokio::time::Instant;

use crate::output;

/// How long an outage lasts before it is reported. The restart of a proxy is shorter.
pub const OUTAGE_NOTICE_DELAY: Duration = Duration::from_secs(5);

/// The time between the first two reports of an outage. It doubles after each further one.
const FIRST_REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The schedule on which one outage is reported.
pub(crate) struct OutageNotice {
    /// The time of the next report. `None` before the first failure.
    due: Option<Instant>,
    repeat_interval: Duration,
}

impl OutageNotice {
    pub(crate) fn new() -> Self {
        Self { due: None, repeat_interval: FIRST_REPEAT_INTERVAL }
    }

    /// Records a failure that has lasted from `since` until now, and prints `text` if a report is
    /// due.
    pub(crate) fn on_failure(&mut self, since: Instant, text: impl Display) {
        if self.take_report(since, clock::now()) {
            output::note(text);
        }
    }

    /// Prints `text` without waiting for the outage to last.
    pub(crate) fn report_now(&mut self, text: impl Display) {
        self.due = Some(clock::now());
        self.on_failure(clock::now(), text);
    }

    /// Returns whether a report is due at `now`, and schedules the next one if so.
    fn take_report(&mut self, since: Instant, now: Instant) -> bool {
        if now < *self.due.get_or_insert(since + OUTAGE_NOTICE_DELAY) {
            return false;
        }

        self.due = Some(now + self.repeat_interval);
        self.repeat_interval *= 2;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which an outage is reported that fails every `step` seconds.
    fn reports(step: usize) -> Vec<u64> {
        let start = clock::now();
        let mut notice = OutageNotice::new();
        let is_reported = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            notice.take_report(now, now)
        };
        (0..300).step_by(step).filter(is_reported).collect()
    }

    #[test]
    fn reports_follow_the_elapsed_time_and_not_the_number_of_failures() {
        assert_eq!(reports(1), [5, 65, 185]);
        assert_eq!(reports(10), [10, 70, 190]);
    }
}
