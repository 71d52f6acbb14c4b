//! Formats the result of `redlockd job` in the Prometheus text format.

use std::time::{SystemTime, UNIX_EPOCH};

/// The result of one check of a job.
pub(crate) struct JobMetrics<'a> {
    /// The job's lock name.
    pub name: &'a str,
    pub is_overdue: bool,
    pub checked_at: SystemTime,
    /// The end of the last successful run, or `None` if no marker records one.
    pub last_success: Option<SystemTime>,
}

impl JobMetrics<'_> {
    /// Returns one gauge per known value, without a final line break.
    pub(crate) fn text(&self) -> String {
        let unix = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let gauges = [
            (
                "redlock_job_overdue",
                "1 if the period that was last due is not done, otherwise 0.",
                Some(self.is_overdue.into()),
            ),
            (
                "redlock_job_last_success_timestamp_seconds",
                "End of the last successful run for the current or the previous period.",
                self.last_success.map(unix),
            ),
            (
                "redlock_job_check_timestamp_seconds",
                "Time of this check.",
                Some(unix(self.checked_at)),
            ),
        ];

        let lock = self.name.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n");
        let mut lines = Vec::new();
        for (metric, help, value) in gauges {
            let Some(value) = value else { continue };
            lines.push(format!("# HELP {metric} {help}"));
            lines.push(format!("# TYPE {metric} gauge"));
            lines.push(format!("{metric}{{lock=\"{lock}\"}} {value}"));
        }
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_is_escaped_and_an_unknown_time_is_omitted() {
        let (name, checked_at) = (r#"a"\b"#, UNIX_EPOCH);
        let text = JobMetrics { name, is_overdue: true, checked_at, last_success: None }.text();
        assert_eq!(
            Vec::from_iter(text.lines().filter(|line| !line.starts_with('#'))),
            [
                r#"redlock_job_overdue{lock="a\"\\b"} 1"#,
                r#"redlock_job_check_timestamp_seconds{lock="a\"\\b"} 0"#
            ]
        );
    }
}
