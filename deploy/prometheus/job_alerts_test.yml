# Run with `promtool test rules job_alerts_test.yml`.
rule_files:
  - job_alerts.yml
evaluation_interval: 1m

tests:
  - name: a job is overdue from its due time until a late success
    interval: 1m
    input_series:
      - series: 'redlock_job_overdue{lock="report"}'
        values: 0x29 1x29 0x30
      - series: 'redlock_job_overdue{lock="backup"}'
        values: 0x90
    alert_rule_test:
      - eval_time: 20m
        alertname: RedlockJobOverdue
        exp_alerts: []
      - eval_time: 40m
        alertname: RedlockJobOverdue
        exp_alerts:
          - exp_labels: {severity: warning, lock: report}
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockjoboverdue
              summary: The job report is overdue
              description: >-
                The period that was last due has no successful run.
                First step: run `redlockd job` without --metrics, and read the job's own log.
      - eval_time: 70m
        alertname: RedlockJobOverdue
        exp_alerts: []

  - name: the checks of one job stop after 30 minutes
    interval: 1m
    input_series:
      - series: 'redlock_job_check_timestamp_seconds{lock="report"}'
        values: 0+60x30 1800x90
      - series: 'redlock_job_check_timestamp_seconds{lock="backup"}'
        values: 0+60x120
    alert_rule_test:
      - eval_time: 85m
        alertname: RedlockJobNotChecked
        exp_alerts: []
      - eval_time: 95m
        alertname: RedlockJobNotChecked
        exp_alerts:
          - exp_labels: {severity: warning, lock: report}
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockjobnotchecked
              summary: The job report has not been checked for an hour
              description: >-
                `redlockd job --metrics` fails or no longer runs.
                First step: run its crontab entry by hand.
