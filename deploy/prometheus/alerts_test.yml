# A firing and a non-firing case for every rule in alerts.yml. Run them with `make test-alerts`.
# Each series has one sample per minute: '0+6x15' rises from 0 to 90 in steps of 6.
# A range excludes its first instant since Prometheus 3, so no case may depend on that sample.
# `make test-operations` repeats every case with more target labels, and beside other installations.

rule_files:
  - alerts.yml

evaluation_interval: 1m

tests:
  - name: "RedlockProxyDown: fires when one of two proxies is down for 2 minutes"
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
              runbook_url: docs/troubleshooting.md#redlockproxydown
              summary: Proxy p1:9464 is down
              description: >-
                Prometheus cannot scrape p1:9464. Clients can use any other proxy, and the leases
                that this one granted stay valid. First step: check that the process is running and
                read the end of its log. If it is running, try curl http://p1:9464/livez from the
                Prometheus host (metrics_listen binds to loopback by default).

  - name: "RedlockProxyDown: ignores short outages and other jobs"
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

  - name: "RedlockNoProxy: fires when both proxies are down"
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
            exp_annotations: &no_proxy
              runbook_url: docs/troubleshooting.md#redlocknoproxy
              summary: All proxies of an installation in job redlockd are down
              description: >-
                Prometheus cannot scrape any proxy with the labels of this alert, or has no such
                target. Clients may be unable to acquire or renew locks. First step: start a proxy
                if none is running, since any proxy serves every lock. If proxies are running, check
                the Prometheus targets page.

  - name: "RedlockNoProxy: fires when there is no target"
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
            exp_annotations: *no_proxy

  - name: "RedlockNoProxy: fires when service discovery removes the last target"
    interval: 1m
    input_series:
      - series: 'up{job="redlockd",instance="p1:9464"}'
        values: '1x2 stale'
    alert_rule_test:
      - { eval_time: 3m, alertname: RedlockNoProxy, exp_alerts: [] }
      - eval_time: 4m
        alertname: RedlockNoProxy
        exp_alerts:
          - exp_labels:
              job: redlockd
              severity: critical
            exp_annotations: *no_proxy

  - name: "RedlockNoProxy: ignores a rollout that changes other target labels"
    interval: 1m
    input_series:
      - series: 'up{job="redlockd",instance="p1:9464",revision="1"}'
        values: '1x2 stale'
      - series: 'up{job="redlockd",instance="p2:9464",revision="2",team="locks"}'
        values: '_x2 1x8'
    alert_rule_test:
      - { eval_time: 8m, alertname: RedlockNoProxy, exp_alerts: [] }

  - name: "RedlockNoProxy: ignores stopped proxies with an unknown label of their own"
    interval: 1m
    input_series:
      - series: 'up{job="redlockd",instance="p1:9464",pod_ip="1"}'
        values: '1x5'
      - series: 'up{job="redlockd",instance="p2:9464",pod_ip="2"}'
        values: '1x2 0x2'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockNoProxy, exp_alerts: [] }

  - name: "RedlockNoProxy: fires after a proxy has moved to another machine"
    interval: 1m
    input_series:
      - series: 'up{job="redlockd",instance="p1:9464",az="a"}'
        values: '1x2 stale'
      - series: 'up{job="redlockd",instance="p1:9464",az="b"}'
        values: '_x3 1x2 0x2'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockNoProxy, exp_alerts: [] }
      - eval_time: 7m
        alertname: RedlockNoProxy
        exp_alerts:
          - exp_labels:
              job: redlockd
              severity: critical
            exp_annotations: *no_proxy

  - name: "RedlockNoProxy: distinguishes installations by a documented label"
    interval: 1m
    input_series:
      - series: 'up{job="redlockd",instance="p1:9464",env="staging"}'
        values: '1x5'
      - series: 'up{job="redlockd",instance="p2:9464"}'
        values: '1x2 0x2'
    alert_rule_test:
      - eval_time: 4m
        alertname: RedlockNoProxy
        exp_alerts:
          - exp_labels:
              job: redlockd
              severity: critical
            exp_annotations: *no_proxy

  - name: "RedlockNoProxy: ignores partial outages, short outages and other jobs"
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

  - name: "RedlockProxyRestarts: fires on the third start"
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
              runbook_url: docs/troubleshooting.md#redlockproxyrestarts
              summary: Proxy p1:9464 is restarting repeatedly
              description: >-
                p1:9464 started 3 times in 15 minutes. Each restart drops its clients' connections
                and queue positions. First step: read the log before each start. The proxy refuses
                to start if locks would be unsafe, and `redlockd check` reports the cause.

  - name: "RedlockProxyRestarts: ignores two starts, a much later third one, and other jobs"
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

  - name: "RedlockCertificateEnds: fires within 14 days of expiry and resolves after a rotation"
    interval: 1m
    input_series:
      - series: 'redlock_tls_certificate_start_seconds{job="redlockd",instance="p1:9464"}'
        values: '-30000000x3'
      - series: 'redlock_tls_certificate_end_seconds{job="redlockd",instance="p1:9464"}'
        values: '1209660x2 9000000'
    alert_rule_test:
      - { eval_time: 1m, alertname: RedlockCertificateEnds, exp_alerts: [] }
      - eval_time: 2m
        alertname: RedlockCertificateEnds
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockcertificateends
              summary: The TLS certificate of proxy p1:9464 expires soon
              description: >-
                A certificate in the chain of p1:9464 expires in 13d 23h 59m 0s. Clients will then
                reject it. First step: replace tls.cert_file and tls.key_file. The proxy reloads
                them without a restart.
      - { eval_time: 3m, alertname: RedlockCertificateEnds, exp_alerts: [] }

  - name: "RedlockCertificateEnds: fires only in the last 4 % of a short lifetime"
    interval: 1m
    input_series:
      - series: 'redlock_tls_certificate_start_seconds{job="redlockd",instance="p1:9464"}'
        values: '0x49'
      - series: 'redlock_tls_certificate_end_seconds{job="redlockd",instance="p1:9464"}'
        values: '3000x49'
    alert_rule_test:
      - { eval_time: 48m, alertname: RedlockCertificateEnds, exp_alerts: [] }
      - eval_time: 49m
        alertname: RedlockCertificateEnds
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockcertificateends
              summary: The TLS certificate of proxy p1:9464 expires soon
              description: >-
                A certificate in the chain of p1:9464 expires in 1m 0s. Clients will then reject it.
                First step: replace tls.cert_file and tls.key_file. The proxy reloads them without a
                restart.

  - name: "RedlockCertificateEnds: ignores a proxy without TLS"
    interval: 1m
    input_series:
      - series: 'redlock_tls_certificate_end_seconds{job="redlockd",instance="p1:9464"}'
        values: '0x24'
    alert_rule_test:
      - { eval_time: 2m, alertname: RedlockCertificateEnds, exp_alerts: [] }

  - name: "RedlockNodeCertificateEnds: fires within 14 days of expiry, and ignores an unused side"
    interval: 1m
    input_series:
      - series: 'redlock_node_certificate_start_seconds{job="redlockd",instance="p1:9464",node="r1:6379",side="server"}'
        values: '-30000000x2'
      - series: 'redlock_node_certificate_end_seconds{job="redlockd",instance="p1:9464",node="r1:6379",side="server"}'
        values: '1209660x2'
      - series: 'redlock_node_certificate_start_seconds{job="redlockd",instance="p1:9464",node="r1:6379",side="client"}'
        values: '0x2'
      - series: 'redlock_node_certificate_end_seconds{job="redlockd",instance="p1:9464",node="r1:6379",side="client"}'
        values: '0x2'
    alert_rule_test:
      - { eval_time: 1m, alertname: RedlockNodeCertificateEnds, exp_alerts: [] }
      - eval_time: 2m
        alertname: RedlockNodeCertificateEnds
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              side: server
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlocknodecertificateends
              summary: The server certificate between p1:9464 and Redis server r1:6379 expires soon
              description: >-
                A certificate in that chain expires in 13d 23h 59m 0s. The next connection to the
                server will then fail. First step: renew a server certificate on the Redis server or
                its Sentinels, and a client certificate in nodes.tls_cert_file and
                nodes.tls_key_file. The proxy reads both again within 5 minutes.

  - name: "RedlockNodeCertificateEnds: fires only in the last 4 % of a short lifetime"
    interval: 1m
    input_series:
      - series: 'redlock_node_certificate_start_seconds{job="redlockd",instance="p1:9464",node="r1:6379",side="client"}'
        values: '0x49'
      - series: 'redlock_node_certificate_end_seconds{job="redlockd",instance="p1:9464",node="r1:6379",side="client"}'
        values: '3000x49'
    alert_rule_test:
      - { eval_time: 48m, alertname: RedlockNodeCertificateEnds, exp_alerts: [] }
      - eval_time: 49m
        alertname: RedlockNodeCertificateEnds
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              side: client
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlocknodecertificateends
              summary: The client certificate between p1:9464 and Redis server r1:6379 expires soon
              description: >-
                A certificate in that chain expires in 1m 0s. The next connection to the
                server will then fail. First step: renew a server certificate on the Redis server or
                its Sentinels, and a client certificate in nodes.tls_cert_file and
                nodes.tls_key_file. The proxy reads both again within 5 minutes.

  - name: "RedlockFileRejected: fires after 5 minutes and resolves when the file is fixed"
    interval: 1m
    input_series:
      - series: 'redlock_file_rejected{job="redlockd",instance="p1:9464",file="access"}'
        values: '1x6 0x3'
    alert_rule_test:
      - { eval_time: 4m, alertname: RedlockFileRejected, exp_alerts: [] }
      - eval_time: 5m
        alertname: RedlockFileRejected
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              file: access
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockfilerejected
              summary: Proxy p1:9464 cannot load its changed access file
              description: >-
                p1:9464 still uses the previous version, and may fail to start with the current
                one. First step: read the error in the proxy's log, and fix the file.
      - { eval_time: 8m, alertname: RedlockFileRejected, exp_alerts: [] }

  - name: "RedlockAuditGap: fires on dropped entries and resolves after 10 minutes"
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
              runbook_url: docs/troubleshooting.md#redlockauditgap
              summary: Proxy p1:9464 dropped audit log entries
              description: >-
                p1:9464 failed to write audit log entries in the last 10 minutes. Lock requests do
                not wait for the audit log, but revocations do. First step: check the free disk
                space, and read the proxy's log for the write error.
      - { eval_time: 30m, alertname: RedlockAuditGap, exp_alerts: [] }

  - name: "RedlockFewFileDescriptors: fires at 850 of 1,000 descriptors"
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
              runbook_url: docs/troubleshooting.md#redlockfewfiledescriptors
              summary: Proxy p1:9464 is running out of file descriptors
              description: >-
                p1:9464 uses 85% of its file descriptor limit. At the limit it accepts no more
                connections. First step: check that each client keeps only one connection, or raise
                the limit (ulimit -n, LimitNOFILE=).

  - name: "RedlockFewFileDescriptors: ignores exactly 80%, a short peak, and an unlimited process"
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

  - name: "RedlockNoQuorum: fires one vote short of a quorum"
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
              runbook_url: docs/troubleshooting.md#redlocknoquorum
              summary: Proxy p1:9464 has no quorum and cannot grant locks
              description: >-
                Too few nodes can vote at p1:9464 (quorum margin -1), so it grants no locks. First
                step: run curl 'http://p1:9464/readyz?verbose' to see why each node cannot vote.
                Start the nodes that are down. A quarantined node rejoins at the time shown there.
                If no time is shown, follow its message.

  - name: "RedlockNoQuorum: ignores a margin of 0 and a loss shorter than a minute"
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

  - name: "RedlockQuorumAtRisk: fires after 2 minutes with a margin of 0"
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
              runbook_url: docs/troubleshooting.md#redlockquorumatrisk
              summary: Proxy p1:9464 will lose its quorum if one more node fails
              description: >-
                Exactly a quorum of nodes can vote at p1:9464. Locks are still granted, but one more
                node failure will stop all grants. First step: do not restart any node. Run curl
                'http://p1:9464/readyz?verbose' to see which nodes cannot vote and why.

  - name: "RedlockQuorumAtRisk: ignores groups that never have a spare node, but not their neighbours"
    interval: 1m
    input_series:
      - series: 'redlock_quorum_margin{job="redlockd",instance="p1:9464"}'
        values: '0x5'
      - series: 'redlock_group_quorum_margin{job="redlockd",instance="p1:9464",group="default"}'
        values: '0x5'
      - series: 'redlock_group_nodes{job="redlockd",instance="p1:9464",group="default"}'
        values: '1x5'
      - series: 'redlock_quorum_margin{job="redlockd",instance="p2:9464"}'
        values: '0x5'
      - series: 'redlock_group_quorum_margin{job="redlockd",instance="p2:9464",group="default"}'
        values: '1x5'
      - series: 'redlock_group_nodes{job="redlockd",instance="p2:9464",group="default"}'
        values: '5x5'
      - series: 'redlock_group_quorum_margin{job="redlockd",instance="p2:9464",group="eu"}'
        values: '0x5'
      - series: 'redlock_group_nodes{job="redlockd",instance="p2:9464",group="eu"}'
        values: '2x5'
      - series: 'redlock_quorum_margin{job="redlockd",instance="p3:9464"}'
        values: '0x5'
      - series: 'redlock_group_quorum_margin{job="redlockd",instance="p3:9464",group="default"}'
        values: '0x5'
      - series: 'redlock_group_nodes{job="redlockd",instance="p3:9464",group="default"}'
        values: '3x5'
      - series: 'redlock_group_quorum_margin{job="redlockd",instance="p3:9464",group="eu"}'
        values: '0x5'
      - series: 'redlock_group_nodes{job="redlockd",instance="p3:9464",group="eu"}'
        values: '1x5'
    alert_rule_test:
      - eval_time: 3m
        alertname: RedlockQuorumAtRisk
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p3:9464
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockquorumatrisk
              summary: Proxy p3:9464 will lose its quorum if one more node fails
              description: >-
                Exactly a quorum of nodes can vote at p3:9464. Locks are still granted, but one more
                node failure will stop all grants. First step: do not restart any node. Run curl
                'http://p3:9464/readyz?verbose' to see which nodes cannot vote and why.

  - name: "RedlockQuorumAtRisk: ignores a positive, briefly zero or negative margin"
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

  - name: "RedlockReplicaLost: fires when a replica is gone for a minute"
    interval: 1m
    input_series:
      - series: 'redlock_node_replica_lost{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '0 1 1 1'
      - series: 'redlock_node_replica_lost{job="redlockd",instance="p1:9464",node="r2:6379"}'
        values: '0x3'
    alert_rule_test:
      - eval_time: 2m
        alertname: RedlockReplicaLost
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockreplicalost
              summary: Node r1:6379 has lost its replica
              description: >-
                As seen from p1:9464, no replica has followed r1:6379 for a minute. Locking stops if
                that is true of every reachable node. First step: find out whether the replica was
                promoted. If so, stop or demote this server. Otherwise start a replica, or run
                redlockd nodes confirm-stopped if none will return.

  - name: "RedlockReplicaLost: ignores a replica that restarts"
    interval: 1m
    input_series:
      - series: 'redlock_node_replica_lost{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '0 1 0 1 0'
    alert_rule_test:
      - { eval_time: 1m, alertname: RedlockReplicaLost, exp_alerts: [] }
      - { eval_time: 2m, alertname: RedlockReplicaLost, exp_alerts: [] }
      - { eval_time: 3m, alertname: RedlockReplicaLost, exp_alerts: [] }

  - name: "RedlockNodeDown: fires when one of two nodes is down for 2 minutes"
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
              runbook_url: docs/troubleshooting.md#redlocknodedown
              summary: Proxy p1:9464 cannot use Redis server r1:6379
              description: >-
                As seen from p1:9464, r1:6379 (a lock node or the counter server) is
                down, is unresponsive, rejects writes or cannot vote. First step: run curl
                'http://p1:9464/readyz?verbose' for the reason. If other proxies reach the server,
                check this proxy's network. Otherwise start or replace the server.

  - name: "RedlockNodeDown: ignores outages shorter than 2 minutes"
    interval: 1m
    input_series:
      - series: 'redlock_node_up{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '1 0 0 1 0 0 1 1'
    alert_rule_test:
      - { eval_time: 2m, alertname: RedlockNodeDown, exp_alerts: [] }
      - { eval_time: 3m, alertname: RedlockNodeDown, exp_alerts: [] }
      - { eval_time: 5m, alertname: RedlockNodeDown, exp_alerts: [] }
      - { eval_time: 6m, alertname: RedlockNodeDown, exp_alerts: [] }

  - name: "Adding a third node makes no alert pending, on standby or during its resync"
    interval: 15s
    input_series:
      - series: 'redlock_node_up{job="redlockd",instance="p1:9464",node="r3:6379"}'
        values: '0x61 1x5'
      - series: 'redlock_node_standby{job="redlockd",instance="p1:9464",node="r3:6379"}'
        values: '1x60 0x6'
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r3:6379",reason="foreign"}'
        values: '1x60 0x6'
      - series: 'redlock_node_quarantined{job="redlockd",instance="p1:9464",node="r3:6379",reason="missing"}'
        values: '0x60 1 0x5'
      - series: 'redlock_quorum_margin{job="redlockd",instance="p1:9464"}'
        values: '0x61 1x5'
      - series: 'redlock_group_quorum_margin{job="redlockd",instance="p1:9464",group="default"}'
        values: '0x61 1x5'
      - series: 'redlock_group_nodes{job="redlockd",instance="p1:9464",group="default"}'
        values: '2x60 3x6'
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname=~"RedlockNode.*|RedlockQuorumAtRisk"}[17m])
        eval_time: 16m30s
        exp_samples: []

  - name: "RedlockNodeQuarantined: fires after 10 minutes although the reason changes"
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
              runbook_url: docs/troubleshooting.md#redlocknodequarantined
              summary: Node r1:6379 has been unable to vote at p1:9464 for 10 minutes
              description: >-
                p1:9464 has not counted the votes of r1:6379 for longer than a default quarantine.
                First step: run curl 'http://p1:9464/readyz?verbose' for the reason and the
                remaining time. If that time does not decrease, the node keeps restarting, evicting
                keys or stepping its clock. Check its log, memory and time synchronization.

  - name: "RedlockNodeQuarantined: ignores 9 minutes and the reason foreign"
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

  - name: "RedlockNodeForeign: fires after 10 minutes"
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
              runbook_url: docs/troubleshooting.md#redlocknodeforeign
              summary: Node r1:6379 does not match the configuration of proxy p1:9464
              description: >-
                The membership record on r1:6379 does not match the configuration of p1:9464, so the
                node's votes do not count. This rarely resolves itself. First step: run curl
                'http://p1:9464/readyz?verbose' to see the difference. Compare nodes.urls,
                nodes.names, fencing.counter and the version with those of the other proxies.

  - name: "RedlockNodeForeign: ignores 9 minutes and other reasons"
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

  - name: "RedlockNodeRestarted: fires once for a restart that two proxies report"
    interval: 1m
    input_series:
      - series: 'redlock_node_restarts_total{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '0x5 1x15'
      - series: 'redlock_node_restarts_total{job="redlockd",instance="p2:9464",node="r1:6379"}'
        values: '2x5 3x15'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockNodeRestarted, exp_alerts: [] }
      - eval_time: 7m
        alertname: RedlockNodeRestarted
        exp_alerts:
          - exp_labels:
              job: redlockd
              node: r1:6379
              severity: info
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlocknoderestarted
              summary: Node r1:6379 has a new Redis process
              description: >-
                r1:6379 restarted, failed over or moved in the last 10 minutes, and had to recover.
                First step: do not restart another node until `redlockd nodes` shows this one as up.
                If the event was unplanned, read the logs of the server and its host.
      - { eval_time: 16m, alertname: RedlockNodeRestarted, exp_alerts: [] }

  - name: "RedlockNodeRestarted: ignores a lossless failover, but not a restart after it"
    interval: 1m
    input_series:
      - series: 'redlock_node_restarts_total{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '0x10 1x4 2x5'
      - series: 'redlock_node_lossless_failovers_total{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '0x21'
      - series: 'redlock_node_lossless_failovers_total{job="redlockd",instance="p2:9464",node="r1:6379"}'
        values: '0x11 1x9'
    alert_rule_test:
      - { eval_time: 11m, alertname: RedlockNodeRestarted, exp_alerts: [] }
      - { eval_time: 12m, alertname: RedlockNodeRestarted, exp_alerts: [] }
      - { eval_time: 15m, alertname: RedlockNodeRestarted, exp_alerts: [] }
      - eval_time: 17m
        alertname: RedlockNodeRestarted
        exp_alerts:
          - exp_labels:
              job: redlockd
              node: r1:6379
              severity: info
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlocknoderestarted
              summary: Node r1:6379 has a new Redis process
              description: >-
                r1:6379 restarted, failed over or moved in the last 10 minutes, and had to recover.
                First step: do not restart another node until `redlockd nodes` shows this one as up.
                If the event was unplanned, read the logs of the server and its host.

  - name: "RedlockNodeRestarted: ignores old restarts and counter resets"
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

  - name: "RedlockNodeResumed: fires once for 10 minutes"
    interval: 1m
    input_series:
      - series: 'redlock_node_resumptions_after_use_total{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '0x5 1x15'
      - series: 'redlock_node_resumptions_after_use_total{job="redlockd",instance="p2:9464",node="r1:6379"}'
        values: '2x5 3x15'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockNodeResumed, exp_alerts: [] }
      - eval_time: 6m
        alertname: RedlockNodeResumed
        exp_alerts:
          - exp_labels:
              job: redlockd
              node: r1:6379
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlocknoderesumed
              summary: Node r1:6379 may have lost locks
              description: >-
                r1:6379 restarted, failed over, was emptied or had a clock step in the last 10
                minutes. Locking resumed without a quarantine, so a held lock may have been
                granted again. First step: check whether a job ran twice, and read the proxy's log
                for the cause.
      - { eval_time: 16m, alertname: RedlockNodeResumed, exp_alerts: [] }

  - name: "RedlockNodeResumed: fires for a resumption before the first scrape"
    interval: 1m
    input_series:
      - series: 'redlock_node_resumptions_after_use_total{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '1x15'
      - series: 'process_start_time_seconds{job="redlockd",instance="p1:9464"}'
        values: '0x15'
    alert_rule_test:
      - eval_time: 1m
        alertname: RedlockNodeResumed
        exp_alerts:
          - exp_labels:
              job: redlockd
              node: r1:6379
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlocknoderesumed
              summary: Node r1:6379 may have lost locks
              description: >-
                r1:6379 restarted, failed over, was emptied or had a clock step in the last 10
                minutes. Locking resumed without a quarantine, so a held lock may have been
                granted again. First step: check whether a job ran twice, and read the proxy's log
                for the cause.
      - { eval_time: 11m, alertname: RedlockNodeResumed, exp_alerts: [] }

  - name: "RedlockManyLongHolds: fires once per group above three quarters of the limit"
    interval: 1m
    input_series:
      - series: 'redlock_group_hold_index_entries{job="redlockd",instance="p1:9464",group="default"}'
        values: '75000x4 80000x3 50000'
      - series: 'redlock_group_hold_index_entries{job="redlockd",instance="p2:9464",group="default"}'
        values: '75000x4 79000x3 50000'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockManyLongHolds, exp_alerts: [] }
      - eval_time: 6m
        alertname: RedlockManyLongHolds
        exp_alerts:
          - exp_labels:
              job: redlockd
              group: default
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockmanylongholds
              summary: Node group default is approaching its limit of long holds
              description: >-
                A node lists 80000 long holds, and refuses new ones at 100000. They include drop-in
                locks with a timeout above limits.max_ttl. First step: find them with `redlockd
                list`. Release them, shorten their timeouts, raise limits.max_ttl, or spread their
                names over node groups.
      - { eval_time: 9m, alertname: RedlockManyLongHolds, exp_alerts: [] }

  - name: "RedlockNodeEvicting: fires for 10 minutes after a new eviction"
    interval: 1m
    input_series:
      - series: 'redlock_node_evicted_keys_total{job="redlockd",instance="p1:9464",node="r1:6379"}'
        values: '7x5 8x15'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockNodeEvicting, exp_alerts: [] }
      - eval_time: 6m
        alertname: RedlockNodeEvicting
        exp_alerts:
          - exp_labels:
              job: redlockd
              node: r1:6379
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlocknodeevicting
              summary: Node r1:6379 is evicting keys, which can include locks
              description: >-
                r1:6379 evicted keys in the last 10 minutes. Under the resume policy, an evicted
                lock can be granted again. Under wait, the node loses its vote. First step: give
                Redis more memory, or move the locks to a server with maxmemory-policy noeviction.
      - { eval_time: 16m, alertname: RedlockNodeEvicting, exp_alerts: [] }

  - name: "RedlockNodeSlow: fires when 4 of 60 calls take longer than 500 ms"
    interval: 1m
    input_series:
      - series: 'redlock_node_request_duration_seconds_bucket{job="redlockd",instance="p1:9464",node="r1:6379",op="batch",le="0.5"}'
        values: '0+56x15'
      - series: 'redlock_node_request_duration_seconds_bucket{job="redlockd",instance="p1:9464",node="r1:6379",op="batch",le="1"}'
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
              runbook_url: docs/troubleshooting.md#redlocknodeslow
              summary: Redis server r1:6379 responds slowly to p1:9464
              description: >-
                6.667% of the calls from p1:9464 to r1:6379 took longer than 500 ms, the default
                nodes.timeout. A slow minority of nodes has no effect, but a slow majority affects
                every grant. First step: compare the round-trip times in `redlockd nodes`. If one
                server is slow, check its SLOWLOG, disk and CPU. If all are slow, check the proxy's
                host.

  - name: "RedlockNodeSlow: ignores 2 of 60 slow calls, a short spike, and slow connects"
    interval: 1m
    input_series:
      - series: 'redlock_node_request_duration_seconds_bucket{job="redlockd",instance="p1:9464",node="r1:6379",op="batch",le="0.5"}'
        values: '0+58x15'
      - series: 'redlock_node_request_duration_seconds_count{job="redlockd",instance="p1:9464",node="r1:6379",op="batch"}'
        values: '0+60x15'
      - series: 'redlock_node_request_duration_seconds_bucket{job="redlockd",instance="p1:9464",node="r2:6379",op="batch",le="0.5"}'
        values: '0x3 60+60x11'
      - series: 'redlock_node_request_duration_seconds_count{job="redlockd",instance="p1:9464",node="r2:6379",op="batch"}'
        values: '0+60x15'
      - series: 'redlock_node_request_duration_seconds_bucket{job="redlockd",instance="p1:9464",node="r1:6379",op="connect",le="0.5"}'
        values: '0x15'
      - series: 'redlock_node_request_duration_seconds_count{job="redlockd",instance="p1:9464",node="r1:6379",op="connect"}'
        values: '0+5x15'
    alert_rule_test:
      - { eval_time: 10m, alertname: RedlockNodeSlow, exp_alerts: [] }
      - { eval_time: 11m, alertname: RedlockNodeSlow, exp_alerts: [] }
      - { eval_time: 15m, alertname: RedlockNodeSlow, exp_alerts: [] }

  - name: "RedlockNodeErrors: fires for both error kinds"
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
              runbook_url: docs/troubleshooting.md#redlocknodeerrors
              summary: Operations on r1:6379 are failing (server_error)
              description: >-
                Operations from p1:9464 on r1:6379 are failing at 0.1 per second, although the
                server may be reported as up. First step: for server_error, run `redlockd check` to
                find missing permissions, and INFO memory to see whether the server is full. For
                mailbox_full, the server cannot keep up with the load (see RedlockNodeSlow).
          - exp_labels:
              job: redlockd
              instance: p1:9464
              node: r1:6379
              kind: mailbox_full
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlocknodeerrors
              summary: Operations on r1:6379 are failing (mailbox_full)
              description: >-
                Operations from p1:9464 on r1:6379 are failing at 0.2 per second, although the
                server may be reported as up. First step: for server_error, run `redlockd check` to
                find missing permissions, and INFO memory to see whether the server is full. For
                mailbox_full, the server cannot keep up with the load (see RedlockNodeSlow).

  - name: "RedlockNodeErrors: ignores occasional errors and kinds that other alerts cover"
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

  - name: "RedlockNodeErrors: is not pending after the few errors of a node list change"
    interval: 1m
    input_series:
      - series: 'redlock_node_errors_total{job="redlockd",instance="p1:9464",node="r1:6379",kind="server_error"}'
        values: '0x1 2x1 4x14'
      - series: 'redlock_node_errors_total{job="redlockd",instance="p1:9464",node="r2:6379",kind="server_error"}'
        values: '0x1 2x6 4x9'
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="RedlockNodeErrors"}[18m])
        eval_time: 18m
        exp_samples: []

  - name: "RedlockClockOffset: fires when a node is 1.5 s behind"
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
              runbook_url: docs/troubleshooting.md#redlockclockoffset
              summary: The clocks of r1:6379 and p1:9464 differ
              description: >-
                The wall clock of r1:6379 differs from that of p1:9464 by 1.5s. An offset alone is
                safe, but correcting it with a forward step stops the node from voting for up to
                limits.max_ttl. First step: find the host with the wrong time (the proxy's, if all
                nodes differ), and slew its clock instead of stepping it.

  - name: "RedlockClockOffset: ignores exactly 1 s and a brief larger offset"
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

  - name: "RedlockClockDrift: fires when a node loses 1.5 ms per second"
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
              runbook_url: docs/troubleshooting.md#redlockclockdrift
              summary: The clocks of r1:6379 and p1:9464 are drifting apart
              description: >-
                The clock rates of r1:6379 and p1:9464 differ by 0.15%. Above nodes.drift_factor
                (0.2% by default), the node can lose its vote. First step: check the node's time
                synchronization. If all nodes drift equally from this proxy, check the proxy's host
                instead.

  - name: "RedlockClockDrift: ignores exactly 1 ms per second and a brief larger drift"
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

  - name: "RedlockTokensUnavailable: fires on sustained failures"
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
              runbook_url: docs/troubleshooting.md#redlocktokensunavailable
              summary: Proxy p1:9464 cannot get fencing tokens
              description: >-
                p1:9464 keeps failing to get fencing tokens for locks that have a quorum. Requests
                that require a token fail with UNAVAILABLE, and others are granted without one.
                First step: run curl 'http://p1:9464/readyz?verbose' and read the line that starts
                with fence. If that server is down, start it. Tokens keep rising even if it has lost
                its data. Without such a line, the quorum counter is in use, so check the nodes that
                are not up.

  - name: "RedlockTokensUnavailable: ignores a burst shorter than 3 minutes"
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

  - name: "RedlockUnavailable: fires when 6 of 100 Acquire requests fail"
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
              runbook_url: docs/troubleshooting.md#redlockunavailable
              summary: Proxy p1:9464 is failing Acquire requests with UNAVAILABLE
              description: >-
                6% of the Acquire requests at p1:9464 fail with UNAVAILABLE. The cause is a missing
                quorum, a missing fencing token, an attempt that outlasts the TTL, or a shutdown.
                First step: run curl 'http://p1:9464/readyz?verbose'. If the proxy is ready, run
                `redlockd acquire` through it. The error lists the reply of each node.

  - name: "RedlockUnavailable: ignores 4 of 100 failures and other outcomes"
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

  - name: "RedlockUnavailable: ignores a one-minute outage"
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

  - name: "RedlockAttemptsAbandoned: fires for 6 of 100 attempts, and for waiters that finish none"
    interval: 1m
    input_series:
      - series: 'redlock_attempts_total{job="redlockd",instance="p1:9464",outcome="abandoned"}'
        values: '0+6x10'
      - series: 'redlock_attempts_total{job="redlockd",instance="p1:9464",outcome="granted"}'
        values: '0+94x10'
      - series: 'redlock_waits_given_up_total{job="redlockd",instance="p1:9464"}'
        values: '0x10'
      - series: 'redlock_attempts_total{job="redlockd",instance="p2:9464",outcome="abandoned"}'
        values: '0+50x10'
      - series: 'redlock_waits_given_up_total{job="redlockd",instance="p2:9464"}'
        values: '0+50x10'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockAttemptsAbandoned, exp_alerts: [] }
      - eval_time: 6m
        alertname: RedlockAttemptsAbandoned
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              severity: critical
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockattemptsabandoned
              summary: Acquire requests at p1:9464 time out before Redis responds
              description: >-
                6% of the attempts at p1:9464 are abandoned, because the caller's deadline passes or
                it cancels. These callers get no lock. First step: compare the round-trip times in
                `redlockd nodes` with the callers' deadlines. Fix the slow servers, or raise the
                deadlines.
          - exp_labels:
              job: redlockd
              instance: p2:9464
              severity: critical
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockattemptsabandoned
              summary: Acquire requests at p2:9464 time out before Redis responds
              description: >-
                100% of the attempts at p2:9464 are abandoned, because the caller's deadline passes or
                it cancels. These callers get no lock. First step: compare the round-trip times in
                `redlockd nodes` with the callers' deadlines. Fix the slow servers, or raise the
                deadlines.

  - name: "RedlockAttemptsAbandoned: ignores 4 of 100 attempts, waiters that cancel, and one burst"
    interval: 1m
    input_series:
      - series: 'redlock_attempts_total{job="redlockd",instance="p1:9464",outcome="abandoned"}'
        values: '0+4x10'
      - series: 'redlock_attempts_total{job="redlockd",instance="p1:9464",outcome="granted"}'
        values: '0+96x10'
      - series: 'redlock_attempts_total{job="redlockd",instance="p2:9464",outcome="abandoned"}'
        values: '0+70x10'
      - series: 'redlock_attempts_total{job="redlockd",instance="p2:9464",outcome="contended"}'
        values: '0+30x10'
      - series: 'redlock_waits_given_up_total{job="redlockd",instance="p2:9464"}'
        values: '0+70x10'
      - series: 'redlock_attempts_total{job="redlockd",instance="p3:9464",outcome="abandoned"}'
        values: '0 500x9'
      - series: 'redlock_attempts_total{job="redlockd",instance="p4:9464",outcome="abandoned"}'
        values: '0+8x10'
      - series: 'redlock_waits_given_up_total{job="redlockd",instance="p4:9464"}'
        values: '0+120x10'
    alert_rule_test:
      - { eval_time: 6m, alertname: RedlockAttemptsAbandoned, exp_alerts: [] }
      - { eval_time: 10m, alertname: RedlockAttemptsAbandoned, exp_alerts: [] }

  - name: "RedlockOverloaded: fires at 6 rejections per minute"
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
              runbook_url: docs/troubleshooting.md#redlockoverloaded
              summary: Proxy p1:9464 is rejecting Acquire requests
              description: >-
                p1:9464 has reached a limit and rejects 0.1 Acquire requests per second with
                RESOURCE_EXHAUSTED. First step: run `redlockd top --server` with this proxy's API
                address. Its CALLER table shows who sends the requests and who is rejected. A rejected
                caller's error names the limit. Slow down that caller, raise the limit, or add proxies.

  - name: "RedlockOverloaded: ignores occasional rejections"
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

  - name: "RedlockWaitsInVain: fires when 11 of 100 waits fail"
    interval: 1m
    input_series:
      - series: 'redlock_waits_given_up_total{job="redlockd",instance="p1:9464"}'
        values: '0+11x20'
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
              runbook_url: docs/troubleshooting.md#redlockwaitsinvain
              summary: Many waiters at p1:9464 give up without the lock
              description: >-
                11% of the clients that waited for a lock at p1:9464 gave up,
                because their wait or deadline expired or they cancelled. First step: compare
                redlock_hold_duration_seconds with the clients' wait timeouts. `redlockd get NAME`
                shows a lock's holder and number of waiters.

  - name: "RedlockWaitsInVain: ignores 9 of 100 waits"
    interval: 1m
    input_series:
      - series: 'redlock_waits_given_up_total{job="redlockd",instance="p1:9464"}'
        values: '0+9x20'
      - series: 'redlock_wait_duration_seconds_count{job="redlockd",instance="p1:9464"}'
        values: '0+100x20'
    alert_rule_test:
      - { eval_time: 16m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - { eval_time: 20m, alertname: RedlockWaitsInVain, exp_alerts: [] }

  - name: "RedlockWaitsInVain: ignores a single failed wait"
    interval: 1m
    input_series:
      - series: 'redlock_waits_given_up_total{job="redlockd",instance="p1:9464"}'
        values: '0x2 1x22'
      - series: 'redlock_wait_duration_seconds_count{job="redlockd",instance="p1:9464"}'
        values: '0x2 1x22'
    alert_rule_test:
      - { eval_time: 10m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - { eval_time: 12m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - { eval_time: 16m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - { eval_time: 18m, alertname: RedlockWaitsInVain, exp_alerts: [] }
      - { eval_time: 25m, alertname: RedlockWaitsInVain, exp_alerts: [] }

  - name: "RedlockRenewalsFailing: fires when 6 of 100 renewals fail"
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
              runbook_url: docs/troubleshooting.md#redlockrenewalsfailing
              summary: Lease renewals at p1:9464 are failing
              description: >-
                6% of the renewals at p1:9464 fail, so holders lose their locks while they work.
                First step: check the outcome label of redlock_requests_total. For unavailable,
                check the nodes. For lost, either holders renew too late (renew every third of the
                TTL) or nodes have lost their keys. Other outcomes mean that the proxy is slow or
                overloaded.

  - name: "RedlockRenewalsFailing: ignores 4 of 100 failures, invalid requests and other RPCs"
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

  - name: "RedlockRenewalsFailing: ignores 6 of 100 failures for one minute"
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

  - name: "RedlockDeadlock: fires for a lasting cycle but not for a resolved one"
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
              runbook_url: docs/troubleshooting.md#redlockdeadlock
              summary: Clients at p1:9464 are deadlocked
              description: >-
                p1:9464 has detected 1 deadlock cycle(s), in which clients wait for each other's
                locks. First step: run `redlockd waits` to identify them, and `redlockd revoke` on
                one of the locks. To prevent deadlocks, acquire several locks in one request, or
                always in the same order.
      - { eval_time: 4m, alertname: RedlockDeadlock, exp_alerts: [] }

  - name: "RedlockRenewalsWithoutQuorum: fires for an outage between two scrapes"
    interval: 1m
    input_series:
      - series: 'redlock_renewals_total{job="redlockd",instance="p1:9464",outcome="no_quorum"}'
        values: '0x5 1x15'
      - series: 'redlock_renewals_total{job="redlockd",instance="p1:9464",outcome="renewed"}'
        values: '0+20x20'
    alert_rule_test:
      - { eval_time: 5m, alertname: RedlockRenewalsWithoutQuorum, exp_alerts: [] }
      - eval_time: 6m
        alertname: RedlockRenewalsWithoutQuorum
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              outcome: no_quorum
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockrenewalswithoutquorum
              summary: Renewals at p1:9464 found no quorum, so jobs may have ended
              description: >-
                About 1 renewal(s) got no quorum in time in the last 10 minutes. Unless a retry
                succeeded, the holder has lost its lease. First step: check for failed jobs, and
                find the outage in the proxy's log. A longer TTL outlasts a longer outage.
      - { eval_time: 17m, alertname: RedlockRenewalsWithoutQuorum, exp_alerts: [] }

  - name: "RedlockRenewalsFailing: ignores renewals that a release has overtaken"
    interval: 1m
    input_series:
      - series: 'redlock_requests_total{job="redlockd",instance="p1:9464",rpc="Renew",outcome="released"}'
        values: '0+6x10'
    alert_rule_test:
      - { eval_time: 10m, alertname: RedlockRenewalsFailing, exp_alerts: [] }

  - name: "RedlockLeasesLost: fires for 10 minutes after one lost lease"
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
              runbook_url: docs/troubleshooting.md#redlockleaseslost
              summary: Leases were lost at p1:9464 (not_held_by_quorum)
              description: >-
                About 1 lease(s) were lost at p1:9464 in the last 10 minutes (not_held_by_quorum).
                Another client may have held the lock while the holder was still working. First
                step: for not_held_by_quorum, check for renewals after the TTL, node restarts and
                deleted keys. For no_quorum, check the nodes. For too_late, see RedlockNodeSlow or
                raise the TTL.
      - eval_time: 14m
        alertname: RedlockLeasesLost
        exp_alerts:
          - exp_labels:
              job: redlockd
              instance: p1:9464
              reason: not_held_by_quorum
              severity: warning
            exp_annotations:
              runbook_url: docs/troubleshooting.md#redlockleaseslost
              summary: Leases were lost at p1:9464 (not_held_by_quorum)
              description: >-
                About 1 lease(s) were lost at p1:9464 in the last 10 minutes (not_held_by_quorum).
                Another client may have held the lock while the holder was still working. First
                step: for not_held_by_quorum, check for renewals after the TTL, node restarts and
                deleted keys. For no_quorum, check the nodes. For too_late, see RedlockNodeSlow or
                raise the TTL.
      - { eval_time: 16m, alertname: RedlockLeasesLost, exp_alerts: [] }

  - name: "RedlockLeasesLost: ignores old losses and counter resets"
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

  - name: "RedlockReleasedTooLate: fires when 6 of 100 releases are late"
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
              runbook_url: docs/troubleshooting.md#redlockreleasedtoolate
              summary: Clients at p1:9464 are releasing expired leases
              description: >-
                6% of the releases at p1:9464 return NOT_HELD, because the lease had expired or was
                released twice. Another client may have held the lock while the holder was still
                working. First step: compare redlock_hold_duration_seconds with the requested TTLs.
                Use a longer TTL or renew the lease, and check the fencing token at the resource.

  - name: "RedlockReleasedTooLate: ignores 4 of 100 late releases and other RPCs"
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

  - name: "RedlockReleasedTooLate: ignores a single late release at a low rate"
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
