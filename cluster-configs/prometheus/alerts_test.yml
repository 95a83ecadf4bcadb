# A firing and a silent case for each alert: promtool test rules alerts_test.yml
rule_files:
  - alerts.yml

tests:
  - name: QuorateNodeDown fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'up{job="quorate", instance="b1"}', values: '0x30' }
    alert_rule_test:
      - alertname: QuorateNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, instance: b1, job: quorate }
            exp_annotations:
              summary: 'Node b1 doesn''t answer'
              description: 'The others go on, but the next failure may cost a majority.'
              action: Run `quorate cluster status`. Start the node again, or replace it.
              runbook: docs/operating/alerts.md#quoratenodedown
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratenodedown

  - name: QuorateNodeDown is silent
    interval: 15s
    input_series:
      - { series: 'up{job="quorate", instance="b1"}', values: '1x10 0 1x20' }
    alert_rule_test:
      - alertname: QuorateNodeDown
        eval_time: 3m

  - name: QuorateNoQuorum fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_raft_impaired_groups{job="quorate", lacks="leader"}', values: '4x30' }
    alert_rule_test:
      - alertname: QuorateNoQuorum
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: '4 partitions have no leader'
              description: 'Nothing can be published to them or read from them.'
              action: Run `quorate cluster status`, and start the unreachable nodes with their data.
              runbook: docs/operating/alerts.md#quoratenoquorum
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratenoquorum

  - name: QuorateNoQuorum is silent
    interval: 15s
    input_series:
      - { series: 'quorate_raft_impaired_groups{job="quorate", lacks="leader"}', values: '0x30' }
      - { series: 'quorate_raft_impaired_groups{job="quorate", lacks="replica"}', values: '4x30' }
    alert_rule_test:
      - alertname: QuorateNoQuorum
        eval_time: 2m

  - name: QuoratePublishingFails fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_published_total{job="quorate", outcome="ok"}', values: '0+90x60' }
      - { series: 'quorate_published_total{job="quorate", outcome="NO_LEADER"}', values: '0+10x60' }
    alert_rule_test:
      - alertname: QuoratePublishingFails
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: '10% of the messages can''t be published'
              action: Run `quorate diagnose publishing`.
              runbook: docs/operating/alerts.md#quoratepublishingfails
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratepublishingfails

  - name: QuoratePublishingFails is silent
    interval: 15s
    input_series:
      - { series: 'quorate_published_total{job="quorate", outcome="ok"}', values: '0+90x60' }
      - { series: 'quorate_published_total{job="quorate", outcome="RATE_LIMITED"}', values: '0+90x60' }
      - { series: 'quorate_published_total{job="quorate", outcome="NO_LEADER"}', values: '0+1x60' }
    alert_rule_test:
      - alertname: QuoratePublishingFails
        eval_time: 12m

  - name: QuoratePublishingSlow fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_append_seconds_bucket{job="quorate", le="0.5"}', values: '0+90x60' }
      - { series: 'quorate_append_seconds_bucket{job="quorate", le="1"}', values: '0+100x60' }
      - { series: 'quorate_append_seconds_bucket{job="quorate", le="+Inf"}', values: '0+100x60' }
    alert_rule_test:
      - alertname: QuoratePublishingSlow
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: '5 % of the batches take longer than 750ms to be on disk on a majority'
              action: Run `quorate diagnose latency`.
              runbook: docs/operating/alerts.md#quoratepublishingslow
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratepublishingslow

  - name: QuoratePublishingSlow is silent
    interval: 15s
    input_series:
      - { series: 'quorate_append_seconds_bucket{job="quorate", le="0.5"}', values: '0+99x60' }
      - { series: 'quorate_append_seconds_bucket{job="quorate", le="1"}', values: '0+100x60' }
      - { series: 'quorate_append_seconds_bucket{job="quorate", le="+Inf"}', values: '0+100x60' }
    alert_rule_test:
      - alertname: QuoratePublishingSlow
        eval_time: 15m

  - name: QuorateDiskSlow fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_wal_sync_seconds_bucket{job="quorate", instance="b1", le="0.5"}', values: '0+90x60' }
      - { series: 'quorate_wal_sync_seconds_bucket{job="quorate", instance="b1", le="1"}', values: '0+100x60' }
      - { series: 'quorate_wal_sync_seconds_bucket{job="quorate", instance="b1", le="+Inf"}', values: '0+100x60' }
    alert_rule_test:
      - alertname: QuorateDiskSlow
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: page, instance: b1 }
            exp_annotations:
              summary: 'The disk of b1 needs 750ms to write'
              description: 'A leader that no majority has answered for 2 s refuses writes.'
              action: Find what else uses the disk, or move its replicas away with `quorate node drain`.
              runbook: docs/operating/alerts.md#quoratediskslow
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratediskslow

  - name: QuorateDiskSlow is silent
    interval: 15s
    input_series:
      - { series: 'quorate_wal_sync_seconds_bucket{job="quorate", instance="b1", le="0.5"}', values: '0+99x60' }
      - { series: 'quorate_wal_sync_seconds_bucket{job="quorate", instance="b1", le="1"}', values: '0+100x60' }
      - { series: 'quorate_wal_sync_seconds_bucket{job="quorate", instance="b1", le="+Inf"}', values: '0+100x60' }
    alert_rule_test:
      - alertname: QuorateDiskSlow
        eval_time: 15m

  - name: QuorateDiskStalled fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_disk_slow{job="quorate", instance="b1"}', values: '1x54 0x1 1x10' }
    alert_rule_test:
      - alertname: QuorateDiskStalled
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, instance: b1 }
            exp_annotations:
              summary: 'The disk of b1 hangs, or is far slower than the others'
              action: Check the disk. If it is broken, replace the node.
              runbook: docs/operating/alerts.md#quoratediskstalled
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratediskstalled

  - name: QuorateDiskStalled is silent
    interval: 15s
    input_series:
      - { series: 'quorate_disk_slow{job="quorate", instance="b1"}', values: '0x54 1x2 0x10' }
    alert_rule_test:
      - alertname: QuorateDiskStalled
        eval_time: 15m

  - name: QuorateDiskFull fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_disk_free_bytes{job="quorate", instance="b1"}', values: '9x90' }
      - { series: 'quorate_disk_bytes{job="quorate", instance="b1"}', values: '100x90' }
    alert_rule_test:
      - alertname: QuorateDiskFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page, instance: b1, job: quorate }
            exp_annotations:
              summary: 'The disk of b1 is full, or will be within a day'
              description: 'Publishing stops before it is full.'
              action: Drain backlogs, shorten retention with `quorate topic update`, enlarge the disk, or add a node.
              runbook: docs/operating/alerts.md#quoratediskfull
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratediskfull

  - name: QuorateDiskFull fires near the reserve of a small disk
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_disk_free_bytes{job="quorate", instance="b1"}', values: '40x90' }
      - { series: 'quorate_disk_reserve_bytes{job="quorate", instance="b1"}', values: '33x90' }
      - { series: 'quorate_disk_bytes{job="quorate", instance="b1"}', values: '100x90' }
    alert_rule_test:
      - alertname: QuorateDiskFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page, instance: b1, job: quorate }
            exp_annotations:
              summary: 'The disk of b1 is full, or will be within a day'
              description: 'Publishing stops before it is full.'
              action: Drain backlogs, shorten retention with `quorate topic update`, enlarge the disk, or add a node.
              runbook: docs/operating/alerts.md#quoratediskfull
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratediskfull

  - name: QuorateDiskFull is silent
    interval: 15s
    input_series:
      - { series: 'quorate_disk_free_bytes{job="quorate", instance="b1"}', values: '50x90' }
      - { series: 'quorate_disk_bytes{job="quorate", instance="b1"}', values: '100x90' }
    alert_rule_test:
      - alertname: QuorateDiskFull
        eval_time: 20m

  - name: QuorateDiskFull fires on a forecast
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_disk_full_warning{job="quorate", instance="b1"}'
        values: '1x40'
    alert_rule_test:
      - alertname: QuorateDiskFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: page, instance: b1, job: quorate }
            exp_annotations:
              summary: The disk of b1 is full, or will be within a day
              description: Publishing stops before it is full.
              action: Drain backlogs, shorten retention with `quorate topic update`, enlarge the disk, or add a node.
              runbook: docs/operating/alerts.md#quoratediskfull
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratediskfull

  - name: QuorateDiskFull is silent for growth that will end at the retention
    interval: 15s
    input_series:
      - series: 'quorate_disk_free_bytes{job="quorate", instance="b1"}'
        values: '900-2x90'
      - series: 'quorate_disk_bytes{job="quorate", instance="b1"}'
        values: '1000x90'
      - series: 'quorate_disk_full_warning{job="quorate", instance="b1"}'
        values: '0x90'
    alert_rule_test:
      - alertname: QuorateDiskFull
        eval_time: 20m

  - name: QuorateReplicaMissing fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_raft_impaired_groups{job="quorate", lacks="replica"}', values: '2x90' }
    alert_rule_test:
      - alertname: QuorateReplicaMissing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: '2 partitions lack a replica'
              description: 'The next failure may cost them their majority. `quorate cluster status` names them.'
              action: Run `quorate cluster status`. Start or replace the node that is down.
              runbook: docs/operating/alerts.md#quoratereplicamissing
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratereplicamissing

  - name: QuorateReplicaMissing is silent
    interval: 15s
    input_series:
      - { series: 'quorate_raft_impaired_groups{job="quorate", lacks="replica"}', values: '2x30 0x60' }
    alert_rule_test:
      - alertname: QuorateReplicaMissing
        eval_time: 20m

  - name: QuorateReplicasDiffer fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_differing_replicas{job="quorate", instance="b1"}', values: '1x60' }
    alert_rule_test:
      - alertname: QuorateReplicasDiffer
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, instance: b1 }
            exp_annotations:
              summary: 'b1 has replicas that differ from the others'
              action: Run `quorate cluster verify`.
              runbook: docs/operating/alerts.md#quoratereplicasdiffer
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratereplicasdiffer

  - name: QuorateReplicasDiffer is silent
    interval: 15s
    input_series:
      - { series: 'quorate_differing_replicas{job="quorate", instance="b1"}', values: '1x20 0x40' }
    alert_rule_test:
      - alertname: QuorateReplicasDiffer
        eval_time: 15m

  - name: QuorateDivergedCopies fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_diverged_copies{job="quorate", instance="b1"}', values: '1x60' }
    alert_rule_test:
      - alertname: QuorateDivergedCopies
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, instance: b1 }
            exp_annotations:
              summary: 'b1 keeps diverged copies, which may hold messages that no replica has'
              action: List them with `quorate node diverged`. Salvage what you need, then delete them.
              runbook: docs/operating/alerts.md#quoratedivergedcopies
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratedivergedcopies

  - name: QuorateDivergedCopies is silent
    interval: 15s
    input_series:
      - { series: 'quorate_diverged_copies{job="quorate", instance="b1"}', values: '1x30 0x30' }
    alert_rule_test:
      - alertname: QuorateDivergedCopies
        eval_time: 15m

  - name: QuorateDamageRemains fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_unreadable_entries{job="quorate", instance="b1"}', values: '2x90' }
      - { series: 'quorate_damaged_replicas{job="quorate", instance="b1"}', values: '0x90' }
    alert_rule_test:
      - alertname: QuorateDamageRemains
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page, instance: b1, job: quorate }
            exp_annotations:
              summary: 'b1 has damaged data that it cannot repair'
              action: Run `quorate diagnose hardware`, and start the nodes that are down.
              runbook: docs/operating/alerts.md#quoratedamageremains
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratedamageremains

  - name: QuorateDamageRemains is silent
    interval: 15s
    input_series:
      - { series: 'quorate_unreadable_entries{job="quorate", instance="b1"}', values: '2x10 0x80' }
      - { series: 'quorate_damaged_replicas{job="quorate", instance="b1"}', values: '0x90' }
    alert_rule_test:
      - alertname: QuorateDamageRemains
        eval_time: 20m

  - name: QuorateDamageFound fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_repaired_entries_total{job="quorate", instance="b1"}', values: '0x10 1x80' }
      - { series: 'quorate_replica_damage_total{job="quorate", instance="b1"}', values: '0x90' }
    alert_rule_test:
      - alertname: QuorateDamageFound
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1, job: quorate }
            exp_annotations:
              summary: 'b1 has found damaged data on its disk'
              action: Check the disk. If damage recurs, replace the node.
              runbook: docs/operating/alerts.md#quoratedamagefound
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratedamagefound

  - name: QuorateDamageFound is silent
    interval: 15s
    input_series:
      - { series: 'quorate_repaired_entries_total{job="quorate", instance="b1"}', values: '3x90' }
      - { series: 'quorate_replica_damage_total{job="quorate", instance="b1"}', values: '0x90' }
    alert_rule_test:
      - alertname: QuorateDamageFound
        eval_time: 20m

  - name: QuorateScrubLate fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_scrub_age_seconds{job="quorate", instance="b1"}', values: '2001x90' }
      - { series: 'quorate_scrub_interval_seconds{job="quorate", instance="b1"}', values: '1000x90' }
    alert_rule_test:
      - alertname: QuorateScrubLate
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1, job: quorate }
            exp_annotations:
              summary: 'b1 is late in checking its data for damage'
              action: Run `quorate diagnose hardware`.
              runbook: docs/operating/alerts.md#quoratescrublate
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratescrublate

  - name: QuorateScrubLate is silent
    interval: 15s
    input_series:
      - { series: 'quorate_scrub_age_seconds{job="quorate", instance="b1"}', values: '1500x90' }
      - { series: 'quorate_scrub_interval_seconds{job="quorate", instance="b1"}', values: '1000x90' }
    alert_rule_test:
      - alertname: QuorateScrubLate
        eval_time: 20m

  - name: QuorateClockWrong fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_clock_offset_seconds{job="quorate", instance="b1"}', values: '60x90' }
    alert_rule_test:
      - alertname: QuorateClockWrong
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1, job: quorate }
            exp_annotations:
              summary: 'The clock of b1 differs from those of the other nodes'
              action: Repair the time synchronisation of that machine.
              runbook: docs/operating/alerts.md#quorateclockwrong
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quorateclockwrong

  - name: QuorateClockWrong is silent
    interval: 15s
    input_series:
      - { series: 'quorate_clock_offset_seconds{job="quorate", instance="b1"}', values: '1x90' }
    alert_rule_test:
      - alertname: QuorateClockWrong
        eval_time: 20m

  - name: QuorateLimitReached fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_refused_total{job="quorate", instance="b1", limit="limits.connections"}', values: '0+1x60' }
    alert_rule_test:
      - alertname: QuorateLimitReached
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1, limit: limits.connections }
            exp_annotations:
              summary: 'b1 refuses clients: they have reached limits.connections'
              action: Run `quorate diagnose bottleneck`.
              runbook: docs/operating/alerts.md#quoratelimitreached
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratelimitreached

  - name: QuorateLimitReached is silent
    interval: 15s
    input_series:
      - { series: 'quorate_refused_total{job="quorate", instance="b1", limit="limits.connections"}', values: '7x60' }
    alert_rule_test:
      - alertname: QuorateLimitReached
        eval_time: 12m

  - name: QuorateBacklog fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_subscription_oldest_unacknowledged_seconds{job="quorate", subscription="s", topic="t", partition="0"}', values: '1000x60' }
    alert_rule_test:
      - alertname: QuorateBacklog
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: ticket, subscription: s, topic: t }
            exp_annotations:
              summary: 'A message of t has waited for 16m 40s in subscription s'
              action: Run `quorate diagnose backlog`.
              runbook: docs/operating/alerts.md#quoratebacklog
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratebacklog

  - name: QuorateBacklog is silent
    interval: 15s
    input_series:
      - { series: 'quorate_subscription_oldest_unacknowledged_seconds{job="quorate", subscription="s", topic="t", partition="0"}', values: '800x60' }
    alert_rule_test:
      - alertname: QuorateBacklog
        eval_time: 10m

  - name: QuorateBacklog fires although the age is briefly unknown
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_subscription_oldest_unacknowledged_seconds{job="quorate", subscription="s", topic="t"}'
        values: '1000x30 NaN NaN 1000x20'
    alert_rule_test:
      - alertname: QuorateBacklog
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: ticket, subscription: s, topic: t }
            exp_annotations:
              summary: A message of t has waited for 16m 40s in subscription s
              action: Run `quorate diagnose backlog`.
              runbook: docs/operating/alerts.md#quoratebacklog
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratebacklog

  - name: QuorateBacklog is silent for the record of redrives
    interval: 15s
    input_series:
      - series: 'quorate_subscription_oldest_unacknowledged_seconds{job="quorate", subscription="quorate.redrive.t", topic="t"}'
        values: '1000x60'
    alert_rule_test:
      - alertname: QuorateBacklog
        eval_time: 10m

  - name: QuorateDeadLetters fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_subscription_dead_lettered_total{job="quorate", subscription="s", topic="t", partition="0"}', values: '0x40 3x20' }
    alert_rule_test:
      - alertname: QuorateDeadLetters
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: ticket, subscription: s, topic: t }
            exp_annotations:
              summary: 'Messages of subscription s have become dead letters'
              action: Find the topic with `quorate dlq ls`, and read the errors with `quorate dlq peek`.
              runbook: docs/operating/alerts.md#quoratedeadletters
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratedeadletters

  - name: QuorateDeadLetters is silent
    interval: 15s
    input_series:
      - { series: 'quorate_subscription_dead_lettered_total{job="quorate", subscription="s", topic="t", partition="0"}', values: '3x60' }
    alert_rule_test:
      - alertname: QuorateDeadLetters
        eval_time: 15m

  - name: QuorateMessagesRemovedUnread fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_subscription_lost_total{job="quorate", subscription="s", topic="t", partition="0"}', values: '0x40 3x20' }
    alert_rule_test:
      - alertname: QuorateMessagesRemovedUnread
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: ticket, subscription: s, topic: t }
            exp_annotations:
              summary: 'Retention has removed messages before subscription s acknowledged them'
              action: Lengthen retention with `quorate topic update`, then run `quorate diagnose backlog`.
              runbook: docs/operating/alerts.md#quoratemessagesremovedunread
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratemessagesremovedunread

  - name: QuorateMessagesRemovedUnread is silent
    interval: 15s
    input_series:
      - { series: 'quorate_subscription_lost_total{job="quorate", subscription="s", topic="t", partition="0"}', values: '3x60' }
    alert_rule_test:
      - alertname: QuorateMessagesRemovedUnread
        eval_time: 15m

  - name: QuorateMessagesRemovedUnread fires for a group, also after it has moved on
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_consumer_group_lost_offsets{job="quorate", group="g", topic="t"}'
        values: '0x20 7 0x40'
    alert_rule_test:
      - alertname: QuorateMessagesRemovedUnread
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: ticket, group: g, topic: t }
            exp_annotations:
              summary: Retention has removed messages before consumer group g acknowledged them
              action: Lengthen retention with `quorate topic update`, then run `quorate diagnose backlog`.
              runbook: docs/operating/alerts.md#quoratemessagesremovedunread
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratemessagesremovedunread

  - name: QuorateMessagesRemovedUnread is silent for the record of redrives, and for an old loss
    interval: 15s
    input_series:
      - series: 'quorate_subscription_lost_total{job="quorate", subscription="quorate.redrive.t", topic="t"}'
        values: '0+1x80'
      - series: 'quorate_consumer_group_lost_offsets{job="quorate", group="g", topic="t"}'
        values: '7 0x80'
    alert_rule_test:
      - alertname: QuorateMessagesRemovedUnread
        eval_time: 20m

  - name: QuorateVersionsDiffer fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_build_info{job="quorate", instance="b1", version="1"}', values: '1x6100' }
      - { series: 'quorate_build_info{job="quorate", instance="b2", version="2"}', values: '1x6100' }
    alert_rule_test:
      - alertname: QuorateVersionsDiffer
        eval_time: 25h
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: 'The nodes run 2 versions: finish the upgrade'
              action: Install the same version on all nodes, then run `quorate cluster roll`.
              runbook: docs/operating/alerts.md#quorateversionsdiffer
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quorateversionsdiffer

  - name: QuorateVersionsDiffer is silent
    interval: 15s
    input_series:
      - { series: 'quorate_build_info{job="quorate", instance="b1", version="2"}', values: '1x6100' }
      - { series: 'quorate_build_info{job="quorate", instance="b2", version="2"}', values: '1x6100' }
    alert_rule_test:
      - alertname: QuorateVersionsDiffer
        eval_time: 25h

  - name: QuorateMessagesStalled fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_outgoing_oldest_seconds{job="quorate", instance="b1"}', values: '20x20' }
    alert_rule_test:
      - alertname: QuorateMessagesStalled
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1 }
            exp_annotations:
              summary: 'Committed messages at b1 have not reached their topics'
              action: Run `quorate diagnose transactions`.
              runbook: docs/operating/alerts.md#quoratemessagesstalled
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratemessagesstalled

  - name: QuorateMessagesStalled is silent
    interval: 15s
    input_series:
      - { series: 'quorate_outgoing_oldest_seconds{job="quorate", instance="b1"}', values: '5x20' }
    alert_rule_test:
      - alertname: QuorateMessagesStalled
        eval_time: 3m

  - name: QuorateHalfMessageUndecided fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_half_messages_oldest_seconds{job="quorate", instance="b1"}', values: '1800x20' }
    alert_rule_test:
      - alertname: QuorateHalfMessageUndecided
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1 }
            exp_annotations:
              summary: 'A half message at b1 has waited for its decision for 15 minutes'
              action: Find it with `quorate transaction ls`, then publish or discard it.
              runbook: docs/operating/alerts.md#quoratehalfmessageundecided
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratehalfmessageundecided

  - name: QuorateHalfMessageUndecided is silent
    interval: 15s
    input_series:
      - { series: 'quorate_half_messages_oldest_seconds{job="quorate", instance="b1"}', values: '450x20' }
    alert_rule_test:
      - alertname: QuorateHalfMessageUndecided
        eval_time: 3m

  - name: QuorateKafkaTransactionOpen fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_kafka_transactions_oldest_seconds{job="quorate", instance="b1"}', values: '1800x20' }
    alert_rule_test:
      - alertname: QuorateKafkaTransactionOpen
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1 }
            exp_annotations:
              summary: 'Readers at b1 have waited for an open Kafka transaction for 15 minutes'
              action: Find its producer with `kafka-transactions.sh list`, then restart it.
              runbook: docs/operating/alerts.md#quoratekafkatransactionopen
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratekafkatransactionopen

  - name: QuorateKafkaTransactionOpen is silent
    interval: 15s
    input_series:
      - { series: 'quorate_kafka_transactions_oldest_seconds{job="quorate", instance="b1"}', values: '450x20' }
    alert_rule_test:
      - alertname: QuorateKafkaTransactionOpen
        eval_time: 3m

  - name: QuorateBreakerOpen fires, also across a change of leader
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_subscription_breaker_open{job="quorate", instance="b1", topic="orders", subscription="billing", partition="0"}'
        values: '1x20 stale'
      - series: 'quorate_subscription_breaker_open{job="quorate", instance="b2", topic="orders", subscription="billing", partition="0"}'
        values: '_x21 0x4 1x30'
    alert_rule_test:
      - alertname: QuorateBreakerOpen
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: ticket, subscription: billing, topic: orders }
            exp_annotations:
              summary: The circuit breaker of subscription billing stays open
              action: Read the last error with `quorate subscription get billing`, and fix its cause.
              runbook: docs/operating/alerts.md#quoratebreakeropen
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratebreakeropen

  - name: QuorateBreakerOpen is silent after a short outage
    interval: 15s
    input_series:
      - series: 'quorate_subscription_breaker_open{job="quorate", instance="b1", topic="orders", subscription="billing", partition="0"}'
        values: '1x20 0x30'
    alert_rule_test:
      - alertname: QuorateBreakerOpen
        eval_time: 11m

  - name: QuorateFilterFailed fires across a change of leader
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_subscription_filter_failed{job="quorate", instance="b1", topic="orders", subscription="billing", partition="0"}'
        values: '1x4 stale'
      - series: 'quorate_subscription_filter_failed{job="quorate", instance="b2", topic="orders", subscription="billing", partition="0"}'
        values: '_x5 0 1x10'
    alert_rule_test:
      - alertname: QuorateFilterFailed
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, subscription: billing, topic: orders }
            exp_annotations:
              summary: Subscription billing has stopped at a message for which its filter fails
              action: Run `quorate diagnose backlog`. Change the filter, add a dead-letter topic, or delete the message.
              runbook: docs/operating/alerts.md#quoratefilterfailed
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratefilterfailed

  - name: QuorateFilterFailed is silent after a quick fix
    interval: 15s
    input_series:
      - series: 'quorate_subscription_filter_failed{job="quorate", instance="b1", topic="orders", subscription="shipping", partition="0"}'
        values: '0x8 1 0x8'
    alert_rule_test:
      - alertname: QuorateFilterFailed
        eval_time: 3m

  - name: QuorateSagaStuck fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_sagas_stuck{job="quorate", instance="b1", bus="shop", partition="0"}', values: '2x30' }
    alert_rule_test:
      - alertname: QuorateSagaStuck
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: ticket, bus: shop }
            exp_annotations:
              summary: A compensation of a saga on the bus shop keeps failing
              action: Run `quorate saga ls shop --stuck`, then fix the cause or skip the compensation.
              runbook: docs/operating/alerts.md#quoratesagastuck
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratesagastuck

  - name: QuorateSagaStuck is silent if a retry succeeds soon
    interval: 15s
    input_series:
      - { series: 'quorate_sagas_stuck{job="quorate", instance="b1", bus="shop", partition="0"}', values: '1x8 0x22' }
    alert_rule_test:
      - alertname: QuorateSagaStuck
        eval_time: 6m

  - name: QuorateConsumerGroupStalled fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 1m
    input_series:
      - series: 'quorate_consumer_group_lag{job="quorate", instance="b1", group="billing", topic="orders"}'
        values: '5+1x20'
      - series: 'quorate_consumer_group_committed_offsets{job="quorate", instance="b1", group="billing", topic="orders"}'
        values: '70x20'
      - { series: 'quorate_consumer_group_members{job="quorate", instance="b1", group="billing"}', values: '2x20' }
    alert_rule_test:
      - alertname: QuorateConsumerGroupStalled
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: ticket, group: billing, topic: orders }
            exp_annotations:
              summary: Consumer group billing has lag in orders, and commits nothing
              action: Run `quorate group get` with its name, and read the logs of the members that own the partitions.
              runbook: docs/operating/alerts.md#quorateconsumergroupstalled
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quorateconsumergroupstalled

  - name: QuorateConsumerGroupStalled is silent for a group that commits, has no lag or has no members
    interval: 1m
    input_series:
      - series: 'quorate_consumer_group_lag{job="quorate", instance="b1", group="busy", topic="orders"}'
        values: '5x20'
      - series: 'quorate_consumer_group_committed_offsets{job="quorate", instance="b1", group="busy", topic="orders"}'
        values: '70+9x20'
      - { series: 'quorate_consumer_group_members{job="quorate", instance="b1", group="busy"}', values: '2x20' }
      - series: 'quorate_consumer_group_lag{job="quorate", instance="b1", group="idle", topic="orders"}'
        values: '0x20'
      - series: 'quorate_consumer_group_committed_offsets{job="quorate", instance="b1", group="idle", topic="orders"}'
        values: '70x20'
      - { series: 'quorate_consumer_group_members{job="quorate", instance="b1", group="idle"}', values: '2x20' }
      - series: 'quorate_consumer_group_lag{job="quorate", instance="b1", group="stopped", topic="orders"}'
        values: '5x20'
      - series: 'quorate_consumer_group_committed_offsets{job="quorate", instance="b1", group="stopped", topic="orders"}'
        values: '70x20'
      - { series: 'quorate_consumer_group_members{job="quorate", instance="b1", group="stopped"}', values: '0x20' }
    alert_rule_test:
      - alertname: QuorateConsumerGroupStalled
        eval_time: 16m

  - name: QuorateMirrorBehind fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_mirror_behind_seconds{job="quorate", instance="b1"}', values: '400x20' }
    alert_rule_test:
      - alertname: QuorateMirrorBehind
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: A mirrored topic hasn't been synced for five minutes
              action: Check that `quorate mirror run` is running, and read its warnings.
              runbook: docs/operating/alerts.md#quoratemirrorbehind
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratemirrorbehind

  - name: QuorateMirrorBehind is silent
    interval: 15s
    input_series:
      - { series: 'quorate_mirror_behind_seconds{job="quorate", instance="b1"}', values: '12x20' }
    alert_rule_test:
      - alertname: QuorateMirrorBehind
        eval_time: 3m

  - name: QuorateBackupLate fires, also while a node has no map
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - { series: 'quorate_backup_age_seconds{job="quorate", instance="b1"}', values: '93600x40' }
      - { series: 'quorate_backup_age_seconds{job="quorate", instance="b2"}', values: '0x40' }
      - { series: 'quorate_backup_alert_after_seconds{job="quorate", instance="b1"}', values: '90000x40' }
    alert_rule_test:
      - alertname: QuorateBackupLate
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: No backup has been complete for 1d 2h 0m 0s
              action: Run `quorate diagnose backup`, and read the output of the backup job.
              runbook: docs/operating/alerts.md#quoratebackuplate
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratebackuplate

  - name: QuorateBackupLate is silent, also while a node has an outdated map
    interval: 15s
    input_series:
      - { series: 'quorate_backup_age_seconds{job="quorate", instance="b1"}', values: '600x40' }
      - { series: 'quorate_backup_age_seconds{job="quorate", instance="b2"}', values: '93600x40' }
      - { series: 'quorate_backup_alert_after_seconds{job="quorate", instance="b1"}', values: '90000x40' }
    alert_rule_test:
      - alertname: QuorateBackupLate
        eval_time: 6m

  - name: QuorateBackupLate is silent without a limit
    interval: 15s
    input_series:
      - { series: 'quorate_backup_age_seconds{job="quorate", instance="b1"}', values: '93600x40' }
      - { series: 'quorate_backup_alert_after_seconds{job="quorate", instance="b1"}', values: '0x40' }
    alert_rule_test:
      - alertname: QuorateBackupLate
        eval_time: 6m

  - name: an alert has no link without the address of the manual
    interval: 15s
    input_series:
      - { series: 'quorate_mirror_behind_seconds{job="quorate", instance="b1"}', values: '400x20' }
    alert_rule_test:
      - alertname: QuorateMirrorBehind
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: A mirrored topic hasn't been synced for five minutes
              action: Check that `quorate mirror run` is running, and read its warnings.
              runbook: docs/operating/alerts.md#quoratemirrorbehind
              runbook_url: ''

  - name: QuorateLossExpected fires throughout a failover
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_subscription_loses_messages_in_seconds{job="quorate", instance="b1", subscription="s", topic="t"}'
        values: '36000x21 stale'
      - series: 'quorate_subscription_loss_warning{job="quorate", instance="b1", subscription="s", topic="t"}'
        values: '1x21 stale'
      - series: 'quorate_subscription_loses_messages_in_seconds{job="quorate", instance="b2", subscription="s", topic="t"}'
        values: '_x22 NaN NaN NaN 36000x60'
      - series: 'quorate_subscription_loss_warning{job="quorate", instance="b2", subscription="s", topic="t"}'
        values: '_x22 0x63'
    alert_rule_test:
      - alertname: QuorateLossExpected
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: page, subscription: s, topic: t }
            exp_annotations:
              summary: Retention will remove messages of t in 10h 0m 0s that subscription s still needs
              action: Lengthen retention with `quorate topic update`, then run `quorate diagnose backlog`.
              runbook: docs/operating/alerts.md#quoratelossexpected
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratelossexpected
      - alertname: QuorateLossExpected
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page, subscription: s, topic: t }
            exp_annotations:
              summary: Retention will remove messages of t in 10h 0m 0s that subscription s still needs
              action: Lengthen retention with `quorate topic update`, then run `quorate diagnose backlog`.
              runbook: docs/operating/alerts.md#quoratelossexpected
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratelossexpected

  - name: QuorateLossExpected fires for a group
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_consumer_group_loses_messages_in_seconds{job="quorate", group="g", topic="t"}'
        values: '600x20'
      - series: 'quorate_consumer_group_loss_warning{job="quorate", group="g", topic="t"}'
        values: '1x20'
    alert_rule_test:
      - alertname: QuorateLossExpected
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: page, group: g, topic: t }
            exp_annotations:
              summary: Retention will remove messages of t in 10m 0s that consumer group g still needs
              action: Lengthen retention with `quorate topic update`, then run `quorate diagnose backlog`.
              runbook: docs/operating/alerts.md#quoratelossexpected
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratelossexpected

  - name: QuorateLossExpected is silent without a warning, after its end, and for the record of redrives
    interval: 15s
    input_series:
      - series: 'quorate_subscription_loses_messages_in_seconds{job="quorate", subscription="early", topic="t"}'
        values: '600x40'
      - series: 'quorate_subscription_loss_warning{job="quorate", subscription="early", topic="t"}'
        values: '0x40'
      - series: 'quorate_subscription_loses_messages_in_seconds{job="quorate", subscription="ended", topic="t"}'
        values: '600x20 +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf'
      - series: 'quorate_subscription_loss_warning{job="quorate", subscription="ended", topic="t"}'
        values: '1x20 0x11'
      - series: 'quorate_subscription_loses_messages_in_seconds{job="quorate", subscription="quorate.redrive.t", topic="t"}'
        values: '600x40'
      - series: 'quorate_subscription_loss_warning{job="quorate", subscription="quorate.redrive.t", topic="t"}'
        values: '1x40'
    alert_rule_test:
      - alertname: QuorateLossExpected
        eval_time: 8m

  - name: QuorateDeliveryLimitReached fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_subscription_limit_reached{job="quorate", subscription="s", topic="t"}'
        values: '1x40'
      - series: 'quorate_subscription_oldest_unacknowledged_seconds{job="quorate", subscription="s", topic="t"}'
        values: '90x40'
    alert_rule_test:
      - alertname: QuorateDeliveryLimitReached
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: ticket, subscription: s, topic: t }
            exp_annotations:
              summary: A limit holds back the messages of subscription s
              action: Run `quorate diagnose backlog`.
              runbook: docs/operating/alerts.md#quoratedeliverylimitreached
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratedeliverylimitreached

  - name: QuorateDeliveryLimitReached is silent without a limit or an old backlog
    interval: 15s
    input_series:
      - series: 'quorate_subscription_limit_reached{job="quorate", subscription="busy", topic="t"}'
        values: '1x40'
      - series: 'quorate_subscription_oldest_unacknowledged_seconds{job="quorate", subscription="busy", topic="t"}'
        values: '2x40'
      - series: 'quorate_subscription_limit_reached{job="quorate", subscription="slow", topic="t"}'
        values: '0x40'
      - series: 'quorate_subscription_oldest_unacknowledged_seconds{job="quorate", subscription="slow", topic="t"}'
        values: '90x40'
    alert_rule_test:
      - alertname: QuorateDeliveryLimitReached
        eval_time: 6m

  - name: QuorateConsumerGroupBehind fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_consumer_group_oldest_seconds{job="quorate", group="g", topic="t"}'
        values: '1000x60'
      - series: 'quorate_consumer_group_members{job="quorate", group="g"}'
        values: '2x60'
      - series: 'quorate_consumer_group_committed_offsets{job="quorate", group="g", topic="t"}'
        values: '0+9x60'
    alert_rule_test:
      - alertname: QuorateConsumerGroupBehind
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: ticket, group: g, topic: t }
            exp_annotations:
              summary: A record of t has waited for 16m 40s in consumer group g
              action: Run `quorate diagnose backlog`.
              runbook: docs/operating/alerts.md#quorateconsumergroupbehind
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quorateconsumergroupbehind

  - name: QuorateConsumerGroupBehind is silent for a group that keeps up, is stalled or has no members
    interval: 15s
    input_series:
      - series: 'quorate_consumer_group_oldest_seconds{job="quorate", group="busy", topic="t"}'
        values: '800x60'
      - series: 'quorate_consumer_group_members{job="quorate", group="busy"}'
        values: '2x60'
      - series: 'quorate_consumer_group_committed_offsets{job="quorate", group="busy", topic="t"}'
        values: '0+9x60'
      - series: 'quorate_consumer_group_oldest_seconds{job="quorate", group="stalled", topic="t"}'
        values: '1000x60'
      - series: 'quorate_consumer_group_members{job="quorate", group="stalled"}'
        values: '2x60'
      - series: 'quorate_consumer_group_committed_offsets{job="quorate", group="stalled", topic="t"}'
        values: '70x60'
      - series: 'quorate_consumer_group_oldest_seconds{job="quorate", group="empty", topic="t"}'
        values: '1000x60'
      - series: 'quorate_consumer_group_members{job="quorate", group="empty"}'
        values: '0x60'
      - series: 'quorate_consumer_group_committed_offsets{job="quorate", group="empty", topic="t"}'
        values: '0+9x60'
    alert_rule_test:
      - alertname: QuorateConsumerGroupBehind
        eval_time: 12m

  - name: QuorateSeriesOmitted fires for subscriptions
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_subscriptions_omitted{job="quorate", instance="b1"}'
        values: '3x70'
    alert_rule_test:
      - alertname: QuorateSeriesOmitted
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1, job: quorate }
            exp_annotations:
              summary: b1 leaves subscriptions or consumer groups out of its metrics
              action: Check them with `quorate diagnose backlog`. Delete unused ones, or add nodes.
              runbook: docs/operating/alerts.md#quorateseriesomitted
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quorateseriesomitted

  - name: QuorateSeriesOmitted fires for groups
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_subscriptions_omitted{job="quorate", instance="b1"}'
        values: '0x70'
      - series: 'quorate_consumer_group_series_omitted{job="quorate", instance="b1"}'
        values: '3x70'
    alert_rule_test:
      - alertname: QuorateSeriesOmitted
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1, job: quorate }
            exp_annotations:
              summary: b1 leaves subscriptions or consumer groups out of its metrics
              action: Check them with `quorate diagnose backlog`. Delete unused ones, or add nodes.
              runbook: docs/operating/alerts.md#quorateseriesomitted
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quorateseriesomitted

  - name: QuorateSeriesOmitted is silent
    interval: 15s
    input_series:
      - series: 'quorate_subscriptions_omitted{job="quorate", instance="b1"}'
        values: '0x70'
      - series: 'quorate_consumer_group_series_omitted{job="quorate", instance="b1"}'
        values: '0x70'
    alert_rule_test:
      - alertname: QuorateSeriesOmitted
        eval_time: 16m

  - name: QuorateCertificateExpiring fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_certificate_expires_in_seconds{job="quorate", instance="b1"}'
        values: '864000x70'
    alert_rule_test:
      - alertname: QuorateCertificateExpiring
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1, job: quorate }
            exp_annotations:
              summary: The certificate of b1 expires in 10d 0h 0m 0s
              action: Replace the files of `tls.certificate_file` and `tls.key_file`.
              runbook: docs/operating/alerts.md#quoratecertificateexpiring
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratecertificateexpiring

  - name: QuorateCertificateExpiring is silent for a later expiry, a past one, or no certificate
    interval: 15s
    input_series:
      - series: 'quorate_certificate_expires_in_seconds{job="quorate", instance="b1"}'
        values: '1300000x70'
      - series: 'quorate_certificate_expires_in_seconds{job="quorate", instance="b2"}'
        values: '0x70'
      - series: 'quorate_certificate_expires_in_seconds{job="quorate", instance="b3"}'
        values: '+Inf _x15 +Inf _x15 +Inf _x15 +Inf _x15 +Inf'
    alert_rule_test:
      - alertname: QuorateCertificateExpiring
        eval_time: 16m

  - name: QuorateCertificateProblem fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_certificate_problem{job="quorate", instance="b1"}'
        values: '1x20'
    alert_rule_test:
      - alertname: QuorateCertificateProblem
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, instance: b1, job: quorate }
            exp_annotations:
              summary: Clients would refuse the certificate of b1, or its new files are unusable
              action: Read the cause in `quorate cluster health` or the node's log, and replace the files.
              runbook: docs/operating/alerts.md#quoratecertificateproblem
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratecertificateproblem

  - name: QuorateCertificateProblem is silent while the files are being replaced
    interval: 15s
    input_series:
      - series: 'quorate_certificate_problem{job="quorate", instance="b1"}'
        values: '0x10 1 1 0x10'
    alert_rule_test:
      - alertname: QuorateCertificateProblem
        eval_time: 3m

  - name: QuorateQueueFull fires, also across a short relief and a new leader
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_queue_full_partitions{job="quorate", instance="b1"}'
        values: '1x5 0 1x5 0x20'
      - series: 'quorate_queue_full_partitions{job="quorate", instance="b2"}'
        values: '0x12 1x20'
    alert_rule_test:
      - alertname: QuorateQueueFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: A queue is full, and refuses publishers
              action: Run `quorate diagnose backlog`. Add consumers to the subscription that it names, or raise the limit.
              runbook: docs/operating/alerts.md#quoratequeuefull
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratequeuefull

  - name: QuorateQueueFull is silent after a burst
    interval: 15s
    input_series:
      - series: 'quorate_queue_full_partitions{job="quorate", instance="b1"}'
        values: '1x8 0x20'
    alert_rule_test:
      - alertname: QuorateQueueFull
        eval_time: 6m

  - name: QuorateMessagesUnhandled fires once for a topic, also across a change of leader
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_topic_unhandled_reported_partitions{job="quorate", instance="b1", topic="jobs"}'
        values: '1x10 stale'
      - series: 'quorate_topic_unhandled_reported_partitions{job="quorate", instance="b2", topic="jobs"}'
        values: '_x13 1x20'
      - series: 'quorate_topic_unhandled_reported_partitions{job="quorate", instance="b3", topic="jobs"}'
        values: '0x20 2x12'
      - series: 'quorate_topic_unhandled_reported_partitions{job="quorate", instance="b1", topic="mails"}'
        values: '0x32'
    alert_rule_test:
      - alertname: QuorateMessagesUnhandled
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: ticket, topic: jobs }
            exp_annotations:
              summary: Topic jobs has jobs that no subscription takes
              action: Run `quorate diagnose backlog`. Create a subscription that takes them, or let the queue drop them.
              runbook: docs/operating/alerts.md#quoratemessagesunhandled
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratemessagesunhandled

  - name: QuorateMessagesUnhandled is silent while a subscription is replaced, and for jobs dropped on purpose
    interval: 15s
    input_series:
      - series: 'quorate_topic_unhandled_reported_partitions{job="quorate", instance="b1", topic="jobs"}'
        values: '1x8 0x20'
      - series: 'quorate_topic_unhandled_reported_partitions{job="quorate", instance="b1", topic="events"}'
        values: '0x28'
    alert_rule_test:
      - alertname: QuorateMessagesUnhandled
        eval_time: 6m

  - name: QuorateRewriteBlocked fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_rewrite_blocked_seconds{job="quorate", instance="b1", reason="subscription"}'
        values: '3600+15x8'
    alert_rule_test:
      - alertname: QuorateRewriteBlocked
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: ticket, reason: subscription }
            exp_annotations:
              summary: A queue, a compaction or an erasure has waited for 1h 1m 0s; the reason is subscription
              action: Run `quorate diagnose backlog`, or `quorate topic get` for each compacted topic.
              runbook: docs/operating/alerts.md#quoraterewriteblocked
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoraterewriteblocked

  - name: QuorateRewriteBlocked fires for a queue that frees nothing
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_queue_blocked_seconds{job="quorate", instance="b1", reason="snapshot"}'
        values: '3600+15x8'
      - series: 'quorate_rewrite_blocked_seconds{job="quorate", instance="b1", reason="snapshot"}'
        values: '0x8'
    alert_rule_test:
      - alertname: QuorateRewriteBlocked
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: ticket, reason: snapshot }
            exp_annotations:
              summary: A queue, a compaction or an erasure has waited for 1h 1m 0s; the reason is snapshot
              action: Run `quorate diagnose backlog`, or `quorate topic get` for each compacted topic.
              runbook: docs/operating/alerts.md#quoraterewriteblocked
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoraterewriteblocked

  - name: QuorateRewriteBlocked is silent for a short wait, and for one that ends by itself
    interval: 15s
    input_series:
      - series: 'quorate_queue_blocked_seconds{job="quorate", instance="b1", reason="no_subscription"}'
        values: '600+15x8'
      - series: 'quorate_rewrite_blocked_seconds{job="quorate", instance="b1", reason="subscription"}'
        values: '600+15x8'
      - series: 'quorate_rewrite_blocked_seconds{job="quorate", instance="b1", reason="lag"}'
        values: '7200+15x8'
      - series: 'quorate_rewrite_blocked_seconds{job="quorate", instance="b1", reason="turn"}'
        values: '7200+15x8'
    alert_rule_test:
      - alertname: QuorateRewriteBlocked
        eval_time: 1m

  - name: QuorateRewriteFailed fires for a stopped partition, and for a single failure
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_rewrite_stopped_partitions{job="quorate", instance="b1"}'
        values: '1x20'
      - series: 'quorate_rewrites_failed_total{job="quorate", instance="b2"}'
        values: '0x10 1x10'
    alert_rule_test:
      - alertname: QuorateRewriteFailed
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1 }
            exp_annotations:
              summary: b1 has discarded the wrong copies of a compaction or an erasure
              action: Keep the node's log, and report the error. Nothing is lost.
              runbook: docs/operating/alerts.md#quoraterewritefailed
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoraterewritefailed
          - exp_labels: { severity: ticket, instance: b2 }
            exp_annotations:
              summary: b2 has discarded the wrong copies of a compaction or an erasure
              action: Keep the node's log, and report the error. Nothing is lost.
              runbook: docs/operating/alerts.md#quoraterewritefailed
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoraterewritefailed

  - name: QuorateRewriteFailed is silent an hour after a single failure
    interval: 15s
    input_series:
      - series: 'quorate_rewrite_stopped_partitions{job="quorate", instance="b1"}'
        values: '0x280'
      - series: 'quorate_rewrites_failed_total{job="quorate", instance="b1"}'
        values: '0x4 1x280'
    alert_rule_test:
      - alertname: QuorateRewriteFailed
        eval_time: 65m

  - name: QuorateSchemaDeleted fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_topics_with_deleted_schema{job="quorate", instance="b1"}'
        values: '1x30'
    alert_rule_test:
      - alertname: QuorateSchemaDeleted
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: A topic refuses all messages, because its schema was deleted
              action: Run `quorate diagnose backlog`, which names the topic.
              runbook: docs/operating/alerts.md#quorateschemadeleted
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quorateschemadeleted

  - name: QuorateSchemaDeleted is silent if another schema is attached soon
    interval: 15s
    input_series:
      - series: 'quorate_topics_with_deleted_schema{job="quorate", instance="b1"}'
        values: '1x10 0x20'
    alert_rule_test:
      - alertname: QuorateSchemaDeleted
        eval_time: 6m

  - name: QuorateScheduleFailing fires, also across a change of leader
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_schedules_failing{job="quorate", instance="b1"}'
        values: '1x11 0x18'
      - series: 'quorate_schedules_failing{job="quorate", instance="b2"}'
        values: '0x11 1x18'
    alert_rule_test:
      - alertname: QuorateScheduleFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: A schedule can't publish
              action: Run `quorate diagnose`, which names the schedule and the cause.
              runbook: docs/operating/alerts.md#quorateschedulefailing
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quorateschedulefailing

  - name: QuorateScheduleFailing is silent if the cause ends soon
    interval: 15s
    input_series:
      - series: 'quorate_schedules_failing{job="quorate", instance="b1"}'
        values: '1x10 0x20'
    alert_rule_test:
      - alertname: QuorateScheduleFailing
        eval_time: 6m

  - name: QuorateTaskFailing fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_task_failing_seconds{job="quorate", instance="b1", task="rewrite"}'
        values: '120+15x20'
    alert_rule_test:
      - alertname: QuorateTaskFailing
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1, task: rewrite }
            exp_annotations:
              summary: The task rewrite of b1 keeps failing
              action: Run `quorate diagnose backlog`, which names the cause.
              runbook: docs/operating/alerts.md#quoratetaskfailing
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratetaskfailing

  - name: QuorateTaskFailing is silent for a short failure
    interval: 15s
    input_series:
      - series: 'quorate_task_failing_seconds{job="quorate", instance="b1", task="rewrite"}'
        values: '15+15x20'
    alert_rule_test:
      - alertname: QuorateTaskFailing
        eval_time: 4m

  - name: QuorateTaskPanicked fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_task_panics_total{job="quorate", instance="b1"}'
        values: '0x10 1x10'
    alert_rule_test:
      - alertname: QuorateTaskPanicked
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1 }
            exp_annotations:
              summary: A background task of b1 has panicked
              action: Keep the node's log, and report the panic.
              runbook: docs/operating/alerts.md#quoratetaskpanicked
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratetaskpanicked

  - name: QuorateTaskPanicked is silent an hour after a panic
    interval: 15s
    input_series:
      - series: 'quorate_task_panics_total{job="quorate", instance="b1"}'
        values: '0x4 1x280'
    alert_rule_test:
      - alertname: QuorateTaskPanicked
        eval_time: 65m

  - name: QuorateTierDamaged fires
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_tier_damaged_partitions{job="quorate", instance="b1"}'
        values: '0x4 1x8'
      - series: 'quorate_tier_damaged_partitions{job="quorate", instance="b2"}'
        values: '0x12'
    alert_rule_test:
      - alertname: QuorateTierDamaged
        eval_time: 1m
      - alertname: QuorateTierDamaged
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: page, instance: b1 }
            exp_annotations:
              summary: b1 has found a missing or changed object in tiered storage
              action: Run `quorate diagnose`. Put the object back from the bucket's versions, or restore the topic from a backup.
              runbook: docs/operating/alerts.md#quoratetierdamaged
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratetierdamaged

  - name: QuorateTierDamaged is silent once the object is back
    interval: 15s
    input_series:
      - series: 'quorate_tier_damaged_partitions{job="quorate", instance="b1"}'
        values: '1x4 0x8'
    alert_rule_test:
      - alertname: QuorateTierDamaged
        eval_time: 2m

  - name: QuorateTierBlocked fires when messages have been due for 15 minutes
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_tier_blocked_seconds{job="quorate", instance="b1"}'
        values: '0+15x80'
    alert_rule_test:
      - alertname: QuorateTierBlocked
        eval_time: 15m
      - alertname: QuorateTierBlocked
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1 }
            exp_annotations:
              summary: Tiered storage at b1 has been blocked or failing for 15 minutes
              action: Run `quorate diagnose`. Check the bucket, its credentials and the free disk space.
              runbook: docs/operating/alerts.md#quoratetierblocked
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratetierblocked

  - name: QuorateTierBlocked fires while errors keep rising
    external_labels: { quorate_docs_url: "https://git.example.com/quorate" }
    interval: 15s
    input_series:
      - series: 'quorate_tier_blocked_seconds{job="quorate", instance="b1"}'
        values: '0x160'
      - series: 'quorate_tier_store_errors_total{job="quorate", instance="b1"}'
        values: '0+1x100 100x60'
    alert_rule_test:
      - alertname: QuorateTierBlocked
        eval_time: 15m
      - alertname: QuorateTierBlocked
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b1 }
            exp_annotations:
              summary: Tiered storage at b1 has been blocked or failing for 15 minutes
              action: Run `quorate diagnose`. Check the bucket, its credentials and the free disk space.
              runbook: docs/operating/alerts.md#quoratetierblocked
              runbook_url: https://git.example.com/quorate/docs/operating/alerts.md#quoratetierblocked
      - alertname: QuorateTierBlocked
        eval_time: 31m

  - name: QuorateTierBlocked is silent after an outage of ten minutes, and for occasional errors
    interval: 15s
    input_series:
      - series: 'quorate_tier_blocked_seconds{job="quorate", instance="b1"}'
        values: '0+15x40 0x80'
      - series: 'quorate_tier_store_errors_total{job="quorate", instance="b1"}'
        values: '0+1x40 40x80'
      - series: 'quorate_tier_store_errors_total{job="quorate", instance="b2"}'
        values: '0 1x30 2x30 3x30 4x30'
    alert_rule_test:
      - alertname: QuorateTierBlocked
        eval_time: 10m
      - alertname: QuorateTierBlocked
        eval_time: 15m
      - alertname: QuorateTierBlocked
        eval_time: 20m
      - alertname: QuorateTierBlocked
        eval_time: 25m

  - name: Two clusters under one Prometheus have alerts of their own
    interval: 15s
    input_series:
      - { series: 'quorate_raft_impaired_groups{job="quorate", quorate_cluster="eu", lacks="leader"}', values: '2x8 0x20' }
      - { series: 'quorate_raft_impaired_groups{job="quorate", quorate_cluster="us", lacks="leader"}', values: '2x30' }
    promql_expr_test:
      - expr: count by (quorate_cluster) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{quorate_cluster="eu"}', value: 1 }
          - { labels: '{quorate_cluster="us"}', value: 1 }
      - expr: count by (quorate_cluster) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{quorate_cluster="us"}', value: 1 }
