# Alerts for Prometheus, from what a node shows at /metrics. Each says where to look.
# They take each `job` for one cluster. `promtool test rules alerts.test.yaml` tests them.
groups:
  - name: funk
    rules:
      # Two views of a dead node: that of the others, which needs no scrape target, and that of Prometheus, which lasts longer.
      - alert: FunkNodeFailed
        expr: max by (job) (funk_members{state="failed"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Nodes of {{ $labels.job }} that stopped answering without leaving: {{ $value }}"
          description: "`funk ctl nodes` names them. Restart or replace them."
      - alert: FunkNodeDown
        expr: up == 0 and on (job, instance) last_over_time(funk_ready[1d])
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The node at {{ $labels.instance }} cannot be scraped"
          description: "Restart or replace it. If it is gone for good, remove it from the targets of Prometheus."
      # A dead cluster has no series, so no other alert on its metrics can fire. The second half never expires, but knows no job.
      - alert: FunkClusterDown
        expr: >-
          (group by (job) (last_over_time(funk_ready[1d])) unless group by (job) (funk_ready))
          or on () absent(funk_ready)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node of {{ or $labels.job \"any cluster\" }} reports metrics"
          description: "All nodes are down, or Prometheus cannot reach them."
      # One or two voters never tolerate a failure. Such a cluster alerts only for a day after it had more, because it may have
      # shrunk by losing nodes. Nodes that are not ready may have an outdated view.
      - alert: FunkNoFaultTolerance
        expr: >-
          min by (job) (funk_fault_tolerance and funk_ready == 1) == 0
          and max by (job) (max_over_time(funk_voters[1d])) >= 3
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} stops if one more voter fails"
          description: "Stop no node now. `funk status` shows which are missing or still catching up. Restart the missing ones, or add new ones. After scaling down to one or two nodes on purpose, silence this for a day."
      - alert: FunkNodeNotReady
        expr: funk_ready == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.node }} does not serve"
          description: "/readyz says why, and `waits_for` in /status what helps."
      - alert: FunkNoLeader
        expr: sum by (job) (funk_leader_known) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "No node of {{ $labels.job }} knows a leader"
          description: "A majority of the voters is gone, or they cannot reach each other. Shards are not served once the leases have run out."
      - alert: FunkShardsDoNotSettle
        expr: funk_settled == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Shards have been waiting to move for a quarter of an hour, according to {{ $labels.node }}"
          description: "/settledz says what is missing: a node that is not ready, or one whose hooks fail."
      - alert: FunkCallsFail
        expr: >-
          sum by (node) (rate(funk_calls_total{outcome=~"ambiguous|not_executed"}[5m]))
          > 0.01 * sum by (node) (rate(funk_calls_total[5m]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "More than 1 % of the calls of {{ $labels.node }} fail"
          description: "Compare funk_requests_total and the services' own logs: the owner is lost, overloaded or too slow for the deadline."
      - alert: FunkElectionsRepeat
        expr: changes(funk_raft_term[10m]) > 5
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} has seen more than five elections in ten minutes"
          description: "Look at funk_round_trip_seconds and funk_log_write_seconds, and whether processors are throttled. `--timing auto` adapts to slow networks and disks."
      - alert: FunkLeasesExpire
        expr: funk_condition{condition="leases"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The lease of {{ $labels.node }} keeps expiring"
          description: "Its requests wait each time, and its shards may move. `funk status` gives the value of `--failover` that prevents this."
      - alert: FunkSlowDisk
        expr: funk_log_write_seconds > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Entries of the log take {{ $value | humanizeDuration }} to become durable on {{ $labels.node }}"
          description: "Every proposal and every election waits for that."
      - alert: FunkDiskHangs
        expr: funk_condition{condition="disk"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.node }} hangs"
          description: "Its vote does not count. Check the volume, or replace the node."
      - alert: FunkNodeSlow
        expr: funk_condition{condition=~"slow-.+"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} has given up its shards because of the condition {{ $labels.condition }}"
          description: "The other nodes serve its keys. `funk status` says what to check. Repair that, or replace the node."
      - alert: FunkStoreUnavailable
        expr: funk_condition{condition="store"} == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.node }} cannot use the store of its entities"
          description: "`funk status` gives the error. If all nodes report this, look at the database."
      - alert: FunkCommitsFail
        expr: funk_condition{condition="commits"} == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Commits of entities fail on {{ $labels.node }}"
          description: "`funk status` gives the error, such as a missing privilege or a full disk."
      - alert: FunkStoreNearlyFull
        expr: funk_condition{condition="store-space"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The store of the entities is nearly full, according to {{ $labels.node }}"
          description: "At its limit, or when a disk is full, writes that grow it fail. `funk status` says which. Delete what `funk state usage` shows, raise the limit, or enlarge the disk."
      - alert: FunkStoreRolledBack
        expr: funk_condition{condition="store-rolled-back"} == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.node }} has found that the store went back in time"
          description: "Acknowledged changes are lost. Was the database restored, or did it fail over to an asynchronous replica?"
      - alert: FunkFeedFails
        expr: funk_condition{condition="feed"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The feed, or a handler of changes, fails on {{ $labels.node }}"
          description: "`funk status` says which. `funk state feed` has the error of a handler."
      - alert: FunkFeedLags
        expr: funk_condition{condition="feed-lag"} == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The archiver or a handler of changes is behind, according to {{ $labels.node }}"
          description: "It misses changes once it is behind by more than `--feed`. `funk state feed` lists the readers, and can forget one that is gone."
      - alert: FunkArchiveHasGap
        expr: funk_condition{condition="archive-gap"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The cluster's clock has stepped, so the archive has a gap, according to {{ $labels.node }}"
          description: "Check NTP. `funk state archive URL --list` prints the times that can be restored. Pruning resumes an hour after the step."
      - alert: FunkTimersFail
        expr: funk_condition{condition="timers-failing"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Timers keep failing on {{ $labels.node }}"
          description: "`funk state timers` lists them with their last error."
      - alert: FunkTimersLate
        expr: funk_condition{condition="timers-late"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Timers are late on {{ $labels.node }}"
          description: "There is a burst, their handlers are slow, or `--timer-concurrency` is too low."
      - alert: FunkMessagesFail
        expr: funk_condition{condition="messages-failing"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A message blocks its inbox on {{ $labels.node }}"
          description: "`funk state messages` lists such messages with their last error. Fix the handler, or discard them."
      - alert: FunkMessagesLate
        expr: funk_condition{condition="messages-late"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Messages are late on {{ $labels.node }}"
          description: "`funk state messages --waiting` lists their receivers. Their handlers are slower than their senders."
      - alert: FunkMessagesRejected
        expr: funk_condition{condition="messages-rejected"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Messages were rejected, and their senders do not know"
          description: "`funk state messages --rejected` lists them. Resend or discard them."
      - alert: FunkJobsFail
        expr: funk_condition{condition="jobs-failing"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Jobs keep failing on {{ $labels.node }}"
          description: "`funk state jobs` lists them with their last error."
      - alert: FunkJobsHaveFailed
        expr: funk_condition{condition="jobs-failed"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Jobs have failed for good, and wait for an operator"
          description: "`funk state jobs --failed` lists them with their errors. `funk state retry --failed` resumes them."
      - alert: FunkSignalsUnread
        expr: funk_condition{condition="signals-unread"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Jobs have ended without reading their signals"
          description: "`funk state jobs --state unread` lists them. The program must take these signals."
      - alert: FunkIndexesFail
        expr: funk_condition{condition="indexes-failing"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "An index is incomplete, or leaves entities out"
          description: "`funk state indexes` has the reason, and `--skipped` names the keys."
      - alert: FunkJobsLate
        expr: funk_condition{condition="jobs-late"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Jobs wait to start on {{ $labels.node }}"
          description: "`funk state jobs` shows which run and which wait. Add nodes, or let more jobs run at once."
      - alert: FunkLimitQueueGrows
        expr: >-
          sum by (job, limit) (funk_entities_limit_waiting) >= sum by (job, limit) (funk_entities_limit_waiting offset 15m)
          and max by (job, limit) (funk_entities_limit_wait_seconds) > 900
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Steps wait long for the limit {{ $labels.limit }}, and its queue does not shrink"
          description: "`funk state limits` shows its numbers, and whether it is paused. `--set` raises them, and `--unset` ends a pause."
      - alert: FunkOverloaded
        expr: funk_condition{condition="overload"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} keeps shedding requests"
          description: "Its application or one key cannot keep up. `funk status` names such a key; otherwise add workers or nodes. funk_http_shed_total has the rate."
      - alert: FunkClockWrong
        expr: funk_condition{condition="clock"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.node }} differs from the others"
          description: "Check NTP. Timers and receipts are safe only while most clocks are right."
      - alert: FunkWarnings
        expr: funk_warnings > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} has a warning for its operator"
          description: "`funk status` shows it, for example a certificate that ends soon."
