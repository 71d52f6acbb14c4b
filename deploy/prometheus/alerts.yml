# Prometheus alerting rules for redlockd. The rules expect the scrape job to be named redlockd, as
# in prometheus.yml. alerts_test.yml has a firing and a non-firing case for each.
#
# Each runbook_url is a path in the repository. To get links, replace docs/troubleshooting.md with
# the address of your copy of that page ("Links to the runbook" in docs/metrics.md).
#
# Some thresholds assume default proxy settings. If you change a setting, adjust its rules:
#   nodes.timeout = 500ms       RedlockNodeSlow (le must be a bucket boundary; match a whole
#                               number as le=~'1(.0)?', because Prometheus 3 stores 1.0)
#   nodes.drift_factor = 0.002  RedlockClockDrift (half the factor)
#   limits.max_ttl = 5m         RedlockNodeQuarantined, RedlockNodeForeign (twice the TTL)
#
# Several installations may share the job. Rules therefore aggregate `without` the usual labels of a
# proxy, and keep all other target labels. With another label that differs between the proxies of one
# installation, such a rule fires once per proxy, and RedlockNodeRestarted also for a lossless failover.
# To avoid that, add the label to each list that starts with `instance, pod`.
#
# If a target label has the name of a metric's label, such as `node`, Prometheus renames the latter
# to `exported_node`. Rules accept both names.
#
# The node rules compare with `offset 30s`, so that the resync of a newly added node does not make
# them pending.
#
# A rate stays high for its whole window after a problem has ended, while `for` keeps counting. Rates
# therefore cover only 2 minutes, which needs a scrape interval of at most 1 minute. Critical rules
# also end as soon as the last minute shows a recovery.
#
# Severities: critical means that locks are being refused or lost now, warning needs attention
# today, and info needs no action.

