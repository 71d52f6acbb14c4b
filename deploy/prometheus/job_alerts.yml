# Example rules for the output of `redlockd job --metrics`, which node_exporter's textfile collector
# serves. docs/scheduled-jobs.md has the setup. job_alerts_test.yml tests the rules.
groups:
  - name: redlockd-jobs
    rules:
      - alert: RedlockJobOverdue
        expr: redlock_job_overdue == 1
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockjoboverdue
          summary: The job {{ $labels.lock }} is overdue
          description: >-
            The period that was last due has no successful run.
            First step: run `redlockd job` without --metrics, and read the job's own log.

      # A failed check leaves the previous file in place, which would hide a missed run.
      - alert: RedlockJobNotChecked
        expr: time() - redlock_job_check_timestamp_seconds > 3600
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockjobnotchecked
          summary: The job {{ $labels.lock }} has not been checked for an hour
          description: >-
            `redlockd job --metrics` fails or no longer runs.
            First step: run its crontab entry by hand.
