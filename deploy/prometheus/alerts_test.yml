# Every alert of alerts.yml, where it fires and where it does not: `make test-alerts`. Series have a value a minute: '0+6x15' rises
# by 6 each time, from 0 to 90.

rule_files:
  - alerts.yml

evaluation_interval: 1m

tests:
  - name: "RedlockProxyDown: one of two is gone for 2 minutes"
    interval: 1m
    input_series:
      - series: 'up{job="redlockd",instance="p1:9464"}'
        values: '0x5'
      - series: 'up{job="redlockd",instance="p2:9464"}'
        values: '1x5'
    alert_rule_test:
      - { eval_time: 1m, alertname: RedlockProxyDown, exp_alerts: [] }
      - eval_time: 2m
        alertname: RedlockProxyDown
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              summary: Proxy p1:9464 does not answer
              description: >-
                Prometheus gets no metrics from p1:9464. Callers can use every other proxy, and what this one granted stays
                valid. First step: look whether its process runs and how its log ends; if it runs, try curl http://p1:9464/livez
                from the machine of Prometheus (metrics_listen is on loopback by default).

  - name: "RedlockProxyDown: never for 2 minutes, or of another job"
    interval: 1m
    input_series:
      - series: 'up{job="redlockd",instance="p1:9464"}'
        values: '1 0 0 1 0 0 1 1'
      - series: 'up{job="node",instance="p1:9100"}'
        values: '0x9'
    alert_rule_test:
      - { eval_time: 2m, alertname: RedlockProxyDown, exp_alerts: [] }
      - { eval_time: 3m, alertname: RedlockProxyDown, exp_alerts: [] }
      - { eval_time: 5m, alertname: RedlockProxyDown, exp_alerts: [] }
      - { eval_time: 6m, alertname: RedlockProxyDown, exp_alerts: [] }

  - name: "RedlockNoProxy: none of two answers"
    interval: 1m
    input_series:
      - series: 'up{job="redlockd",instance="p1:9464"}'
        values: '0x5'
      - series: 'up{job="redlockd",instance="p2:9464"}'
        values: '0x5'
    alert_rule_test:
      - { eval_time: 0m, alertname: RedlockNoProxy, exp_alerts: [] }
      - eval_time: 1m
        alertname: RedlockNoProxy
        exp_alerts:
          - exp_labels:
              job: redlockd
              severity: critical
            exp_annotations:
              summary: No proxy of the job redlockd answers
              description: >-
                Prometheus gets metrics from no proxy of the job redlockd, or knows of none: nobody may be able to take or renew
                a lock. First step: look whether any proxy runs, and start one, since each serves every lock; if they do run,
                look at the targets page of Prometheus.

  - name: "RedlockNoProxy: none is known"
    interval: 1m
    input_series:
      - series: 'up{job="node",instance="p1:9100"}'
        values: '1x5'
    alert_rule_test:
      - { eval_time: 0m, alertname: RedlockNoProxy, exp_alerts: [] }
      - eval_time: 1m
        alertname: RedlockNoProxy
        exp_alerts:
          - exp_labels:
              job: redlockd
              severity: critical
            exp_annotations:
              summary: No proxy of the job redlockd answers
              description: >-
                Prometheus gets metrics from no proxy of the job redlockd, or knows of none: nobody may be able to take or renew
                a lock. First step: look whether any proxy runs, and start one, since each serves every lock; if they do run,
                look at the targets page of Prometheus.

  - name: "RedlockNoProxy: one still answers, none for less than a minute, or none of another job"
    interval: 1m
    input_series:
      - series: 'up{job="node",instance="p1:9100"}'
        values: '0x5'
      - series: 'up{job="redlockd",instance="p1:9464"}'
        values: '0x5'
      - series: 'up{job="redlockd",instance="p2:9464"}'
        values: '1x1 0 1x3'
    alert_rule_test:
      - { eval_time: 1m, alertname: RedlockNoProxy, exp_alerts: [] }
      - { eval_time: 2m, alertname: RedlockNoProxy, exp_alerts: [] }
      - { eval_time: 3m, alertname: RedlockNoProxy, exp_alerts: [] }
      - { eval_time: 5m, alertname: RedlockNoProxy, exp_alerts: [] }

  - name: "RedlockProxyRestarts: the third start"
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="redlockd",instance="p1:9464"}'
        values: '100 160x5 220x5 280x5'
    alert_rule_test:
      - { eval_time: 12m, alertname: RedlockProxyRestarts, exp_alerts: [] }
      - eval_time: 13m
        alertname: RedlockProxyRestarts
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              summary: Proxy p1:9464 restarts again and again
              description: >-
                p1:9464 was started 3 times within 15 minutes. Each time its callers lose their connections and places in line.
                First step: read how its log ends before each start; where locks would not be safe it does not start, and
                `redlockd check` says what it is.

  - name: "RedlockProxyRestarts: two starts, a third one long after, and another job"
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="redlockd",instance="p1:9464"}'
        values: '100 100 160 160 220 220x15 1200x5'
      - series: 'process_start_time_seconds{job="node",instance="p1:9100"}'
        values: '0+60x25'
    alert_rule_test:
      - { eval_time: 4m, alertname: RedlockProxyRestarts, exp_alerts: [] }
      - { eval_time: 6m, alertname: RedlockProxyRestarts, exp_alerts: [] }
      - { eval_time: 20m, alertname: RedlockProxyRestarts, exp_alerts: [] }
      - { eval_time: 21m, alertname: RedlockProxyRestarts, exp_alerts: [] }
      - { eval_time: 25m, alertname: RedlockProxyRestarts, exp_alerts: [] }

  - name: "RedlockCertificateEnds: thirteen days before, and not with the next one"
    interval: 1h
    input_series:
      - series: 'redlock_tls_certificate_end_seconds{job="redlockd",instance="p1:9464"}'
        values: '1296000x71 9000000x9'
    alert_rule_test:
      - { eval_time: 24h, alertname: RedlockCertificateEnds, exp_alerts: [] }
      - eval_time: 48h
        alertname: RedlockCertificateEnds
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              summary: The certificate of proxy p1:9464 ends soon
              description: >-
                The certificate of p1:9464, or one that vouches for it, ends in 13d 0h 0m 0s. After that no caller trusts it. First
                step: replace tls.cert_file and tls.key_file; changed files are taken without a restart.
      - { eval_time: 73h, alertname: RedlockCertificateEnds, exp_alerts: [] }

  - name: "RedlockCertificateEnds: a proxy without one"
    interval: 1h
    input_series:
      - series: 'redlock_tls_certificate_end_seconds{job="redlockd",instance="p1:9464"}'
        values: '0x24'
    alert_rule_test:
      - { eval_time: 20h, alertname: RedlockCertificateEnds, exp_alerts: [] }

  - name: "RedlockAuditGap: lines are missing, and ten minutes later none are"
    interval: 1m
    input_series:
      - series: 'redlock_audit_dropped_total{job="redlockd",instance="p1:9464"}'
        values: '0x4 3x30'
    alert_rule_test:
      - { eval_time: 4m, alertname: RedlockAuditGap, exp_alerts: [] }
      - eval_time: 6m
        alertname: RedlockAuditGap
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              summary: The audit file of proxy p1:9464 has gaps
              description: >-
                Lines could not be written into the audit file of p1:9464 within the last 10 minutes. Locks do not wait for it; to
                revoke one does. First step: look for room on its disk, and how its log says why.
      - { eval_time: 30m, alertname: RedlockAuditGap, exp_alerts: [] }

  - name: "RedlockFewFileDescriptors: 850 of 1,000"
    interval: 1m
    input_series:
      - series: 'process_open_fds{job="redlockd",instance="p1:9464"}'
        values: '850x15'
      - series: 'process_max_fds{job="redlockd",instance="p1:9464"}'
        values: '1000x15'
    alert_rule_test:
      - { eval_time: 9m, alertname: RedlockFewFileDescriptors, exp_alerts: [] }
      - eval_time: 10m
        alertname: RedlockFewFileDescriptors
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              summary: Proxy p1:9464 is short of file descriptors
              description: >-
                p1:9464 uses 85% of the files that it may open; at the limit it takes no more connections. First step: count its
                clients (each should keep one connection), or raise the limit (ulimit -n, LimitNOFILE=).

  - name: "RedlockFewFileDescriptors: just four fifths, more for a short time, and no limit"
    interval: 1m
    input_series:
      - series: 'process_open_fds{job="redlockd",instance="p1:9464"}'
        values: '800x15'
      - series: 'process_max_fds{job="redlockd",instance="p1:9464"}'
        values: '1000x15'
      - series: 'process_open_fds{job="redlockd",instance="p2:9464"}'
        values: '990x8 500x6'
      - series: 'process_max_fds{job="redlockd",instance="p2:9464"}'
        values: '1000x15'
      - series: 'process_open_fds{job="redlockd",instance="p3:9464"}'
        values: '990x15'
      - series: 'process_max_fds{job="redlockd",instance="p3:9464"}'
        values: '0x15'
    alert_rule_test:
      - { eval_time: 8m, alertname: RedlockFewFileDescriptors, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockFewFileDescriptors, exp_alerts: [] }
      - { eval_time: 15m, alertname: RedlockFewFileDescriptors, exp_alerts: [] }

  - name: "RedlockNoQuorum: one vote too few"
    interval: 1m
    input_series:
      - series: 'redlock_quorum_margin{job="redlockd",instance="p1:9464"}'
        values: '-1x5'
    alert_rule_test:
      - { eval_time: 0m, alertname: RedlockNoQuorum, exp_alerts: [] }
      - eval_time: 1m
        alertname: RedlockNoQuorum
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: critical
            exp_annotations:
              summary: Proxy p1:9464 has no quorum and grants nothing
              description: >-
                At p1:9464 the nodes that can vote are short of the quorum (margin -1): no lock is granted. First step: curl
                'http://p1:9464/readyz?verbose' says why each node does not vote. Start those that are down; those in quarantine
                vote again by themselves, it says when.

  - name: "RedlockNoQuorum: just a quorum, or too few for less than a minute"
    interval: 1m
    input_series:
      - series: 'redlock_quorum_margin{job="redlockd",instance="p1:9464"}'
        values: '0 0 -1 0 -1 1 1'
    alert_rule_test:
      - { eval_time: 1m, alertname: RedlockNoQuorum, exp_alerts: [] }
      - { eval_time: 2m, alertname: RedlockNoQuorum, exp_alerts: [] }
      - { eval_time: 3m, alertname: RedlockNoQuorum, exp_alerts: [] }
      - { eval_time: 4m, alertname: RedlockNoQuorum, exp_alerts: [] }
      - { eval_time: 5m, alertname: RedlockNoQuorum, exp_alerts: [] }

  - name: "RedlockQuorumAtRisk: no vote to spare for 2 minutes"
    interval: 1m
    input_series:
      - series: 'redlock_quorum_margin{job="redlockd",instance="p1:9464"}'
        values: '0x5'
    alert_rule_test:
      - { eval_time: 1m, alertname: RedlockQuorumAtRisk, exp_alerts: [] }
      - eval_time: 2m
        alertname: RedlockQuorumAtRisk
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              summary: One more lost node stops all grants at p1:9464
              description: >-
                At p1:9464 just a quorum of the nodes can vote: locks are still granted, but the next loss ends that. First
                step: restart no node now. curl 'http://p1:9464/readyz?verbose' says which do not vote and why.

  - name: "RedlockQuorumAtRisk: one to spare, none for a short time, or too few already"
    interval: 1m
    input_series:
      - series: 'redlock_quorum_margin{job="redlockd",instance="p1:9464"}'
        values: '1 0 0 1 0 0 1 1'
      - series: 'redlock_quorum_margin{job="redlockd",instance="p2:9464"}'
        values: '-1x8'
    alert_rule_test:
      - { eval_time: 2m, alertname: RedlockQuorumAtRisk, exp_alerts: [] }
      - { eval_time: 3m, alertname: RedlockQuorumAtRisk, exp_alerts: [] }
      - { eval_time: 5m, alertname: RedlockQuorumAtRisk, exp_alerts: [] }
      - { eval_time: 6m, alertname: RedlockQuorumAtRisk, exp_alerts: [] }

  - name: "RedlockNodeDown: one of two for 2 minutes"
    interval: 1m
    input_series:
      - series: 'redlock_node_up{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '0x5'
      - series: 'redlock_node_up{job="redlockd",instance="p1:9464",node="r2:6379"}'
        values: '1x5'
    alert_rule_test:
      - { eval_time: 1m, alertname: RedlockNodeDown, exp_alerts: [] }
      - eval_time: 2m
        alertname: RedlockNodeDown
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              severity: warning
            exp_annotations:
              summary: Server r1:6379 can not be used by p1:9464
              description: >-
                r1:6379, a lock node or the server of the designated counter, is down, silent, takes no writes or does not vote, as
                p1:9464 sees it. First step: curl 'http://p1:9464/readyz?verbose' says which and why. If other proxies reach it,
                look at the network of this one; if none does, start the server.

  - name: "RedlockNodeDown: never for 2 minutes"
    interval: 1m
    input_series:
      - series: 'redlock_node_up{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '1 0 0 1 0 0 1 1'
    alert_rule_test:
      - { eval_time: 2m, alertname: RedlockNodeDown, exp_alerts: [] }
      - { eval_time: 3m, alertname: RedlockNodeDown, exp_alerts: [] }
      - { eval_time: 5m, alertname: RedlockNodeDown, exp_alerts: [] }
      - { eval_time: 6m, alertname: RedlockNodeDown, exp_alerts: [] }

  - name: "RedlockNodeQuarantined: 10 minutes, for one reason after the other"
    interval: 1m
    input_series:
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r1:6379",reason="restarted"}'
        values: '1x5 0x9'
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r1:6379",reason="clock"}'
        values: '0x5 1x9'
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r1:6379",reason="foreign"}'
        values: '0x15'
    alert_rule_test:
      - { eval_time: 9m, alertname: RedlockNodeQuarantined, exp_alerts: [] }
      - eval_time: 10m
        alertname: RedlockNodeQuarantined
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              severity: warning
            exp_annotations:
              summary: Node r1:6379 has had no vote at p1:9464 for long
              description: >-
                p1:9464 has not counted the votes of r1:6379 for longer than a quarantine takes by default. First step: curl
                'http://p1:9464/readyz?verbose' says why and for how long still. If the time does not run down, the node
                restarts, or its clock is set, again and again: look at its log and its time service.

  - name: "RedlockNodeQuarantined: 9 minutes; and foreign is another alert"
    interval: 1m
    input_series:
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r1:6379",reason="missing"}'
        values: '1x9 0x5'
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r2:6379",reason="foreign"}'
        values: '1x15'
    alert_rule_test:
      - { eval_time: 9m, alertname: RedlockNodeQuarantined, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockNodeQuarantined, exp_alerts: [] }
      - { eval_time: 15m, alertname: RedlockNodeQuarantined, exp_alerts: [] }

  - name: "RedlockNodeForeign: 10 minutes"
    interval: 1m
    input_series:
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r1:6379",reason="foreign"}'
        values: '1x15'
    alert_rule_test:
      - { eval_time: 9m, alertname: RedlockNodeForeign, exp_alerts: [] }
      - eval_time: 10m
        alertname: RedlockNodeForeign
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              reason: foreign
              severity: warning
            exp_annotations:
              summary: Node r1:6379 belongs to another configuration than p1:9464
              description: >-
                The record on r1:6379 does not fit the configuration of p1:9464, so that its votes do not count, and waiting
                seldom helps. First step: curl 'http://p1:9464/readyz?verbose' says what differs. Compare nodes.urls,
                nodes.names, fencing.counter and the version with the other proxies.

  - name: "RedlockNodeForeign: 9 minutes; and other reasons are another alert"
    interval: 1m
    input_series:
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r1:6379",reason="foreign"}'
        values: '1x9 0x5'
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r1:6379",reason="restarted"}'
        values: '0x9 1x5'
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r2:6379",reason="clock"}'
        values: '1x15'
    alert_rule_test:
      - { eval_time: 9m, alertname: RedlockNodeForeign, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockNodeForeign, exp_alerts: [] }
      - { eval_time: 15m, alertname: RedlockNodeForeign, exp_alerts: [] }

  - name: "RedlockNodeRestarted: once, seen by two proxies, for 10 minutes"
    interval: 1m
    input_series:
      - series: 'redlock_node_restarts_total{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '0x5 1x15'
      - series: 'redlock_node_restarts_total{job="redlockd",instance="p2:9464",node="r1:6379"}'
        values: '2x5 3x15'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockNodeRestarted, exp_alerts: [] }
      - eval_time: 6m
        alertname: RedlockNodeRestarted
        exp_alerts:
          - exp_labels:
              job: redlockd
              node: r1:6379
              severity: info
            exp_annotations:
              summary: Server r1:6379 has restarted
              description: >-
                r1:6379 came back as another process within the last 10 minutes. A lock node that does not write everything to
                disk has no vote now for limits.max_ttl. First step: restart no other node until `redlockd nodes` says that it
                is up; if nobody restarted it, read its log and that of its machine.
      - eval_time: 15m
        alertname: RedlockNodeRestarted
        exp_alerts:
          - exp_labels:
              job: redlockd
              node: r1:6379
              severity: info
            exp_annotations:
              summary: Server r1:6379 has restarted
              description: >-
                r1:6379 came back as another process within the last 10 minutes. A lock node that does not write everything to
                disk has no vote now for limits.max_ttl. First step: restart no other node until `redlockd nodes` says that it
                is up; if nobody restarted it, read its log and that of its machine.
      - { eval_time: 16m, alertname: RedlockNodeRestarted, exp_alerts: [] }

  - name: "RedlockNodeRestarted: earlier restarts, and a proxy that begins to count anew"
    interval: 1m
    input_series:
      - series: 'redlock_node_restarts_total{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '3x20'
      - series: 'redlock_node_restarts_total{job="redlockd",instance="p2:9464",node="r1:6379"}'
        values: '3x5 0x14'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockNodeRestarted, exp_alerts: [] }
      - { eval_time: 6m, alertname: RedlockNodeRestarted, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockNodeRestarted, exp_alerts: [] }
      - { eval_time: 20m, alertname: RedlockNodeRestarted, exp_alerts: [] }

  - name: "RedlockNodeSlow: 4 of 60 round trips took longer than 50 ms"
    interval: 1m
    input_series:
      - series: 'redlock_node_request_duration_seconds_bucket{job="redlockd",instance="p1:9464",node="r1:6379",op="batch",le="0.05"}'
        values: '0+56x15'
      - series: 'redlock_node_request_duration_seconds_bucket{job="redlockd",instance="p1:9464",node="r1:6379",op="batch",le="0.1"}'
        values: '0+60x15'
      - series: 'redlock_node_request_duration_seconds_count{job="redlockd",instance="p1:9464",node="r1:6379",op="batch"}'
        values: '0+60x15'
    alert_rule_test:
      - { eval_time: 10m, alertname: RedlockNodeSlow, exp_alerts: [] }
      - eval_time: 11m
        alertname: RedlockNodeSlow
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              op: batch
              severity: warning
            exp_annotations:
              summary: Server r1:6379 answers p1:9464 late
              description: >-
                6.667% of the round trips from p1:9464 to r1:6379 took longer than 50 ms, the default of nodes.timeout. A
                minority of slow nodes costs nothing, a majority costs every grant. First step: compare the round trips that
                `redlockd nodes` shows. If one server is slow, look at its SLOWLOG, disk and CPU; if all are, at the proxy's
                machine.

  - name: "RedlockNodeSlow: 2 of 60, all of them for a short time, and slow connections"
    interval: 1m
    input_series:
      - series: 'redlock_node_request_duration_seconds_bucket{job="redlockd",instance="p1:9464",node="r1:6379",op="batch",le="0.05"}'
        values: '0+58x15'
      - series: 'redlock_node_request_duration_seconds_count{job="redlockd",instance="p1:9464",node="r1:6379",op="batch"}'
        values: '0+60x15'
      - series: 'redlock_node_request_duration_seconds_bucket{job="redlockd",instance="p1:9464",node="r2:6379",op="batch",le="0.05"}'
        values: '0x3 60+60x11'
      - series: 'redlock_node_request_duration_seconds_count{job="redlockd",instance="p1:9464",node="r2:6379",op="batch"}'
        values: '0+60x15'
      - series: 'redlock_node_request_duration_seconds_bucket{job="redlockd",instance="p1:9464",node="r1:6379",op="connect",le="0.05"}'
        values: '0x15'
      - series: 'redlock_node_request_duration_seconds_count{job="redlockd",instance="p1:9464",node="r1:6379",op="connect"}'
        values: '0+5x15'
    alert_rule_test:
      - { eval_time: 10m, alertname: RedlockNodeSlow, exp_alerts: [] }
      - { eval_time: 11m, alertname: RedlockNodeSlow, exp_alerts: [] }
      - { eval_time: 15m, alertname: RedlockNodeSlow, exp_alerts: [] }

  - name: "RedlockNodeErrors: of either kind"
    interval: 1m
    input_series:
      - series: 'redlock_node_errors_total{job="redlockd",instance="p1:9464",node="r1:6379",kind="server_error"}'
        values: '0+6x15'
      - series: 'redlock_node_errors_total{job="redlockd",instance="p1:9464",node="r1:6379",kind="mailbox_full"}'
        values: '0+12x15'
    alert_rule_test:
      - { eval_time: 10m, alertname: RedlockNodeErrors, exp_alerts: [] }
      - eval_time: 11m
        alertname: RedlockNodeErrors
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              kind: server_error
              severity: warning
            exp_annotations:
              summary: Operations on r1:6379 fail (server_error)
              description: >-
                Operations of p1:9464 on r1:6379 go on failing, 0.1 a second, although the server may count as up. First step:
                for server_error, run `redlockd check` (missing permissions) and see by INFO memory whether the server is full;
                for mailbox_full, it is too slow for what is asked of it: see RedlockNodeSlow.
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              kind: mailbox_full
              severity: warning
            exp_annotations:
              summary: Operations on r1:6379 fail (mailbox_full)
              description: >-
                Operations of p1:9464 on r1:6379 go on failing, 0.2 a second, although the server may count as up. First step:
                for server_error, run `redlockd check` (missing permissions) and see by INFO memory whether the server is full;
                for mailbox_full, it is too slow for what is asked of it: see RedlockNodeSlow.

  - name: "RedlockNodeErrors: now and then, and kinds that other alerts are about"
    interval: 1m
    input_series:
      - series: 'redlock_node_errors_total{job="redlockd",instance="p1:9464",node="r1:6379",kind="mailbox_full"}'
        values: '0x1 500x6 1000x10'
      - series: 'redlock_node_errors_total{job="redlockd",instance="p1:9464",node="r1:6379",kind="timeout"}'
        values: '0+6x18'
      - series: 'redlock_node_errors_total{job="redlockd",instance="p1:9464",node="r1:6379",kind="no_vote"}'
        values: '0+6x18'
      - series: 'redlock_node_errors_total{job="redlockd",instance="p1:9464",node="r1:6379",kind="down"}'
        values: '0+6x18'
    alert_rule_test:
      - { eval_time: 6m, alertname: RedlockNodeErrors, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockNodeErrors, exp_alerts: [] }
      - { eval_time: 12m, alertname: RedlockNodeErrors, exp_alerts: [] }
      - { eval_time: 15m, alertname: RedlockNodeErrors, exp_alerts: [] }
      - { eval_time: 18m, alertname: RedlockNodeErrors, exp_alerts: [] }

  - name: "RedlockClockOffset: behind by 1.5 s"
    interval: 1m
    input_series:
      - series: 'redlock_node_clock_offset_seconds{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '-1.5x15'
    alert_rule_test:
      - { eval_time: 9m, alertname: RedlockClockOffset, exp_alerts: [] }
      - eval_time: 10m
        alertname: RedlockClockOffset
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              severity: warning
            exp_annotations:
              summary: Clocks of r1:6379 and p1:9464 differ
              description: >-
                The wall clock of r1:6379 is 1.5s from that of p1:9464. This alone breaks no promise, but a step that corrects
                it costs the node its vote for limits.max_ttl. First step: see which of the two machines is wrong (if all nodes
                differ, it is the proxy's), and let its time service slew, not step.

  - name: "RedlockClockOffset: just a second, and more for a short time"
    interval: 1m
    input_series:
      - series: 'redlock_node_clock_offset_seconds{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '-1x15'
      - series: 'redlock_node_clock_offset_seconds{job="redlockd",instance="p2:9464",node="r1:6379"}'
        values: '3x9 0x5'
    alert_rule_test:
      - { eval_time: 9m, alertname: RedlockClockOffset, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockClockOffset, exp_alerts: [] }
      - { eval_time: 15m, alertname: RedlockClockOffset, exp_alerts: [] }

  - name: "RedlockClockDrift: slower by 1.5 ms a second"
    interval: 1m
    input_series:
      - series: 'redlock_node_clock_drift_ratio{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '-0.0015x15'
    alert_rule_test:
      - { eval_time: 9m, alertname: RedlockClockDrift, exp_alerts: [] }
      - eval_time: 10m
        alertname: RedlockClockDrift
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              severity: warning
            exp_annotations:
              summary: Clocks of r1:6379 and p1:9464 run apart
              description: >-
                The clock of r1:6379 and that of p1:9464 run apart by 0.15%. At nodes.drift_factor (0.2 % by default) the node
                loses its vote. First step: look at the time service of the node; if all nodes run apart from this proxy alike,
                at that of the proxy's machine.

  - name: "RedlockClockDrift: just a millisecond, and more for a short time"
    interval: 1m
    input_series:
      - series: 'redlock_node_clock_drift_ratio{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '-0.001x15'
      - series: 'redlock_node_clock_drift_ratio{job="redlockd",instance="p2:9464",node="r1:6379"}'
        values: '0.0019x9 0x5'
    alert_rule_test:
      - { eval_time: 9m, alertname: RedlockClockDrift, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockClockDrift, exp_alerts: [] }
      - { eval_time: 15m, alertname: RedlockClockDrift, exp_alerts: [] }

  - name: "RedlockTokensUnavailable: again and again"
    interval: 1m
    input_series:
      - series: 'redlock_fencing_unavailable_total{job="redlockd",instance="p1:9464"}'
        values: '0+1x8'
    alert_rule_test:
      - { eval_time: 3m, alertname: RedlockTokensUnavailable, exp_alerts: [] }
      - eval_time: 4m
        alertname: RedlockTokensUnavailable
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: critical
            exp_annotations:
              summary: Proxy p1:9464 gets no fencing tokens
              description: >-
                p1:9464 goes on getting no tokens for locks whose votes it has: callers that need a token are refused
                (UNAVAILABLE), others get a lock without one. First step: curl 'http://p1:9464/readyz?verbose' and read the line
                that begins with fence. If that server is down, start it; its data may be lost, tokens rise all the same. If
                there is no such line, the nodes count: look at those that are not up.

  - name: "RedlockTokensUnavailable: many at once, but not for 3 minutes"
    interval: 1m
    input_series:
      - series: 'redlock_fencing_unavailable_total{job="redlockd",instance="p1:9464"}'
        values: '0 0 50x8'
    alert_rule_test:
      - { eval_time: 2m, alertname: RedlockTokensUnavailable, exp_alerts: [] }
      - { eval_time: 3m, alertname: RedlockTokensUnavailable, exp_alerts: [] }
      - { eval_time: 4m, alertname: RedlockTokensUnavailable, exp_alerts: [] }
      - { eval_time: 5m, alertname: RedlockTokensUnavailable, exp_alerts: [] }
      - { eval_time: 6m, alertname: RedlockTokensUnavailable, exp_alerts: [] }

  - name: "RedlockUnavailable: 6 of 100 Acquires"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="unavailable"}'
        values: '0+6x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="granted"}'
        values: '0+90x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="contended"}'
        values: '0+4x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Release",outcome="released"}'
        values: '0+90x10'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockUnavailable, exp_alerts: [] }
      - eval_time: 6m
        alertname: RedlockUnavailable
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              rpc: Acquire
              severity: critical
            exp_annotations:
              summary: Proxy p1:9464 answers Acquire with UNAVAILABLE
              description: >-
                6% of the Acquire requests at p1:9464 end with UNAVAILABLE: no quorum, no token, too late for the TTL, or
                shutting down. First step: curl 'http://p1:9464/readyz?verbose'. If it says ready, try `redlockd acquire`
                through this proxy: the answer has a line for each node.

  - name: "RedlockUnavailable: 4 of 100, and other outcomes"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="unavailable"}'
        values: '0+4x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="granted"}'
        values: '0+46x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="contended"}'
        values: '0+50x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Get",outcome="invalid_argument"}'
        values: '0+9x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Get",outcome="unavailable"}'
        values: '0x10'
    alert_rule_test:
      - { eval_time: 6m, alertname: RedlockUnavailable, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockUnavailable, exp_alerts: [] }

  - name: "RedlockUnavailable: all for a minute"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="unavailable"}'
        values: '0 10x12'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="granted"}'
        values: '0 0+90x11'
    alert_rule_test:
      - { eval_time: 1m, alertname: RedlockUnavailable, exp_alerts: [] }
      - { eval_time: 5m, alertname: RedlockUnavailable, exp_alerts: [] }
      - { eval_time: 6m, alertname: RedlockUnavailable, exp_alerts: [] }
      - { eval_time: 7m, alertname: RedlockUnavailable, exp_alerts: [] }
      - { eval_time: 12m, alertname: RedlockUnavailable, exp_alerts: [] }

  - name: "RedlockOverloaded: 6 a minute"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="resource_exhausted"}'
        values: '0+6x15'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="granted"}'
        values: '0+90x15'
    alert_rule_test:
      - { eval_time: 10m, alertname: RedlockOverloaded, exp_alerts: [] }
      - eval_time: 11m
        alertname: RedlockOverloaded
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              rpc: Acquire
              outcome: resource_exhausted
              severity: warning
            exp_annotations:
              summary: Proxy p1:9464 turns Acquire requests away
              description: >-
                p1:9464 goes on answering Acquire with RESOURCE_EXHAUSTED, 0.1 times a second: a limit is reached. First step:
                compare redlock_waiters with limits.max_waiters and limits.max_waiters_per_name, and redlock_inflight_requests
                with limits.max_inflight; then add proxies, raise the limit, or find who sends so much.

  - name: "RedlockOverloaded: now and then"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Acquire",outcome="resource_exhausted"}'
        values: '0x1 500x6 1000x10'
    alert_rule_test:
      - { eval_time: 6m, alertname: RedlockOverloaded, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockOverloaded, exp_alerts: [] }
      - { eval_time: 12m, alertname: RedlockOverloaded, exp_alerts: [] }
      - { eval_time: 15m, alertname: RedlockOverloaded, exp_alerts: [] }
      - { eval_time: 18m, alertname: RedlockOverloaded, exp_alerts: [] }

  - name: "RedlockContention: 60 of 100 tries"
    interval: 1m
    input_series:
      - series: 'redlock_attempts_total{job="redlockd",instance="p1:9464",outcome="contended"}'
        values: '0+60x20'
      - series: 'redlock_attempts_total{job="redlockd",instance="p1:9464",outcome="granted"}'
        values: '0+40x20'
    alert_rule_test:
      - { eval_time: 15m, alertname: RedlockContention, exp_alerts: [] }
      - eval_time: 16m
        alertname: RedlockContention
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              summary: Most tries at p1:9464 find the lock held
              description: >-
                60% of the tries to take a lock at p1:9464 found it held by somebody else. First step: ask whose jobs got
                slower, since names of locks are in no metric; `redlockd get NAME` says who holds one and how many wait. See by
                redlock_hold_duration_seconds whether locks are held longer than before.

  - name: "RedlockContention: all of few, but of enough"
    interval: 1m
    input_series:
      - series: 'redlock_attempts_total{job="redlockd",instance="p1:9464",outcome="contended"}'
        values: '0+7x25'
      - series: 'redlock_attempts_total{job="redlockd",instance="p1:9464",outcome="granted"}'
        values: '0x25'
    alert_rule_test:
      - { eval_time: 14m, alertname: RedlockContention, exp_alerts: [] }
      - eval_time: 25m
        alertname: RedlockContention
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              summary: Most tries at p1:9464 find the lock held
              description: >-
                100% of the tries to take a lock at p1:9464 found it held by somebody else. First step: ask whose jobs got
                slower, since names of locks are in no metric; `redlockd get NAME` says who holds one and how many wait. See by
                redlock_hold_duration_seconds whether locks are held longer than before.

  - name: "RedlockContention: 49 of 100 tries, all for 10 minutes, and all of few"
    interval: 1m
    input_series:
      - series: 'redlock_attempts_total{job="redlockd",instance="p1:9464",outcome="contended"}'
        values: '0+49x20'
      - series: 'redlock_attempts_total{job="redlockd",instance="p1:9464",outcome="granted"}'
        values: '0+51x20'
      - series: 'redlock_attempts_total{job="redlockd",instance="p2:9464",outcome="contended"}'
        values: '0+60x10 600x10'
      - series: 'redlock_attempts_total{job="redlockd",instance="p2:9464",outcome="granted"}'
        values: '0x11 60+60x9'
      - series: 'redlock_attempts_total{job="redlockd",instance="p3:9464",outcome="contended"}'
        values: '0+5x20'
      - series: 'redlock_attempts_total{job="redlockd",instance="p3:9464",outcome="granted"}'
        values: '0x20'
    alert_rule_test:
      - { eval_time: 14m, alertname: RedlockContention, exp_alerts: [] }
      - { eval_time: 16m, alertname: RedlockContention, exp_alerts: [] }
      - { eval_time: 20m, alertname: RedlockContention, exp_alerts: [] }

  - name: "RedlockWaitsInVain: 11 of 100 waits, beside many short tries"
    interval: 1m
    input_series:
      - series: 'redlock_acquire_duration_seconds_bucket{job="redlockd",instance="p1:9464",outcome="contended",le="0.5"}'
        values: '0+300x20'
      - series: 'redlock_acquire_duration_seconds_count{job="redlockd",instance="p1:9464",outcome="contended"}'
        values: '0+305x20'
      - series: 'redlock_acquire_duration_seconds_bucket{job="redlockd",instance="p1:9464",outcome="contended",le="1"}'
        values: '0+302x20'
      - series: 'redlock_acquire_duration_seconds_bucket{job="redlockd",instance="p1:9464",outcome="deadline_exceeded",le="0.5"}'
        values: '0+1x20'
      - series: 'redlock_acquire_duration_seconds_count{job="redlockd",instance="p1:9464",outcome="deadline_exceeded"}'
        values: '0+5x20'
      - series: 'redlock_acquire_duration_seconds_bucket{job="redlockd",instance="p1:9464",outcome="cancelled",le="0.5"}'
        values: '0+1x20'
      - series: 'redlock_acquire_duration_seconds_count{job="redlockd",instance="p1:9464",outcome="cancelled"}'
        values: '0+3x20'
      - series: 'redlock_acquire_duration_seconds_bucket{job="redlockd",instance="p1:9464",outcome="granted",le="0.5"}'
        values: '0+80x20'
      - series: 'redlock_acquire_duration_seconds_count{job="redlockd",instance="p1:9464",outcome="granted"}'
        values: '0+89x20'
      - series: 'redlock_wait_duration_seconds_count{job="redlockd",instance="p1:9464"}'
        values: '0+100x20'
    alert_rule_test:
      - { eval_time: 15m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - eval_time: 16m
        alertname: RedlockWaitsInVain
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              summary: Many callers at p1:9464 wait for a lock in vain
              description: >-
                Of the callers that waited for a lock at p1:9464, 11% went without it after more than 0.5 s: the wait or their
                deadline was over, or they hung up. First step: compare redlock_hold_duration_seconds with what callers are
                willing to wait; `redlockd get NAME` says who holds a lock and how many wait.

  - name: "RedlockWaitsInVain: 9 of 100 waits, and long ones that were granted or met a lost quorum"
    interval: 1m
    input_series:
      - series: 'redlock_acquire_duration_seconds_bucket{job="redlockd",instance="p1:9464",outcome="contended",le="0.5"}'
        values: '0+300x20'
      - series: 'redlock_acquire_duration_seconds_count{job="redlockd",instance="p1:9464",outcome="contended"}'
        values: '0+309x20'
      - series: 'redlock_acquire_duration_seconds_bucket{job="redlockd",instance="p1:9464",outcome="granted",le="0.5"}'
        values: '0+20x20'
      - series: 'redlock_acquire_duration_seconds_count{job="redlockd",instance="p1:9464",outcome="granted"}'
        values: '0+80x20'
      - series: 'redlock_acquire_duration_seconds_bucket{job="redlockd",instance="p1:9464",outcome="unavailable",le="0.5"}'
        values: '0x20'
      - series: 'redlock_acquire_duration_seconds_count{job="redlockd",instance="p1:9464",outcome="unavailable"}'
        values: '0+20x20'
      - series: 'redlock_wait_duration_seconds_count{job="redlockd",instance="p1:9464"}'
        values: '0+100x20'
    alert_rule_test:
      - { eval_time: 16m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - { eval_time: 20m, alertname: RedlockWaitsInVain, exp_alerts: [] }

  - name: "RedlockWaitsInVain: a single wait"
    interval: 1m
    input_series:
      - series: 'redlock_acquire_duration_seconds_bucket{job="redlockd",instance="p1:9464",outcome="contended",le="0.5"}'
        values: '0x25'
      - series: 'redlock_acquire_duration_seconds_count{job="redlockd",instance="p1:9464",outcome="contended"}'
        values: '0x2 1x22'
      - series: 'redlock_wait_duration_seconds_count{job="redlockd",instance="p1:9464"}'
        values: '0x2 1x22'
    alert_rule_test:
      - { eval_time: 10m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - { eval_time: 12m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - { eval_time: 16m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - { eval_time: 18m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - { eval_time: 25m, alertname: RedlockWaitsInVain, exp_alerts: [] }

  - name: "RedlockRenewalsFailing: 6 of 100"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="renewed"}'
        values: '0+94x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="lost"}'
        values: '0+2x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="unavailable"}'
        values: '0+2x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="resource_exhausted"}'
        values: '0+1x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="deadline_exceeded"}'
        values: '0+1x10'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockRenewalsFailing, exp_alerts: [] }
      - eval_time: 6m
        alertname: RedlockRenewalsFailing
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              rpc: Renew
              severity: critical
            exp_annotations:
              summary: Renewals at p1:9464 fail
              description: >-
                6% of the renewals at p1:9464 do not succeed: holders lose their locks while they work. First step: see by
                redlock_requests_total which outcome it is. unavailable: look at the nodes; lost: holders renew too late (a
                third of the TTL is a good interval) or nodes lost their keys; else the proxy is too slow or has too much to do.

  - name: "RedlockRenewalsFailing: 4 of 100, bad requests, and other procedures"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="renewed"}'
        values: '0+76x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="lost"}'
        values: '0+4x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="invalid_argument"}'
        values: '0+20x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Release",outcome="not_held"}'
        values: '0+50x10'
    alert_rule_test:
      - { eval_time: 6m, alertname: RedlockRenewalsFailing, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockRenewalsFailing, exp_alerts: [] }

  - name: "RedlockRenewalsFailing: 6 of 100 for a minute"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="renewed"}'
        values: '0+94x10'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="unavailable"}'
        values: '0 6x9'
    alert_rule_test:
      - { eval_time: 1m, alertname: RedlockRenewalsFailing, exp_alerts: [] }
      - { eval_time: 2m, alertname: RedlockRenewalsFailing, exp_alerts: [] }
      - { eval_time: 6m, alertname: RedlockRenewalsFailing, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockRenewalsFailing, exp_alerts: [] }

  - name: "RedlockDeadlock: a circle that stays, and one that is broken"
    interval: 15s
    input_series:
      - series: 'redlock_deadlocks{job="redlockd",instance="p1:9464"}'
        values: '0x3 1x8 0x20'
      - series: 'redlock_deadlocks{job="redlockd",instance="p2:9464"}'
        values: '0x3 1x2 0x20'
    alert_rule_test:
      - { eval_time: 90s, alertname: RedlockDeadlock, exp_alerts: [] }
      - eval_time: 2m
        alertname: RedlockDeadlock
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              summary: Callers wait for each other at p1:9464
              description: >-
                1 circles of callers wait for each other, and none of them can go on. First step: `redlockd waits` says who they
                are; `redlockd revoke` one of the locks, and let callers ask for several locks at once, or always in the same
                order.
      - { eval_time: 4m, alertname: RedlockDeadlock, exp_alerts: [] }

  - name: "RedlockLeasesLost: one, for 10 minutes"
    interval: 1m
    input_series:
      - series: 'redlock_leases_lost_total{job="redlockd",instance="p1:9464",reason="not_held_by_quorum"}'
        values: '0x5 1x15'
      - series: 'redlock_leases_lost_total{job="redlockd",instance="p1:9464",reason="too_late"}'
        values: '0x20'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockLeasesLost, exp_alerts: [] }
      - eval_time: 6m
        alertname: RedlockLeasesLost
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              reason: not_held_by_quorum
              severity: warning
            exp_annotations:
              summary: Leases were found lost at p1:9464 (not_held_by_quorum)
              description: >-
                About 1 renewals at p1:9464 within 10 minutes found their lease lost (not_held_by_quorum): somebody else may
                have worked at the same time. First step: not_held_by_quorum: see whether holders renew after the TTL, and
                whether nodes restarted or keys were deleted; no_quorum: see the nodes; too_late: see RedlockNodeSlow, or
                raise the TTL.
      - eval_time: 15m
        alertname: RedlockLeasesLost
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              reason: not_held_by_quorum
              severity: warning
            exp_annotations:
              summary: Leases were found lost at p1:9464 (not_held_by_quorum)
              description: >-
                About 1 renewals at p1:9464 within 10 minutes found their lease lost (not_held_by_quorum): somebody else may
                have worked at the same time. First step: not_held_by_quorum: see whether holders renew after the TTL, and
                whether nodes restarted or keys were deleted; no_quorum: see the nodes; too_late: see RedlockNodeSlow, or
                raise the TTL.
      - { eval_time: 16m, alertname: RedlockLeasesLost, exp_alerts: [] }

  - name: "RedlockLeasesLost: long ago, and a proxy that begins to count anew"
    interval: 1m
    input_series:
      - series: 'redlock_leases_lost_total{job="redlockd",instance="p1:9464",reason="not_held_by_quorum"}'
        values: '2x20'
      - series: 'redlock_leases_lost_total{job="redlockd",instance="p1:9464",reason="too_late"}'
        values: '3x5 0x14'
      - series: 'redlock_leases_lost_total{job="redlockd",instance="p1:9464",reason="adopted"}'
        values: '0+10x20'
      - series: 'redlock_leases_lost_total{job="redlockd",instance="p1:9464",reason="max_hold"}'
        values: '0+10x20'
      - series: 'redlock_leases_lost_total{job="redlockd",instance="p1:9464",reason="no_keep_alive"}'
        values: '0+10x20'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockLeasesLost, exp_alerts: [] }
      - { eval_time: 6m, alertname: RedlockLeasesLost, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockLeasesLost, exp_alerts: [] }
      - { eval_time: 20m, alertname: RedlockLeasesLost, exp_alerts: [] }

  - name: "RedlockReleasedTooLate: 6 of 100"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Release",outcome="released"}'
        values: '0+94x20'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Release",outcome="not_held"}'
        values: '0+6x20'
    alert_rule_test:
      - { eval_time: 15m, alertname: RedlockReleasedTooLate, exp_alerts: [] }
      - eval_time: 16m
        alertname: RedlockReleasedTooLate
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              rpc: Release
              severity: warning
            exp_annotations:
              summary: Holders at p1:9464 release locks that had ended
              description: >-
                6% of the releases at p1:9464 are NOT_HELD: the lease had ended before (or was released twice), and somebody
                else may have worked at the same time. First step: compare redlock_hold_duration_seconds with the TTL that
                callers ask for; let them ask for more or renew, and check the token at the resource.

  - name: "RedlockReleasedTooLate: 4 of 100, and other procedures"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Release",outcome="released"}'
        values: '0+96x20'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Release",outcome="not_held"}'
        values: '0+4x20'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Check",outcome="not_held"}'
        values: '0+50x20'
    alert_rule_test:
      - { eval_time: 16m, alertname: RedlockReleasedTooLate, exp_alerts: [] }
      - { eval_time: 20m, alertname: RedlockReleasedTooLate, exp_alerts: [] }

  - name: "RedlockReleasedTooLate: a single one of few"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Release",outcome="released"}'
        values: '0+1x20'
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Release",outcome="not_held"}'
        values: '0 0 1x18'
    alert_rule_test:
      - { eval_time: 6m, alertname: RedlockReleasedTooLate, exp_alerts: [] }
      - { eval_time: 12m, alertname: RedlockReleasedTooLate, exp_alerts: [] }
      - { eval_time: 16m, alertname: RedlockReleasedTooLate, exp_alerts: [] }
      - { eval_time: 20m, alertname: RedlockReleasedTooLate, exp_alerts: [] }