groups:
  - name: redlockd-proxies
    rules:
      - alert: RedlockProxyDown
        expr: up{job="redlockd"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockproxydown
          summary: Proxy {{ $labels.instance }} is down
          description: >-
            Prometheus cannot scrape {{ $labels.instance }}. Clients can use any other proxy, and
            the leases that this one granted stay valid. First step: check that the process is
            running and read the end of its log. If it is running, try curl
            http://{{ $labels.instance }}/livez from the Prometheus host (metrics_listen binds to
            loopback by default).

      # Four labels identify an installation. The rule looks back an hour, because service discovery
      # removes targets, so silence it for an hour when you change one of them.
      - alert: RedlockNoProxy
        expr: >-
          group without (instance, pod, pod_template_hash, host, hostname, zone, version, node,
          kubernetes_pod_name, controller_revision_hash, replica, rack, az)
          (max_over_time(up{job="redlockd"}[1h]))
          unless on (cluster, namespace, env, app_kubernetes_io_instance) up{job="redlockd"} == 1
          or on (job) absent(up{job="redlockd"})
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknoproxy
          summary: All proxies of an installation in job {{ $labels.job }} are down
          description: >-
            Prometheus cannot scrape any proxy with the labels of this alert, or has no such target.
            Clients may be unable to acquire or renew locks. First step: start a proxy if none is
            running, since any proxy serves every lock. If proxies are running, check the Prometheus
            targets page.

      # The threshold allows for planned restarts, which count as one change each.
      - alert: RedlockProxyRestarts
        expr: changes(process_start_time_seconds{job="redlockd"}[15m]) > 2
        for: 0m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockproxyrestarts
          summary: Proxy {{ $labels.instance }} is restarting repeatedly
          description: >-
            {{ $labels.instance }} started {{ $value }} times in 15 minutes. Each restart drops its
            clients' connections and queue positions. First step: read the log before each start.
            The proxy refuses to start if locks would be unsafe, and `redlockd check` reports the
            cause.

      # Vault Agent renews after about 90 % of the lifetime. A certificate is overdue in the last
      # 4 %, but for at most 14 days. The end is 0 without TLS.
      - alert: RedlockCertificateEnds
        expr: >-
          (redlock_tls_certificate_end_seconds > 0) - time()
          < clamp_max((redlock_tls_certificate_end_seconds - redlock_tls_certificate_start_seconds) / 25,
          14 * 86400)
        for: 0m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockcertificateends
          summary: The TLS certificate of proxy {{ $labels.instance }} expires soon
          description: >-
            A certificate in the chain of {{ $labels.instance }} expires in
            {{ $value | humanizeDuration }}. Clients will then reject it. First step: replace
            tls.cert_file and tls.key_file. The proxy reloads them without a restart.

      # The threshold matches that of RedlockCertificateEnds.
      - alert: RedlockNodeCertificateEnds
        expr: >-
          (redlock_node_certificate_end_seconds > 0) - time()
          < clamp_max((redlock_node_certificate_end_seconds - redlock_node_certificate_start_seconds) / 25,
          14 * 86400)
        for: 0m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknodecertificateends
          summary: >-
            The {{ or $labels.exported_side $labels.side }} certificate between
            {{ $labels.instance }} and Redis server {{ or $labels.exported_node $labels.node }}
            expires soon
          description: >-
            A certificate in that chain expires in {{ $value | humanizeDuration }}. The next
            connection to the server will then fail. First step: renew a server certificate on the
            Redis server or its Sentinels, and a client certificate in nodes.tls_cert_file and
            nodes.tls_key_file. The proxy reads both again within 5 minutes.

      - alert: RedlockFileRejected
        expr: redlock_file_rejected == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockfilerejected
          summary: >-
            Proxy {{ $labels.instance }} cannot load its changed
            {{ or $labels.exported_file $labels.file }} file
          description: >-
            {{ $labels.instance }} still uses the previous version, and may fail to start with the
            current one. First step: read the error in the proxy's log, and fix the file.

      - alert: RedlockAuditGap
        expr: increase(redlock_audit_dropped_total[10m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockauditgap
          summary: Proxy {{ $labels.instance }} dropped audit log entries
          description: >-
            {{ $labels.instance }} failed to write audit log entries in the last 10 minutes. Lock
            requests do not wait for the audit log, but revocations do. First step: check the free
            disk space, and read the proxy's log for the write error.

      # A limit of 0 means unlimited.
      - alert: RedlockFewFileDescriptors
        expr: process_open_fds{job="redlockd"} / (process_max_fds{job="redlockd"} > 0) > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockfewfiledescriptors
          summary: Proxy {{ $labels.instance }} is running out of file descriptors
          description: >-
            {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptor
            limit. At the limit it accepts no more connections. First step: check that each client
            keeps only one connection, or raise the limit (ulimit -n, LimitNOFILE=).

  - name: redlockd-nodes
    rules:
      # A new cluster is in this state for limits.max_ttl, or until `redlockd bootstrap` runs.
      - alert: RedlockNoQuorum
        expr: redlock_quorum_margin < 0
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknoquorum
          summary: Proxy {{ $labels.instance }} has no quorum and cannot grant locks
          description: >-
            Too few nodes can vote at {{ $labels.instance }} (quorum margin {{ $value }}), so it
            grants no locks. First step: run curl 'http://{{ $labels.instance }}/readyz?verbose' to
            see why each node cannot vote. Start the nodes that are down. A quarantined node
            rejoins at the time shown there. If no time is shown, follow its message.

      # A group of one or two nodes has a margin of 0 even when it is healthy. The alert is
      # suppressed if only such groups have that margin.
      - alert: RedlockQuorumAtRisk
        expr: >-
          redlock_quorum_margin == 0 and redlock_quorum_margin offset 30s <= 0
          unless ignoring (group) count without (group, exported_group) (redlock_group_quorum_margin == 0)
          == count without (group, exported_group) (redlock_group_quorum_margin == 0
          and (redlock_group_nodes < 3 or redlock_group_nodes offset 30s < 3))
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockquorumatrisk
          summary: Proxy {{ $labels.instance }} will lose its quorum if one more node fails
          description: >-
            Exactly a quorum of nodes can vote at {{ $labels.instance }}. Locks are still granted,
            but one more node failure will stop all grants. First step: do not restart any node. Run
            curl 'http://{{ $labels.instance }}/readyz?verbose' to see which nodes cannot vote and
            why.

      - alert: RedlockNodeDown
        expr: >-
          redlock_node_up == 0 and redlock_node_up offset 30s == 0
          unless (redlock_node_standby == 1 or redlock_node_standby offset 30s == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknodedown
          summary: >-
            Proxy {{ $labels.instance }} cannot use Redis server
            {{ or $labels.exported_node $labels.node }}
          description: >-
            As seen from {{ $labels.instance }}, {{ or $labels.exported_node $labels.node }} (a lock
            node or the counter server) is down, is unresponsive, rejects writes or
            cannot vote. First step: run curl 'http://{{ $labels.instance }}/readyz?verbose' for the
            reason. If other proxies reach the server, check this proxy's network. Otherwise start
            or replace the server.

      - alert: RedlockReplicaLost
        expr: redlock_node_replica_lost == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockreplicalost
          summary: Node {{ or $labels.exported_node $labels.node }} has lost its replica
          description: >-
            As seen from {{ $labels.instance }}, no replica has followed
            {{ or $labels.exported_node $labels.node }} for a minute. Locking stops if that is true
            of every reachable node. First step: find out whether the replica was promoted. If so,
            stop or demote this server. Otherwise start a replica, or run redlockd nodes
            confirm-stopped if none will return.

      # Drop the reason label, so that a change of reason does not restart the timer.
      - alert: RedlockNodeQuarantined
        expr: >-
          max without (reason, exported_reason)
          (redlock_node_quarantined{reason!="foreign",exported_reason!="foreign"}) == 1
          and max without (reason, exported_reason)
          (redlock_node_quarantined{reason!="foreign",exported_reason!="foreign"} offset 30s) == 1
        for: 9m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknodequarantined
          summary: >-
            Node {{ or $labels.exported_node $labels.node }} has been unable to vote at
            {{ $labels.instance }} for 10 minutes
          description: >-
            {{ $labels.instance }} has not counted the votes of
            {{ or $labels.exported_node $labels.node }} for longer than a default quarantine. First
            step: run curl 'http://{{ $labels.instance }}/readyz?verbose' for the reason and the
            remaining time. If that time does not decrease, the node keeps restarting, evicting keys
            or stepping its clock. Check its log, memory and time synchronization.

      # The label value `foreign` belongs to the state that the commands call `unfit`.
      - alert: RedlockNodeForeign
        expr: >-
          (redlock_node_quarantined{reason="foreign"} or redlock_node_quarantined{exported_reason="foreign"}) == 1
          and redlock_node_quarantined offset 30s == 1
          unless ignoring (reason, exported_reason)
          (redlock_node_standby == 1 or redlock_node_standby offset 30s == 1)
        for: 9m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknodeforeign
          summary: >-
            Node {{ or $labels.exported_node $labels.node }} does not match the configuration of
            proxy {{ $labels.instance }}
          description: >-
            The membership record on {{ or $labels.exported_node $labels.node }} does not match the
            configuration of {{ $labels.instance }}, so the node's votes do not count. This rarely
            resolves itself. First step: run curl 'http://{{ $labels.instance }}/readyz?verbose' to
            see the difference. Compare nodes.urls, nodes.names, fencing.counter and the version
            with those of the other proxies.

      # Every proxy counts the same new Redis process, but only one counts a lossless failover. The
      # delay lets Prometheus scrape that proxy.
      - alert: RedlockNodeRestarted
        expr: >-
          max without (instance, pod, pod_template_hash, host, hostname, zone, version, exported_node,
          kubernetes_pod_name, controller_revision_hash, replica, rack, az)
          (label_replace(increase(redlock_node_restarts_total[10m]),
          "node", "$1", "exported_node", "(.+)")) > 0
          unless max without (instance, pod, pod_template_hash, host, hostname, zone, version, exported_node,
          kubernetes_pod_name, controller_revision_hash, replica, rack, az)
          (label_replace(round(increase(redlock_node_restarts_total[10m])),
          "node", "$1", "exported_node", "(.+)"))
          <= sum without (instance, pod, pod_template_hash, host, hostname, zone, version, exported_node,
          kubernetes_pod_name, controller_revision_hash, replica, rack, az)
          (label_replace(round(increase(redlock_node_lossless_failovers_total[11m])),
          "node", "$1", "exported_node", "(.+)"))
        for: 1m
        labels:
          severity: info
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknoderestarted
          summary: Node {{ $labels.node }} has a new Redis process
          description: >-
            {{ $labels.node }} restarted, failed over or moved in the last 10 minutes, and had to
            recover. First step: do not restart another node until `redlockd nodes` shows this one
            as up. If the event was unplanned, read the logs of the server and its host.

      # A resumption follows the `resume` policy or `redlockd nodes end-quarantine`.
      # increase() misses a resumption that precedes the first scrape of a new proxy.
      - alert: RedlockNodeResumed
        expr: >-
          max without (instance, pod, pod_template_hash, host, hostname, zone, version, exported_node,
          kubernetes_pod_name, controller_revision_hash, replica, rack, az)
          (label_replace(increase(redlock_node_resumptions_after_use_total[10m]) > 0
          or (redlock_node_resumptions_after_use_total > 0
          and ignoring (node, exported_node) time() - process_start_time_seconds < 600),
          "node", "$1", "exported_node", "(.+)"))
        for: 0m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknoderesumed
          summary: Node {{ $labels.node }} may have lost locks
          description: >-
            {{ $labels.node }} restarted, failed over, was emptied or had a clock step in the last
            10 minutes. Locking resumed without a quarantine, so a held lock may have been
            granted again. First step: check whether a job ran twice, and read the proxy's log for
            the cause.

      - alert: RedlockNodeEvicting
        expr: >-
          max without (instance, pod, pod_template_hash, host, hostname, zone, version, exported_node,
          kubernetes_pod_name, controller_revision_hash, replica, rack, az)
          (label_replace(increase(redlock_node_evicted_keys_total[10m]),
          "node", "$1", "exported_node", "(.+)")) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknodeevicting
          summary: Node {{ $labels.node }} is evicting keys, which can include locks
          description: >-
            {{ $labels.node }} evicted keys in the last 10 minutes. Under the resume policy, an
            evicted lock can be granted again. Under wait, the node loses its vote. First step: give
            Redis more memory, or move the locks to a server with maxmemory-policy noeviction.

      - alert: RedlockManyLongHolds
        expr: >-
          max without (instance, pod, pod_template_hash, host, hostname, zone, version, node,
          kubernetes_pod_name, controller_revision_hash, replica, rack, az)
          (redlock_group_hold_index_entries) > 75000
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockmanylongholds
          summary: >-
            Node group {{ or $labels.exported_group $labels.group }} is approaching its limit of
            long holds
          description: >-
            A node lists {{ $value }} long holds, and refuses new ones at 100000. They include
            drop-in locks with a timeout above limits.max_ttl. First step: find them with `redlockd
            list`. Release them, shorten their timeouts, raise limits.max_ttl, or spread their names
            over node groups.

      - alert: RedlockNodeSlow
        expr: >-
          1 - (rate(redlock_node_request_duration_seconds_bucket{op="batch",le="0.5"}[2m])
          or rate(redlock_node_request_duration_seconds_bucket{exported_op="batch",le="0.5"}[2m]))
          / ignoring (le) rate(redlock_node_request_duration_seconds_count[2m])
          > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknodeslow
          summary: >-
            Redis server {{ or $labels.exported_node $labels.node }} responds slowly to
            {{ $labels.instance }}
          description: >-
            {{ $value | humanizePercentage }} of the calls from {{ $labels.instance }} to
            {{ or $labels.exported_node $labels.node }} took longer than 500 ms, the default
            nodes.timeout. A slow minority of nodes has no effect, but a slow majority affects every
            grant. First step: compare the round-trip times in `redlockd nodes`. If one server is
            slow, check its SLOWLOG, disk and CPU. If all are slow, check the proxy's host.

      # The proxy discards a few replies when a node joins or leaves. The offsets keep such a
      # burst from making the alert pending.
      - alert: RedlockNodeErrors
        expr: >-
          (rate(redlock_node_errors_total{kind=~"server_error|mailbox_full"}[2m])
          or rate(redlock_node_errors_total{exported_kind=~"server_error|mailbox_full"}[2m])) > 0
          and rate(redlock_node_errors_total[4m] offset 5m) > 0
          and rate(redlock_node_errors_total[5m] offset 9m) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlocknodeerrors
          summary: >-
            Operations on {{ or $labels.exported_node $labels.node }} are failing
            ({{ or $labels.exported_kind $labels.kind }})
          description: >-
            Operations from {{ $labels.instance }} on {{ or $labels.exported_node $labels.node }}
            are failing at {{ $value | printf "%.2g" }} per second, although the server may be
            reported as up. First step: for server_error, run `redlockd check` to find missing
            permissions, and INFO memory to see whether the server is full. For mailbox_full, the
            server cannot keep up with the load (see RedlockNodeSlow).

      # The threshold matches that of `redlockd check`.
      - alert: RedlockClockOffset
        expr: abs(redlock_node_clock_offset_seconds) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockclockoffset
          summary: >-
            The clocks of {{ or $labels.exported_node $labels.node }} and {{ $labels.instance }}
            differ
          description: >-
            The wall clock of {{ or $labels.exported_node $labels.node }} differs from that of
            {{ $labels.instance }} by {{ $value | humanizeDuration }}. An offset alone is safe, but
            correcting it with a forward step stops the node from voting for up to limits.max_ttl.
            First step: find the host with the wrong time (the proxy's, if all nodes differ), and
            slew its clock instead of stepping it.

      - alert: RedlockClockDrift
        expr: abs(redlock_node_clock_drift_ratio) > 0.001
        for: 10m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockclockdrift
          summary: >-
            The clocks of {{ or $labels.exported_node $labels.node }} and {{ $labels.instance }} are
            drifting apart
          description: >-
            The clock rates of {{ or $labels.exported_node $labels.node }} and
            {{ $labels.instance }} differ by {{ $value | humanizePercentage }}. Above
            nodes.drift_factor (0.2% by default), the node can lose its vote. First step: check the
            node's time synchronization. If all nodes drift equally from this proxy, check the
            proxy's host instead.

  - name: redlockd-tokens
    rules:
      - alert: RedlockTokensUnavailable
        expr: >-
          increase(redlock_fencing_unavailable_total[2m]) > 0
          unless (increase(redlock_fencing_unavailable_total[1m]) == 0
          and increase(redlock_fencing_tokens_total[1m]) > 0)
        for: 3m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/troubleshooting.md#redlocktokensunavailable
          summary: Proxy {{ $labels.instance }} cannot get fencing tokens
          description: >-
            {{ $labels.instance }} keeps failing to get fencing tokens for locks that have a quorum.
            Requests that require a token fail with UNAVAILABLE, and others are granted without one.
            First step: run curl 'http://{{ $labels.instance }}/readyz?verbose' and read the line
            that starts with fence. If that server is down, start it. Tokens keep rising even if it
            has lost its data. Without such a line, the quorum counter is in use, so check the nodes
            that are not up.

  - name: redlockd-callers
    rules:
      - alert: RedlockUnavailable
        expr: >-
          sum without (outcome, exported_outcome) (rate(redlock_requests_total{outcome="unavailable"}[2m])
          or rate(redlock_requests_total{exported_outcome="unavailable"}[2m]))
          / sum without (outcome, exported_outcome) (rate(redlock_requests_total[2m]))
          > 0.05
          unless sum without (outcome, exported_outcome) (rate(redlock_requests_total{outcome="unavailable"}[1m])
          or rate(redlock_requests_total{exported_outcome="unavailable"}[1m]))
          / sum without (outcome, exported_outcome) (rate(redlock_requests_total[1m]))
          == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/troubleshooting.md#redlockunavailable
          summary: >-
            Proxy {{ $labels.instance }} is failing {{ or $labels.exported_rpc $labels.rpc }}
            requests with UNAVAILABLE
          description: >-
            {{ $value | humanizePercentage }} of the {{ or $labels.exported_rpc $labels.rpc }}
            requests at {{ $labels.instance }} fail with UNAVAILABLE. The cause is a missing quorum,
            a missing fencing token, an attempt that outlasts the TTL, or a shutdown. First step:
            run curl 'http://{{ $labels.instance }}/readyz?verbose'. If the proxy is ready, run
            `redlockd acquire` through it. The error lists the reply of each node.

      # A waiter that gives up can abandon its last attempt, so each raises the threshold, up to 95%.
      # In a long queue, far more waiters give up than make an attempt, and any share is normal.
      - alert: RedlockAttemptsAbandoned
        expr: >-
          sum without (outcome, exported_outcome) (rate(redlock_attempts_total{outcome="abandoned"}[2m])
          or rate(redlock_attempts_total{exported_outcome="abandoned"}[2m]))
          / sum without (outcome, exported_outcome) (rate(redlock_attempts_total[2m]))
          > 0.05
          unless sum without (outcome, exported_outcome) (rate(redlock_attempts_total{outcome="abandoned"}[2m])
          or rate(redlock_attempts_total{exported_outcome="abandoned"}[2m]))
          / sum without (outcome, exported_outcome) (rate(redlock_attempts_total[2m]))
          <= 0.05 + clamp_max(sum without (outcome) (rate(redlock_waits_given_up_total[2m]))
          / sum without (outcome, exported_outcome) (rate(redlock_attempts_total[2m])), 0.9)
          unless sum without (outcome) (rate(redlock_waits_given_up_total[2m]))
          > 2 * sum without (outcome, exported_outcome) (rate(redlock_attempts_total[2m]))
          unless sum without (outcome, exported_outcome) (rate(redlock_attempts_total{outcome="abandoned"}[1m])
          or rate(redlock_attempts_total{exported_outcome="abandoned"}[1m]))
          / sum without (outcome, exported_outcome) (rate(redlock_attempts_total[1m]))
          == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/troubleshooting.md#redlockattemptsabandoned
          summary: Acquire requests at {{ $labels.instance }} time out before Redis responds
          description: >-
            {{ $value | humanizePercentage }} of the attempts at {{ $labels.instance }} are
            abandoned, because the caller's deadline passes or it cancels. These callers get no
            lock. First step: compare the round-trip times in `redlockd nodes` with the callers'
            deadlines. Fix the slow servers, or raise the deadlines.

      - alert: RedlockOverloaded
        expr: >-
          (rate(redlock_requests_total{outcome="resource_exhausted"}[2m])
          or rate(redlock_requests_total{exported_outcome="resource_exhausted"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockoverloaded
          summary: >-
            Proxy {{ $labels.instance }} is rejecting {{ or $labels.exported_rpc $labels.rpc }}
            requests
          description: >-
            {{ $labels.instance }} has reached a limit and rejects {{ $value | printf "%.2g" }}
            {{ or $labels.exported_rpc $labels.rpc }} requests per second with RESOURCE_EXHAUSTED.
            First step: run `redlockd top --server` with this proxy's API address. Its CALLER table
            shows who sends the requests and who is rejected. A rejected caller's error names the
            limit. Slow down that caller, raise the limit, or add proxies.

      - alert: RedlockWaitsInVain
        expr: >-
          rate(redlock_waits_given_up_total[2m]) / rate(redlock_wait_duration_seconds_count[2m])
          > 0.1
        for: 15m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockwaitsinvain
          summary: Many waiters at {{ $labels.instance }} give up without the lock
          description: >-
            {{ $value | humanizePercentage }} of the clients that waited for a lock at
            {{ $labels.instance }} gave up, because their wait or deadline expired or they
            cancelled. First step: compare redlock_hold_duration_seconds with the clients' wait
            timeouts. `redlockd get NAME` shows a lock's holder and number of waiters.

      # The outcome `released` means that the holder's release overtook the renewal.
      - alert: RedlockRenewalsFailing
        expr: >-
          sum without (outcome, exported_outcome) (rate(redlock_requests_total{
          outcome!~"renewed|released|invalid_argument",
          exported_outcome!~"renewed|released|invalid_argument"}[2m]))
          / sum without (outcome, exported_outcome) (rate(redlock_requests_total[2m]))
          > 0.05
          and sum without (outcome, exported_outcome)
          (redlock_requests_total{rpc="Renew"} or redlock_requests_total{exported_rpc="Renew"})
          unless sum without (outcome, exported_outcome) (rate(redlock_requests_total{
          outcome!~"renewed|released|invalid_argument",
          exported_outcome!~"renewed|released|invalid_argument"}[1m]))
          / sum without (outcome, exported_outcome) (rate(redlock_requests_total[1m]))
          == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/troubleshooting.md#redlockrenewalsfailing
          summary: Lease renewals at {{ $labels.instance }} are failing
          description: >-
            {{ $value | humanizePercentage }} of the renewals at {{ $labels.instance }} fail, so
            holders lose their locks while they work. First step: check the outcome label of
            redlock_requests_total. For unavailable, check the nodes. For lost, either holders renew
            too late (renew every third of the TTL) or nodes have lost their keys. Other outcomes
            mean that the proxy is slow or overloaded.

      # This includes renewals of leases that expired, or were released at another proxy. It excludes
      # leases that were adopted, reached max_hold, were revoked, or whose client disconnected or lost
      # its permission.
      - alert: RedlockLeasesLost
        expr: >-
          increase(redlock_leases_lost_total{reason!~"adopted|max_hold|no_keep_alive|not_allowed|revoked",
          exported_reason!~"adopted|max_hold|no_keep_alive|not_allowed|revoked"}[10m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockleaseslost
          summary: >-
            Leases were lost at {{ $labels.instance }}
            ({{ or $labels.exported_reason $labels.reason }})
          description: >-
            About {{ $value | printf "%.0f" }} lease(s) were lost at {{ $labels.instance }} in the
            last 10 minutes ({{ or $labels.exported_reason $labels.reason }}). Another client may
            have held the lock while the holder was still working. First step: for
            not_held_by_quorum, check for renewals after the TTL, node restarts and deleted keys.
            For no_quorum, check the nodes. For too_late, see RedlockNodeSlow or raise the TTL.

      # A holder ends its work by its own clock, so no proxy counts a lease that an outage has ended.
      - alert: RedlockRenewalsWithoutQuorum
        expr: >-
          (increase(redlock_renewals_total{outcome="no_quorum"}[10m])
          or increase(redlock_renewals_total{exported_outcome="no_quorum"}[10m])) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockrenewalswithoutquorum
          summary: Renewals at {{ $labels.instance }} found no quorum, so jobs may have ended
          description: >-
            About {{ $value | printf "%.0f" }} renewal(s) got no quorum in time in the last 10
            minutes. Unless a retry succeeded, the holder has lost its lease. First step: check for
            failed jobs, and find the outage in the proxy's log. A longer TTL outlasts a longer
            outage.

      - alert: RedlockDeadlock
        expr: redlock_deadlocks > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockdeadlock
          summary: Clients at {{ $labels.instance }} are deadlocked
          description: >-
            {{ $labels.instance }} has detected {{ $value | printf "%.0f" }} deadlock cycle(s), in
            which clients wait for each other's locks. First step: run `redlockd waits` to identify
            them, and `redlockd revoke` on one of the locks. To prevent deadlocks, acquire several
            locks in one request, or always in the same order.

      - alert: RedlockReleasedTooLate
        expr: >-
          sum without (outcome, exported_outcome) (rate(redlock_requests_total{outcome="not_held"}[2m])
          or rate(redlock_requests_total{exported_outcome="not_held"}[2m]))
          / sum without (outcome, exported_outcome) (rate(redlock_requests_total[2m]))
          > 0.05
          and sum without (outcome, exported_outcome)
          (redlock_requests_total{rpc="Release"} or redlock_requests_total{exported_rpc="Release"})
        for: 15m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/troubleshooting.md#redlockreleasedtoolate
          summary: Clients at {{ $labels.instance }} are releasing expired leases
          description: >-
            {{ $value | humanizePercentage }} of the releases at {{ $labels.instance }} return
            NOT_HELD, because the lease had expired or was released twice. Another client may have
            held the lock while the holder was still working. First step: compare
            redlock_hold_duration_seconds with the requested TTLs. Use a longer TTL or renew the
            lease, and check the fencing token at the resource.
