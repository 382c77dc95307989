# Cases for `promtool test rules`. Most list all alerts that fire, so an unexpected one fails, too. Samples are a minute apart.
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster restarts a node, beside a dead target of another job
    interval: 1m
    input_series:
      - { series: 'up{job="shop",instance="a"}', values: 1x30 }
      - { series: 'up{job="shop",instance="b"}', values: 1x9 0 0 1x18 }
      - { series: 'up{job="database",instance="c"}', values: 0x30 }
      - { series: 'funk_ready{job="shop",instance="a"}', values: 1x30 }
      - { series: 'funk_ready{job="shop",instance="b"}', values: 1x9 stale _ 1x18 }
      - { series: 'funk_members{job="shop",instance="a",state="failed"}', values: 0x30 }
      - { series: 'funk_members{job="shop",instance="a",state="left"}', values: 0x9 1 1 0x18 }
      - { series: 'funk_voters{job="shop",instance="a"}', values: 3x30 }
      - { series: 'funk_fault_tolerance{job="shop",instance="a"}', values: 1x9 0 0 1x18 }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[30m])
        eval_time: 30m
        exp_samples: []

  - name: one of five nodes is dead
    interval: 1m
    input_series:
      - { series: 'up{job="shop",instance="a"}', values: 1x30 }
      - { series: 'up{job="shop",instance="b"}', values: 1x9 0x20 }
      - { series: 'funk_ready{job="shop",instance="a"}', values: 1x30 }
      - { series: 'funk_ready{job="shop",instance="b"}', values: 1x9 stale }
      - { series: 'funk_members{job="shop",instance="a",state="failed"}', values: 0x9 1x9 0x10 }
      - { series: 'funk_voters{job="shop",instance="a"}', values: 5x30 }
      - { series: 'funk_fault_tolerance{job="shop",instance="a"}', values: 2x9 1x20 }
    promql_expr_test:
      - expr: &firing count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - { labels: '{alertname="FunkNodeFailed",job="shop"}', value: 1 }
          - { labels: '{alertname="FunkNodeDown",job="shop",instance="b"}', value: 1 }
      # The others have forgotten it.
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="FunkNodeDown",job="shop",instance="b"}', value: 1 }

  - name: one of three nodes is dead, and service discovery has removed its target
    interval: 1m
    input_series:
      - { series: 'funk_ready{job="shop",instance="a"}', values: 1x30 }
      - { series: 'funk_members{job="shop",instance="a",state="failed"}', values: 0x9 1x20 }
      - { series: 'funk_voters{job="shop",instance="a"}', values: 3x30 }
      - { series: 'funk_fault_tolerance{job="shop",instance="a"}', values: 1x9 0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="FunkNodeFailed",job="shop"}', value: 1 }
          - { labels: '{alertname="FunkNoFaultTolerance",job="shop"}', value: 1 }

  - name: a node that is cut off does not speak for the cluster
    interval: 1m
    input_series:
      - { series: 'funk_ready{job="shop",instance="a"}', values: 1x30 }
      - { series: 'funk_ready{job="shop",instance="b"}', values: 0x30 }
      - { series: 'funk_voters{job="shop",instance="a"}', values: 5x30 }
      - { series: 'funk_fault_tolerance{job="shop",instance="a"}', values: 1x30 }
      - { series: 'funk_fault_tolerance{job="shop",instance="b"}', values: 0x30 }
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="FunkNodeNotReady",job="shop",instance="b"}', value: 1 }

  - name: every node is dead, and no series is left
    interval: 1m
    input_series:
      - { series: 'funk_ready{job="shop",instance="a"}', values: 1x9 stale }
      - { series: 'funk_ready{job="shop",instance="b"}', values: 1x9 stale }
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="FunkClusterDown",job="shop"}', value: 1 }
    alert_rule_test:
      - alertname: FunkClusterDown
        eval_time: 25h
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No node of any cluster reports metrics
              description: All nodes are down, or Prometheus cannot reach them.

  - name: every node of one cluster is dead, and another cluster runs
    interval: 1m
    input_series:
      - { series: 'funk_ready{job="shop",instance="a"}', values: 1x9 stale }
      - { series: 'funk_ready{job="chat",instance="b"}', values: 1x30 }
    alert_rule_test:
      - alertname: FunkClusterDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical, job: shop }
            exp_annotations:
              summary: No node of shop reports metrics
              description: All nodes are down, or Prometheus cannot reach them.

  - name: clusters of one and of two nodes never alert
    interval: 1m
    input_series:
      - { series: 'funk_ready{job="one",instance="a"}', values: 1x30 }
      - { series: 'funk_voters{job="one",instance="a"}', values: 1x30 }
      - { series: 'funk_fault_tolerance{job="one",instance="a"}', values: 0x30 }
      - { series: 'funk_ready{job="two",instance="b"}', values: 1x30 }
      - { series: 'funk_voters{job="two",instance="b"}', values: 2x30 }
      - { series: 'funk_fault_tolerance{job="two",instance="b"}', values: 0x30 }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[30m])
        eval_time: 30m
        exp_samples: []

  - name: a cluster that shrinks from three voters to two alerts for a day
    interval: 1m
    input_series:
      - { series: 'funk_ready{job="shop",instance="a"}', values: 1x1500 }
      - { series: 'funk_voters{job="shop",instance="a"}', values: 3x9 2x1490 }
      - { series: 'funk_fault_tolerance{job="shop",instance="a"}', values: 1x9 0x1490 }
    promql_expr_test:
      - expr: *firing
        eval_time: 23h
        exp_samples:
          - { labels: '{alertname="FunkNoFaultTolerance",job="shop"}', value: 1 }
      - expr: *firing
        eval_time: 25h
        exp_samples: []

  - name: each condition holds for one sample, and later for ten minutes
    interval: 1m
    input_series:
      - { series: 'funk_ready{job="shop",instance="a"}', values: 1x30 }
      - { series: 'funk_condition{job="shop",instance="a",condition="leases"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="disk"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="slow-link"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="store"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="commits"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="store-space"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="store-rolled-back"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="feed"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="feed-lag"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="archive-gap"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="timers-failing"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="timers-late"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="messages-failing"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="messages-late"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="messages-rejected"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="jobs-failing"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="jobs-failed"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="signals-unread"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="indexes-failing"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="jobs-late"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="overload"}', values: 0 1 0x7 1x10 0x9 }
      - { series: 'funk_condition{job="shop",instance="a",condition="clock"}', values: 0 1 0x7 1x10 0x9 }
    promql_expr_test:
      - expr: &conditions count by (alertname, condition) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="FunkStoreRolledBack",condition="store-rolled-back"}', value: 1 }
      - expr: *conditions
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="FunkLeasesExpire",condition="leases"}', value: 1 }
          - { labels: '{alertname="FunkDiskHangs",condition="disk"}', value: 1 }
          - { labels: '{alertname="FunkNodeSlow",condition="slow-link"}', value: 1 }
          - { labels: '{alertname="FunkStoreUnavailable",condition="store"}', value: 1 }
          - { labels: '{alertname="FunkCommitsFail",condition="commits"}', value: 1 }
          - { labels: '{alertname="FunkStoreNearlyFull",condition="store-space"}', value: 1 }
          - { labels: '{alertname="FunkStoreRolledBack",condition="store-rolled-back"}', value: 1 }
          - { labels: '{alertname="FunkFeedFails",condition="feed"}', value: 1 }
          - { labels: '{alertname="FunkFeedLags",condition="feed-lag"}', value: 1 }
          - { labels: '{alertname="FunkArchiveHasGap",condition="archive-gap"}', value: 1 }
          - { labels: '{alertname="FunkTimersFail",condition="timers-failing"}', value: 1 }
          - { labels: '{alertname="FunkTimersLate",condition="timers-late"}', value: 1 }
          - { labels: '{alertname="FunkMessagesFail",condition="messages-failing"}', value: 1 }
          - { labels: '{alertname="FunkMessagesLate",condition="messages-late"}', value: 1 }
          - { labels: '{alertname="FunkMessagesRejected",condition="messages-rejected"}', value: 1 }
          - { labels: '{alertname="FunkJobsFail",condition="jobs-failing"}', value: 1 }
          - { labels: '{alertname="FunkJobsHaveFailed",condition="jobs-failed"}', value: 1 }
          - { labels: '{alertname="FunkSignalsUnread",condition="signals-unread"}', value: 1 }
          - { labels: '{alertname="FunkIndexesFail",condition="indexes-failing"}', value: 1 }
          - { labels: '{alertname="FunkJobsLate",condition="jobs-late"}', value: 1 }
          - { labels: '{alertname="FunkOverloaded",condition="overload"}', value: 1 }
          - { labels: '{alertname="FunkClockWrong",condition="clock"}', value: 1 }
      - expr: *conditions
        eval_time: 25m
        exp_samples: []

  - name: of three queues of limits, one grows, one drains, and one is served quickly
    interval: 1m
    input_series:
      - { series: 'funk_ready{job="shop"}', values: 1x40 }
      - { series: 'funk_entities_limit_waiting{job="shop",limit="grows"}', values: 0+10x40 }
      - { series: 'funk_entities_limit_wait_seconds{job="shop",limit="grows"}', values: 0+60x40 }
      - { series: 'funk_entities_limit_waiting{job="shop",limit="drains"}', values: 500-10x40 }
      - { series: 'funk_entities_limit_wait_seconds{job="shop",limit="drains"}', values: 0+60x40 }
      - { series: 'funk_entities_limit_waiting{job="shop",limit="quick"}', values: 10x40 }
      - { series: 'funk_entities_limit_wait_seconds{job="shop",limit="quick"}', values: 5x40 }
    promql_expr_test:
      - expr: count by (alertname, limit) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="FunkLimitQueueGrows",limit="grows"}', value: 1 }
