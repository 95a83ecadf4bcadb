# Cases in which a series ends, moves to another node, or begins above 0: promtool test rules failover_test.yml
# In `values`, `_` is a scrape without the series, and `stale` ends the series.
rule_files:
  - alerts.yml

tests:
  - name: QuorateDeadLetters fires across a change of leader
    interval: 15s
    input_series:
      - series: 'quorate_subscription_dead_lettered_total{job="quorate", instance="b1", subscription="s", topic="t", partition="0"}'
        values: '2x7 stale'
      - series: 'quorate_subscription_dead_lettered_total{job="quorate", instance="b2", subscription="s", topic="t", partition="0"}'
        values: '_x9 3x80'
      - series: 'quorate_subscription_dead_lettered_total{job="quorate", instance="b3", subscription="s", topic="t", partition="1"}'
        values: '9x90'
    promql_expr_test:
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 2m
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{subscription="s"}', value: 1 }]
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: '{subscription="s"}', value: 1 }]
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 19m

  - name: QuorateDeadLetters fires across a restart that takes half an hour
    interval: 1m
    input_series:
      - series: 'up{job="quorate", instance="b3"}'
        values: '1x30 0x29 1x20'
      - series: 'quorate_subscription_dead_lettered_total{job="quorate", instance="b3", subscription="s", topic="t", partition="0"}'
        values: '2x30 stale _x29 3x20'
      - series: 'quorate_subscription_dead_lettered_total{job="quorate", instance="b3", subscription="unchanged", topic="t", partition="0"}'
        values: '2x30 stale _x29 2x20'
    promql_expr_test:
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 62m
        exp_samples: [{ labels: '{subscription="s"}', value: 1 }]
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 78m

  - name: QuorateDeadLetters fires for a new subscription whose first sample is above 0
    interval: 1m
    input_series:
      - series: 'up{job="quorate", instance="b3"}'
        values: '1x50'
      - series: 'quorate_subscription_dead_lettered_total{job="quorate", instance="b1", subscription="s", topic="t", partition="0"}'
        values: '_x30 1x20'
    promql_expr_test:
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 31m
        exp_samples: [{ labels: '{subscription="s"}', value: 1 }]
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 47m

  - name: QuorateDeadLetters fires for a subscription that was deleted and created again
    interval: 1m
    input_series:
      - series: 'up{job="quorate", instance="b3"}'
        values: '1x50'
      - series: 'quorate_subscription_dead_lettered_total{job="quorate", instance="b1", subscription="s", topic="t", partition="0"}'
        values: '50x25 stale _x2 0x3 1x15'
    promql_expr_test:
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 32m
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 35m
        exp_samples: [{ labels: '{subscription="s"}', value: 1 }]

  - name: QuorateDeadLetters is silent for a new leader that catches up, and for an old total in a new Prometheus
    interval: 15s
    input_series:
      - series: 'up{job="quorate", instance="b3"}'
        values: '1x130'
      - series: 'quorate_subscription_dead_lettered_total{job="quorate", instance="b1", subscription="s", topic="t", partition="0"}'
        values: '_ 5x99 stale'
      - series: 'quorate_subscription_dead_lettered_total{job="quorate", instance="b2", subscription="s", topic="t", partition="0"}'
        values: '_x102 0 3 5x25'
    promql_expr_test:
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 1m
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 15m
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 21m
      - expr: count by (subscription) (ALERTS{alertname="QuorateDeadLetters", alertstate="firing"})
        eval_time: 28m

  - name: QuorateMessagesRemovedUnread fires across a change of leader
    interval: 15s
    input_series:
      - series: 'quorate_subscription_lost_total{job="quorate", instance="b1", subscription="s", topic="t", partition="0"}'
        values: '2x7 stale'
      - series: 'quorate_subscription_lost_total{job="quorate", instance="b2", subscription="s", topic="t", partition="0"}'
        values: '_x9 3x80'
      - series: 'quorate_subscription_lost_total{job="quorate", instance="b3", subscription="s", topic="t", partition="1"}'
        values: '9x90'
    promql_expr_test:
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 2m
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{subscription="s"}', value: 1 }]
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: '{subscription="s"}', value: 1 }]
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 19m

  - name: QuorateMessagesRemovedUnread fires across a restart that takes half an hour
    interval: 1m
    input_series:
      - series: 'up{job="quorate", instance="b3"}'
        values: '1x30 0x29 1x20'
      - series: 'quorate_subscription_lost_total{job="quorate", instance="b3", subscription="s", topic="t", partition="0"}'
        values: '2x30 stale _x29 3x20'
      - series: 'quorate_subscription_lost_total{job="quorate", instance="b3", subscription="unchanged", topic="t", partition="0"}'
        values: '2x30 stale _x29 2x20'
    promql_expr_test:
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 62m
        exp_samples: [{ labels: '{subscription="s"}', value: 1 }]
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 78m

  - name: QuorateMessagesRemovedUnread fires for a new subscription whose first sample is above 0
    interval: 1m
    input_series:
      - series: 'up{job="quorate", instance="b3"}'
        values: '1x50'
      - series: 'quorate_subscription_lost_total{job="quorate", instance="b1", subscription="s", topic="t", partition="0"}'
        values: '_x30 1x20'
    promql_expr_test:
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 31m
        exp_samples: [{ labels: '{subscription="s"}', value: 1 }]
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 47m

  - name: QuorateMessagesRemovedUnread fires for a subscription that was deleted and created again
    interval: 1m
    input_series:
      - series: 'up{job="quorate", instance="b3"}'
        values: '1x50'
      - series: 'quorate_subscription_lost_total{job="quorate", instance="b1", subscription="s", topic="t", partition="0"}'
        values: '50x25 stale _x2 0x3 1x15'
    promql_expr_test:
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 32m
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 35m
        exp_samples: [{ labels: '{subscription="s"}', value: 1 }]

  - name: QuorateMessagesRemovedUnread is silent for a new leader that catches up, and for an old total in a new Prometheus
    interval: 15s
    input_series:
      - series: 'up{job="quorate", instance="b3"}'
        values: '1x130'
      - series: 'quorate_subscription_lost_total{job="quorate", instance="b1", subscription="s", topic="t", partition="0"}'
        values: '_ 5x99 stale'
      - series: 'quorate_subscription_lost_total{job="quorate", instance="b2", subscription="s", topic="t", partition="0"}'
        values: '_x102 0 3 5x25'
    promql_expr_test:
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 1m
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 15m
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 21m
      - expr: count by (subscription) (ALERTS{alertname="QuorateMessagesRemovedUnread", alertstate="firing"})
        eval_time: 28m

  # After its restart, b1 counts as much as before, b2 has a new address, and b3 counts nothing.
  - name: QuorateDamageFound fires across a restart
    interval: 1m
    input_series:
      - series: 'quorate_repaired_entries_total{job="quorate", instance="b1"}'
        values: '1x80'
      - series: 'process_start_time_seconds{job="quorate", instance="b1"}'
        values: '-9000x9 590x70'
      - series: 'quorate_repaired_entries_total{job="quorate", instance="b2"}'
        values: '_x10 1x70'
      - series: 'process_start_time_seconds{job="quorate", instance="b2"}'
        values: '_x10 590x70'
      - series: 'quorate_repaired_entries_total{job="quorate", instance="b3"}'
        values: '1x9 0x70'
      - series: 'process_start_time_seconds{job="quorate", instance="b3"}'
        values: '-9000x9 590x70'
      - series: 'quorate_replica_damage_total{job="quorate", instance="b1"}'
        values: '0x80'
      - series: 'quorate_replica_damage_total{job="quorate", instance="b2"}'
        values: '_x10 0x70'
      - series: 'quorate_replica_damage_total{job="quorate", instance="b3"}'
        values: '0x80'
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="QuorateDamageFound", alertstate="firing"})
        eval_time: 9m
      - expr: count by (instance) (ALERTS{alertname="QuorateDamageFound", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: '{instance="b1"}', value: 1 }, { labels: '{instance="b2"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="QuorateDamageFound", alertstate="firing"})
        eval_time: 71m

  # After its restart, b1 counts as much as before, b2 has a new address, and b3 counts nothing.
  - name: QuorateRewriteFailed fires across a restart
    interval: 1m
    input_series:
      - series: 'quorate_rewrites_failed_total{job="quorate", instance="b1"}'
        values: '1x80'
      - series: 'process_start_time_seconds{job="quorate", instance="b1"}'
        values: '-9000x9 590x70'
      - series: 'quorate_rewrites_failed_total{job="quorate", instance="b2"}'
        values: '_x10 1x70'
      - series: 'process_start_time_seconds{job="quorate", instance="b2"}'
        values: '_x10 590x70'
      - series: 'quorate_rewrites_failed_total{job="quorate", instance="b3"}'
        values: '1x9 0x70'
      - series: 'process_start_time_seconds{job="quorate", instance="b3"}'
        values: '-9000x9 590x70'
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="QuorateRewriteFailed", alertstate="firing"})
        eval_time: 9m
      - expr: count by (instance) (ALERTS{alertname="QuorateRewriteFailed", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: '{instance="b1"}', value: 1 }, { labels: '{instance="b2"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="QuorateRewriteFailed", alertstate="firing"})
        eval_time: 71m

  # After its restart, b1 counts as much as before, b2 has a new address, and b3 counts nothing.
  - name: QuorateTaskPanicked fires across a restart
    interval: 1m
    input_series:
      - series: 'quorate_task_panics_total{job="quorate", instance="b1"}'
        values: '1x80'
      - series: 'process_start_time_seconds{job="quorate", instance="b1"}'
        values: '-9000x9 590x70'
      - series: 'quorate_task_panics_total{job="quorate", instance="b2"}'
        values: '_x10 1x70'
      - series: 'process_start_time_seconds{job="quorate", instance="b2"}'
        values: '_x10 590x70'
      - series: 'quorate_task_panics_total{job="quorate", instance="b3"}'
        values: '1x9 0x70'
      - series: 'process_start_time_seconds{job="quorate", instance="b3"}'
        values: '-9000x9 590x70'
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="QuorateTaskPanicked", alertstate="firing"})
        eval_time: 9m
      - expr: count by (instance) (ALERTS{alertname="QuorateTaskPanicked", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: '{instance="b1"}', value: 1 }, { labels: '{instance="b2"}', value: 1 }]
      - expr: count by (instance) (ALERTS{alertname="QuorateTaskPanicked", alertstate="firing"})
        eval_time: 71m

  - name: QuorateTierBlocked fires across a restart
    interval: 1m
    input_series:
      - series: 'quorate_tier_store_errors_total{job="quorate", instance="b1"}'
        values: '0+2x10 stale 2+2x15'
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="QuorateTierBlocked", alertstate="firing"})
        eval_time: 23m
        exp_samples: [{ labels: '{instance="b1"}', value: 1 }]

  - name: QuorateScheduleFailing fires across an election
    interval: 15s
    input_series:
      - series: 'quorate_schedules_failing{job="quorate", instance="b1"}'
        values: '1x11 stale'
      - series: 'quorate_schedules_failing{job="quorate", instance="b2"}'
        values: '0x13 1x16'
    promql_expr_test:
      - expr: count(ALERTS{alertname="QuorateScheduleFailing", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: QuorateSagaStuck fires across an election
    interval: 15s
    input_series:
      - series: 'quorate_sagas_stuck{job="quorate", instance="b1", bus="shop", partition="0"}'
        values: '1x11 stale'
      - series: 'quorate_sagas_stuck{job="quorate", instance="b2", bus="shop", partition="0"}'
        values: '_x14 1x16'
    promql_expr_test:
      - expr: count by (bus) (ALERTS{alertname="QuorateSagaStuck", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{bus="shop"}', value: 1 }]

  - name: QuorateConsumerGroupStalled fires across an election
    interval: 15s
    input_series:
      - series: 'quorate_consumer_group_lag{job="quorate", instance="b1", group="g", topic="t"}'
        values: '5x31 stale'
      - series: 'quorate_consumer_group_lag{job="quorate", instance="b2", group="g", topic="t"}'
        values: '_x34 5x40'
      - series: 'quorate_consumer_group_committed_offsets{job="quorate", instance="b1", group="g", topic="t"}'
        values: '70x31 stale'
      - series: 'quorate_consumer_group_committed_offsets{job="quorate", instance="b2", group="g", topic="t"}'
        values: '_x34 70x40'
      - series: 'quorate_consumer_group_members{job="quorate", instance="b1", group="g"}'
        values: '2x31 stale'
      - series: 'quorate_consumer_group_members{job="quorate", instance="b2", group="g"}'
        values: '_x34 2x40'
    promql_expr_test:
      - expr: count by (group) (ALERTS{alertname="QuorateConsumerGroupStalled", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: '{group="g"}', value: 1 }]
