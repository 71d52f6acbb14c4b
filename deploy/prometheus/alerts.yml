# Alerts for redlockd. alerts_test.yml has for each of them a case where it fires and one where it does not.
#
# Some follow settings of the proxies. Where a setting is not the default, change these with it:
#   nodes.timeout = 50ms        RedlockNodeSlow (le has to be a bucket of the metric), RedlockWaitsInVain (ten times that)
#   nodes.drift_factor = 0.002  RedlockClockDrift (half of that)
#   limits.max_ttl = 5m         RedlockNodeQuarantined, RedlockNodeForeign (twice that)
#
# critical: locks are refused or lost now. warning: somebody should look today. info: worth knowing.
# The job is called redlockd, as in prometheus.yml.

groups:
  - name: redlockd-proxies
    rules:
      - alert: RedlockProxyDown
        expr: up{job="redlockd"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Proxy {{ $labels.instance }} does not answer
          description: >-
            Prometheus gets no metrics from {{ $labels.instance }}. Callers can use every other proxy, and what this one
            granted stays valid. First step: look whether its process runs and how its log ends; if it runs, try curl
            http://{{ $labels.instance }}/livez from the machine of Prometheus (metrics_listen is on loopback by default).

      - alert: RedlockNoProxy
        expr: sum by (job) (up{job="redlockd"}) == 0 or absent(up{job="redlockd"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No proxy of the job {{ $labels.job }} answers
          description: >-
            Prometheus gets metrics from no proxy of the job {{ $labels.job }}, or knows of none: nobody may be able to take
            or renew a lock. First step: look whether any proxy runs, and start one, since each serves every lock; if they do
            run, look at the targets page of Prometheus.

      # A planned restart is one change.
      - alert: RedlockProxyRestarts
        expr: changes(process_start_time_seconds{job="redlockd"}[15m]) > 2
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: Proxy {{ $labels.instance }} restarts again and again
          description: >-
            {{ $labels.instance }} was started {{ $value }} times within 15 minutes. Each time its callers lose their
            connections and places in line. First step: read how its log ends before each start; where locks would not be safe
            it does not start, and `redlockd check` says what it is.

      # 0 means that it has none.
      - alert: RedlockCertificateEnds
        expr: (redlock_tls_certificate_end_seconds > 0) - time() < 14 * 86400
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: The certificate of proxy {{ $labels.instance }} ends soon
          description: >-
            The certificate of {{ $labels.instance }}, or one that vouches for it, ends in {{ $value | humanizeDuration }}. After
            that no caller trusts it. First step: replace tls.cert_file and tls.key_file; changed files are taken without a
            restart.

      - alert: RedlockAuditGap
        expr: increase(redlock_audit_dropped_total[10m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: The audit file of proxy {{ $labels.instance }} has gaps
          description: >-
            Lines could not be written into the audit file of {{ $labels.instance }} within the last 10 minutes. Locks do not wait
            for it; to revoke one does. First step: look for room on its disk, and how its log says why.

      # A limit of 0 means that there is none.
      - alert: RedlockFewFileDescriptors
        expr: process_open_fds{job="redlockd"} / (process_max_fds{job="redlockd"} > 0) > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Proxy {{ $labels.instance }} is short of file descriptors
          description: >-
            {{ $labels.instance }} uses {{ $value | humanizePercentage }} of the files that it may open; at the limit it takes
            no more connections. First step: count its clients (each should keep one connection), or raise the limit (ulimit
            -n, LimitNOFILE=).

  - name: redlockd-nodes
    rules:
      # A new cluster without `nodes.bootstrap = "now"` is in this state for limits.max_ttl.
      - alert: RedlockNoQuorum
        expr: redlock_quorum_margin < 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Proxy {{ $labels.instance }} has no quorum and grants nothing
          description: >-
            At {{ $labels.instance }} the nodes that can vote are short of the quorum (margin {{ $value }}): no lock is
            granted. First step: curl 'http://{{ $labels.instance }}/readyz?verbose' says why each node does not vote. Start
            those that are down; those in quarantine vote again by themselves, it says when.

      # Of one or two nodes none can ever be spared.
      - alert: RedlockQuorumAtRisk
        expr: redlock_quorum_margin == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: One more lost node stops all grants at {{ $labels.instance }}
          description: >-
            At {{ $labels.instance }} just a quorum of the nodes can vote: locks are still granted, but the next loss ends
            that. First step: restart no node now. curl 'http://{{ $labels.instance }}/readyz?verbose' says which do not vote
            and why.

      - alert: RedlockNodeDown
        expr: redlock_node_up == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Server {{ $labels.node }} can not be used by {{ $labels.instance }}
          description: >-
            {{ $labels.node }}, a lock node or the server of the designated counter, is down, silent, takes no writes or does not vote,
            as {{ $labels.instance }} sees it. First step: curl 'http://{{ $labels.instance }}/readyz?verbose' says which and
            why. If other proxies reach it, look at the network of this one; if none does, start the server.

      # Without the reason in the labels, or a change of the reason would begin the time anew.
      - alert: RedlockNodeQuarantined
        expr: max without (reason) (redlock_node_quarantined{reason!="foreign"}) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.node }} has had no vote at {{ $labels.instance }} for long
          description: >-
            {{ $labels.instance }} has not counted the votes of {{ $labels.node }} for longer than a quarantine takes by
            default. First step: curl 'http://{{ $labels.instance }}/readyz?verbose' says why and for how long still. If the
            time does not run down, the node restarts, or its clock is set, again and again: look at its log and its time
            service.

      - alert: RedlockNodeForeign
        expr: redlock_node_quarantined{reason="foreign"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.node }} belongs to another configuration than {{ $labels.instance }}
          description: >-
            The record on {{ $labels.node }} does not fit the configuration of {{ $labels.instance }}, so that its votes do
            not count, and waiting seldom helps. First step: curl 'http://{{ $labels.instance }}/readyz?verbose' says what
            differs. Compare nodes.urls, nodes.names, fencing.counter and the version with the other proxies.

      # The largest of what the proxies saw: each counts the same restart.
      - alert: RedlockNodeRestarted
        expr: max by (job, node) (increase(redlock_node_restarts_total[10m])) > 0
        for: 0m
        labels:
          severity: info
        annotations:
          summary: Server {{ $labels.node }} has restarted
          description: >-
            {{ $labels.node }} came back as another process within the last 10 minutes. A lock node that does not write
            everything to disk has no vote now for limits.max_ttl. First step: restart no other node until `redlockd nodes`
            says that it is up; if nobody restarted it, read its log and that of its machine.

      - alert: RedlockNodeSlow
        expr: >-
          1 - rate(redlock_node_request_duration_seconds_bucket{op="batch",le="0.05"}[5m])
          / ignoring (le) rate(redlock_node_request_duration_seconds_count{op="batch"}[5m])
          > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Server {{ $labels.node }} answers {{ $labels.instance }} late
          description: >-
            {{ $value | humanizePercentage }} of the round trips from {{ $labels.instance }} to {{ $labels.node }} took longer
            than 50 ms, the default of nodes.timeout. A minority of slow nodes costs nothing, a majority costs every grant.
            First step: compare the round trips that `redlockd nodes` shows. If one server is slow, look at its SLOWLOG, disk
            and CPU; if all are, at the proxy's machine.

      - alert: RedlockNodeErrors
        expr: rate(redlock_node_errors_total{kind=~"server_error|mailbox_full"}[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Operations on {{ $labels.node }} fail ({{ $labels.kind }})
          description: >-
            Operations of {{ $labels.instance }} on {{ $labels.node }} go on failing, {{ $value | printf "%.2g" }} a second,
            although the server may count as up. First step: for server_error, run `redlockd check` (missing permissions) and
            see by INFO memory whether the server is full; for mailbox_full, it is too slow for what is asked of it: see
            RedlockNodeSlow.

      # The bound of `redlockd check`.
      - alert: RedlockClockOffset
        expr: abs(redlock_node_clock_offset_seconds) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Clocks of {{ $labels.node }} and {{ $labels.instance }} differ
          description: >-
            The wall clock of {{ $labels.node }} is {{ $value | humanizeDuration }} from that of {{ $labels.instance }}. This
            alone breaks no promise, but a step that corrects it costs the node its vote for limits.max_ttl. First step: see
            which of the two machines is wrong (if all nodes differ, it is the proxy's), and let its time service slew, not
            step.

      - alert: RedlockClockDrift
        expr: abs(redlock_node_clock_drift_ratio) > 0.001
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Clocks of {{ $labels.node }} and {{ $labels.instance }} run apart
          description: >-
            The clock of {{ $labels.node }} and that of {{ $labels.instance }} run apart by {{ $value | humanizePercentage }}.
            At nodes.drift_factor (0.2 % by default) the node loses its vote. First step: look at the time service of the
            node; if all nodes run apart from this proxy alike, at that of the proxy's machine.

  - name: redlockd-tokens
    rules:
      - alert: RedlockTokensUnavailable
        expr: increase(redlock_fencing_unavailable_total[2m]) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: Proxy {{ $labels.instance }} gets no fencing tokens
          description: >-
            {{ $labels.instance }} goes on getting no tokens for locks whose votes it has: callers that need a token are
            refused (UNAVAILABLE), others get a lock without one. First step: curl
            'http://{{ $labels.instance }}/readyz?verbose' and read the line that begins with fence. If that server is down,
            start it; its data may be lost, tokens rise all the same. If there is no such line, the nodes count: look at those
            that are not up.

  - name: redlockd-callers
    rules:
      - alert: RedlockUnavailable
        expr: >-
          sum without (outcome) (rate(redlock_requests_total{outcome="unavailable"}[5m]))
          / sum without (outcome) (rate(redlock_requests_total[5m]))
          > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Proxy {{ $labels.instance }} answers {{ $labels.rpc }} with UNAVAILABLE
          description: >-
            {{ $value | humanizePercentage }} of the {{ $labels.rpc }} requests at {{ $labels.instance }} end with
            UNAVAILABLE: no quorum, no token, too late for the TTL, or shutting down. First step: curl
            'http://{{ $labels.instance }}/readyz?verbose'. If it says ready, try `redlockd acquire` through this proxy: the
            answer has a line for each node.

      - alert: RedlockOverloaded
        expr: rate(redlock_requests_total{outcome="resource_exhausted"}[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Proxy {{ $labels.instance }} turns {{ $labels.rpc }} requests away
          description: >-
            {{ $labels.instance }} goes on answering {{ $labels.rpc }} with RESOURCE_EXHAUSTED, {{ $value | printf "%.2g" }}
            times a second: a limit is reached. First step: compare redlock_waiters with limits.max_waiters and
            limits.max_waiters_per_name, and redlock_inflight_requests with limits.max_inflight; then add proxies, raise the
            limit, or find who sends so much.

      # Of tries, not of callers: whoever waits at the head of a line tries many times, and those behind it not at all. Services
      # that elect a leader by trying without end are always here: raise the share. Fewer than 6 tries a minute do not count.
      - alert: RedlockContention
        expr: >-
          sum without (outcome) (rate(redlock_attempts_total{outcome="contended"}[5m]))
          / sum without (outcome) (rate(redlock_attempts_total[5m]))
          > 0.5
          and sum without (outcome) (rate(redlock_attempts_total[5m])) > 0.1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Most tries at {{ $labels.instance }} find the lock held
          description: >-
            {{ $value | humanizePercentage }} of the tries to take a lock at {{ $labels.instance }} found it held by somebody
            else. First step: ask whose jobs got slower, since names of locks are in no metric; `redlockd get NAME` says who
            holds one and how many wait. See by redlock_hold_duration_seconds whether locks are held longer than before.

      # No metric says which waits were in vain. But an Acquire that takes longer than 0.5 s has waited in line: a single try ends
      # with the time-outs of the nodes and the counter. So waits of less than 0.5 s are not seen, nor those that ended with
      # UNAVAILABLE. Callers that hang up at their deadline are `cancelled`.
      - alert: RedlockWaitsInVain
        expr: >-
          (
          sum without (outcome)
          (rate(redlock_acquire_duration_seconds_count{outcome=~"contended|deadline_exceeded|cancelled"}[10m]))
          - sum without (outcome, le)
          (rate(redlock_acquire_duration_seconds_bucket{outcome=~"contended|deadline_exceeded|cancelled",le="0.5"}[10m]))
          )
          / rate(redlock_wait_duration_seconds_count[10m])
          > 0.1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Many callers at {{ $labels.instance }} wait for a lock in vain
          description: >-
            Of the callers that waited for a lock at {{ $labels.instance }}, {{ $value | humanizePercentage }} went without it
            after more than 0.5 s: the wait or their deadline was over, or they hung up. First step: compare
            redlock_hold_duration_seconds with what callers are willing to wait; `redlockd get NAME` says who holds a lock and
            how many wait.

      - alert: RedlockRenewalsFailing
        expr: >-
          sum without (outcome) (rate(redlock_requests_total{rpc="Renew",outcome!~"renewed|invalid_argument"}[5m]))
          / sum without (outcome) (rate(redlock_requests_total{rpc="Renew"}[5m]))
          > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Renewals at {{ $labels.instance }} fail
          description: >-
            {{ $value | humanizePercentage }} of the renewals at {{ $labels.instance }} do not succeed: holders lose their
            locks while they work. First step: see by redlock_requests_total which outcome it is. unavailable: look at the
            nodes; lost: holders renew too late (a third of the TTL is a good interval) or nodes lost their keys; else the
            proxy is too slow or has too much to do.

      # Whoever renews what was released, or ended long ago, counts too; not a lease that went on at another proxy, was held for as
      # long as was asked for, or whose client was gone.
      - alert: RedlockLeasesLost
        expr: increase(redlock_leases_lost_total{reason!~"adopted|max_hold|no_keep_alive|not_allowed|revoked"}[10m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: Leases were found lost at {{ $labels.instance }} ({{ $labels.reason }})
          description: >-
            About {{ $value | printf "%.0f" }} renewals at {{ $labels.instance }} within 10 minutes found their lease lost
            ({{ $labels.reason }}): somebody else may have worked at the same time. First step: not_held_by_quorum: see
            whether holders renew after the TTL, and whether nodes restarted or keys were deleted; no_quorum: see the nodes;
            too_late: see RedlockNodeSlow, or raise the TTL.

      - alert: RedlockDeadlock
        expr: redlock_deadlocks > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Callers wait for each other at {{ $labels.instance }}
          description: >-
            {{ $value | printf "%.0f" }} circles of callers wait for each other, and none of them can go on. First step:
            `redlockd waits` says who they are; `redlockd revoke` one of the locks, and let callers ask for several locks at
            once, or always in the same order.

      - alert: RedlockReleasedTooLate
        expr: >-
          sum without (outcome) (rate(redlock_requests_total{rpc="Release",outcome="not_held"}[5m]))
          / sum without (outcome) (rate(redlock_requests_total{rpc="Release"}[5m]))
          > 0.05
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Holders at {{ $labels.instance }} release locks that had ended
          description: >-
            {{ $value | humanizePercentage }} of the releases at {{ $labels.instance }} are NOT_HELD: the lease had ended
            before (or was released twice), and somebody else may have worked at the same time. First step: compare
            redlock_hold_duration_seconds with the TTL that callers ask for; let them ask for more or renew, and check the
            token at the resource.
