# Alerts for a Quorate cluster. Printed by `quorate generate alerts`.
# severity: page needs somebody at once; ticket can wait until the next working day.
# Every aggregation and join keeps the targets' label quorate_cluster, so that one Prometheus can watch several clusters.
# runbook_url is empty unless Prometheus has the external label quorate_docs_url: see docs/operating/monitoring.md.
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Node {{ $labels.instance }} doesn't answer"
          description: The others go on, but the next failure may cost a majority.
          action: Run `quorate cluster status`. Start the node again, or replace it.
          runbook: docs/operating/alerts.md#quoratenodedown
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratenodedown{{ end }}

      - alert: QuorateNoQuorum
        expr: max by (quorate_cluster) (quorate_raft_impaired_groups{job="quorate", lacks="leader"}) > 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} partitions have no leader"
          description: Nothing can be published to them or read from them.
          action: Run `quorate cluster status`, and start the unreachable nodes with their data.
          runbook: docs/operating/alerts.md#quoratenoquorum
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratenoquorum{{ end }}

      - alert: QuoratePublishingFails
        # Without outcomes that are up to the caller, such as RATE_LIMITED.
        expr: |
          sum by (quorate_cluster) (rate(quorate_published_total{job="quorate", outcome=~"NO_LEADER|NO_REPLICA|UNREACHABLE|COMMIT_UNKNOWN|DEADLINE_EXCEEDED|OVERLOADED|DISK_FULL|CORRUPT_LOG|INTERNAL"}[5m]))
            / sum by (quorate_cluster) (rate(quorate_published_total{job="quorate"}[5m])) > 0.05
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the messages can't be published"
          action: Run `quorate diagnose publishing`.
          runbook: docs/operating/alerts.md#quoratepublishingfails
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratepublishingfails{{ end }}

      - alert: QuoratePublishingSlow
        expr: histogram_quantile(0.95, sum by (quorate_cluster, le) (rate(quorate_append_seconds_bucket{job="quorate"}[5m]))) > 0.5
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "5 % of the batches take longer than {{ $value | humanizeDuration }} to be on disk on a majority"
          action: Run `quorate diagnose latency`.
          runbook: docs/operating/alerts.md#quoratepublishingslow
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratepublishingslow{{ end }}

      - alert: QuorateDiskSlow
        expr: histogram_quantile(0.95, sum by (quorate_cluster, le, instance) (rate(quorate_wal_sync_seconds_bucket{job="quorate"}[5m]))) > 0.5
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "The disk of {{ $labels.instance }} needs {{ $value | humanizeDuration }} to write"
          description: A leader that no majority has answered for 2 s refuses writes.
          action: Find what else uses the disk, or move its replicas away with `quorate node drain`.
          runbook: docs/operating/alerts.md#quoratediskslow
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratediskslow{{ end }}

      # The range covers a disk that recovers briefly once its node leads nothing.
      - alert: QuorateDiskStalled
        expr: max_over_time(quorate_disk_slow{job="quorate"}[1m]) > 0
        for: 3m
        labels: { severity: page }
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs, or is far slower than the others"
          action: Check the disk. If it is broken, replace the node.
          runbook: docs/operating/alerts.md#quoratediskstalled
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratediskstalled{{ end }}

      - alert: QuorateDiskFull
        expr: |
          quorate_disk_free_bytes{job="quorate"} / quorate_disk_bytes{job="quorate"} < 0.1
            or quorate_disk_free_bytes{job="quorate"} < 2 * quorate_disk_reserve_bytes{job="quorate"}
            or max_over_time(quorate_disk_full_warning{job="quorate"}[1m]) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, or will be within a day"
          description: Publishing stops before it is full.
          action: Drain backlogs, shorten retention with `quorate topic update`, enlarge the disk, or add a node.
          runbook: docs/operating/alerts.md#quoratediskfull
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratediskfull{{ end }}

      - alert: QuorateReplicaMissing
        expr: max by (quorate_cluster) (quorate_raft_impaired_groups{job="quorate", lacks="replica"}) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} partitions lack a replica"
          description: The next failure may cost them their majority. `quorate cluster status` names them.
          action: Run `quorate cluster status`. Start or replace the node that is down.
          runbook: docs/operating/alerts.md#quoratereplicamissing
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratereplicamissing{{ end }}

      - alert: QuorateReplicasDiffer
        expr: quorate_differing_replicas{job="quorate"} > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has replicas that differ from the others"
          action: Run `quorate cluster verify`.
          runbook: docs/operating/alerts.md#quoratereplicasdiffer
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratereplicasdiffer{{ end }}

      - alert: QuorateDivergedCopies
        expr: quorate_diverged_copies{job="quorate"} > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} keeps diverged copies, which may hold messages that no replica has"
          action: List them with `quorate node diverged`. Salvage what you need, then delete them.
          runbook: docs/operating/alerts.md#quoratedivergedcopies
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratedivergedcopies{{ end }}

      - alert: QuorateDamageRemains
        expr: quorate_unreadable_entries{job="quorate"} + quorate_damaged_replicas{job="quorate"} > 0
        for: 15m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has damaged data that it cannot repair"
          action: Run `quorate diagnose hardware`, and start the nodes that are down.
          runbook: docs/operating/alerts.md#quoratedamageremains
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratedamageremains{{ end }}

      # `increase` misses an event before a process's first scrape. A node's own counters begin at 0, so in the first
      # hour of a process, any count is recent. The rules for failed rewrites and for panics use that too.
      - alert: QuorateDamageFound
        expr: |
          increase(quorate_repaired_entries_total{job="quorate"}[1h]) + increase(quorate_replica_damage_total{job="quorate"}[1h]) > 0
            or (quorate_repaired_entries_total{job="quorate"} + quorate_replica_damage_total{job="quorate"} > 0
              and on (quorate_cluster, instance) time() - process_start_time_seconds{job="quorate"} < 3600)
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has found damaged data on its disk"
          action: Check the disk. If damage recurs, replace the node.
          runbook: docs/operating/alerts.md#quoratedamagefound
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratedamagefound{{ end }}

      - alert: QuorateScrubLate
        expr: quorate_scrub_age_seconds{job="quorate"} > 2 * quorate_scrub_interval_seconds{job="quorate"}
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} is late in checking its data for damage"
          action: Run `quorate diagnose hardware`.
          runbook: docs/operating/alerts.md#quoratescrublate
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratescrublate{{ end }}

      - alert: QuorateClockWrong
        expr: quorate_clock_offset_seconds{job="quorate"} > 10
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from those of the other nodes"
          action: Repair the time synchronisation of that machine.
          runbook: docs/operating/alerts.md#quorateclockwrong
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quorateclockwrong{{ end }}

      # An expired certificate raises the next alert instead.
      - alert: QuorateCertificateExpiring
        expr: quorate_certificate_expires_in_seconds{job="quorate"} > 0 < 14 * 86400
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: Replace the files of `tls.certificate_file` and `tls.key_file`.
          runbook: docs/operating/alerts.md#quoratecertificateexpiring
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratecertificateexpiring{{ end }}

      - alert: QuorateCertificateProblem
        expr: quorate_certificate_problem{job="quorate"} > 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Clients would refuse the certificate of {{ $labels.instance }}, or its new files are unusable"
          action: Read the cause in `quorate cluster health` or the node's log, and replace the files.
          runbook: docs/operating/alerts.md#quoratecertificateproblem
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratecertificateproblem{{ end }}

      - alert: QuorateLimitReached
        expr: sum by (quorate_cluster, limit, instance) (rate(quorate_refused_total{job="quorate"}[5m])) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} refuses clients: they have reached {{ $labels.limit }}"
          action: Run `quorate diagnose bottleneck`.
          runbook: docs/operating/alerts.md#quoratelimitreached
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratelimitreached{{ end }}

      # quorate.redrive.* holds dead letters, which have their own alert. The range covers an age that is briefly NaN.
      - alert: QuorateBacklog
        expr: max by (quorate_cluster, subscription, topic) (max_over_time(quorate_subscription_oldest_unacknowledged_seconds{job="quorate", subscription!~"quorate[.]redrive[.].*"}[1m])) > 900
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "A message of {{ $labels.topic }} has waited for {{ $value | humanizeDuration }} in subscription {{ $labels.subscription }}"
          action: Run `quorate diagnose backlog`.
          runbook: docs/operating/alerts.md#quoratebacklog
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratebacklog{{ end }}

      # A new leader starts with a closed breaker. The range covers the time until it opens again.
      - alert: QuorateBreakerOpen
        expr: max by (quorate_cluster, subscription, topic) (max_over_time(quorate_subscription_breaker_open{job="quorate"}[2m])) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "The circuit breaker of subscription {{ $labels.subscription }} stays open"
          action: "Read the last error with `quorate subscription get {{ $labels.subscription }}`, and fix its cause."
          runbook: docs/operating/alerts.md#quoratebreakeropen
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratebreakeropen{{ end }}

      # The range covers a change of leader.
      - alert: QuorateFilterFailed
        expr: max by (quorate_cluster, subscription, topic) (max_over_time(quorate_subscription_filter_failed{job="quorate"}[1m])) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Subscription {{ $labels.subscription }} has stopped at a message for which its filter fails"
          action: Run `quorate diagnose backlog`. Change the filter, add a dead-letter topic, or delete the message.
          runbook: docs/operating/alerts.md#quoratefilterfailed
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratefilterfailed{{ end }}

      # A busy subscription can reach a limit and still keep up.
      - alert: QuorateDeliveryLimitReached
        expr: |
          max by (quorate_cluster, subscription, topic) (max_over_time(quorate_subscription_limit_reached{job="quorate", subscription!~"quorate[.]redrive[.].*"}[2m])) > 0
            and max by (quorate_cluster, subscription, topic) (max_over_time(quorate_subscription_oldest_unacknowledged_seconds{job="quorate"}[2m])) > 60
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "A limit holds back the messages of subscription {{ $labels.subscription }}"
          action: Run `quorate diagnose backlog`.
          runbook: docs/operating/alerts.md#quoratedeliverylimitreached
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratedeliverylimitreached{{ end }}

      # Only a partition's leader exports this total, and a new leader continues it in a series of its own. So the rule
      # joins the series of all nodes. The range of a minute hides the lower total of a leader that is still catching up.
      # `increase` needs an earlier sample. The part after `or` covers a total without one: that of a new subscription,
      # or one that returns after an outage. It needs `up`, so that a new Prometheus doesn't report old dead letters.
      - alert: QuorateDeadLetters
        expr: |
          sum by (quorate_cluster, subscription, topic) (
            increase(max by (quorate_cluster, subscription, topic, partition) (max_over_time(quorate_subscription_dead_lettered_total{job="quorate"}[1m]))[15m:15s]) > 0
            or (
              max by (quorate_cluster, subscription, topic, partition) (max_over_time(quorate_subscription_dead_lettered_total{job="quorate"}[15m])) > 0
              unless max by (quorate_cluster, subscription, topic, partition) (max_over_time(quorate_subscription_dead_lettered_total{job="quorate"}[15m]))
                <= max by (quorate_cluster, subscription, topic, partition) (max_over_time(quorate_subscription_dead_lettered_total{job="quorate"}[1h] offset 15m))
            ) and on (quorate_cluster) count_over_time(up{job="quorate"}[50m] offset 20m)
          )
        labels: { severity: ticket }
        annotations:
          summary: "Messages of subscription {{ $labels.subscription }} have become dead letters"
          action: Find the topic with `quorate dlq ls`, and read the errors with `quorate dlq peek`.
          runbook: docs/operating/alerts.md#quoratedeadletters
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratedeadletters{{ end }}

      # A new leader's forecast is NaN for 40 s, and it needs an hour of samples to warn of a loss that is a day away.
      # The ranges keep the alert firing meanwhile.
      - alert: QuorateLossExpected
        expr: |
          (min by (quorate_cluster, subscription, topic) (min_over_time(quorate_subscription_loses_messages_in_seconds{job="quorate", subscription!~"quorate[.]redrive[.].*"}[2m])) <= 86400
            and max by (quorate_cluster, subscription, topic) (max_over_time(quorate_subscription_loss_warning{job="quorate"}[1h])) > 0)
            or (min by (quorate_cluster, group, topic) (min_over_time(quorate_consumer_group_loses_messages_in_seconds{job="quorate"}[2m])) <= 86400
            and max by (quorate_cluster, group, topic) (max_over_time(quorate_consumer_group_loss_warning{job="quorate"}[1h])) > 0)
        for: 3m
        labels: { severity: page }
        annotations:
          summary: "Retention will remove messages of {{ $labels.topic }} in {{ $value | humanizeDuration }} that {{ with $labels.group }}consumer group {{ . }}{{ else }}subscription {{ $labels.subscription }}{{ end }} still needs"
          action: Lengthen retention with `quorate topic update`, then run `quorate diagnose backlog`.
          runbook: docs/operating/alerts.md#quoratelossexpected
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratelossexpected{{ end }}

      # The comment on QuorateDeadLetters explains the part for subscriptions.
      - alert: QuorateMessagesRemovedUnread
        expr: |
          sum by (quorate_cluster, subscription, topic) (
            increase(max by (quorate_cluster, subscription, topic, partition) (max_over_time(quorate_subscription_lost_total{job="quorate", subscription!~"quorate[.]redrive[.].*"}[1m]))[15m:15s]) > 0
            or (
              max by (quorate_cluster, subscription, topic, partition) (max_over_time(quorate_subscription_lost_total{job="quorate", subscription!~"quorate[.]redrive[.].*"}[15m])) > 0
              unless max by (quorate_cluster, subscription, topic, partition) (max_over_time(quorate_subscription_lost_total{job="quorate", subscription!~"quorate[.]redrive[.].*"}[15m]))
                <= max by (quorate_cluster, subscription, topic, partition) (max_over_time(quorate_subscription_lost_total{job="quorate", subscription!~"quorate[.]redrive[.].*"}[1h] offset 15m))
            ) and on (quorate_cluster) count_over_time(up{job="quorate"}[50m] offset 20m)
          )
            or max by (quorate_cluster, group, topic) (max_over_time(quorate_consumer_group_lost_offsets{job="quorate"}[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "Retention has removed messages before {{ with $labels.group }}consumer group {{ . }}{{ else }}subscription {{ $labels.subscription }}{{ end }} acknowledged them"
          action: Lengthen retention with `quorate topic update`, then run `quorate diagnose backlog`.
          runbook: docs/operating/alerts.md#quoratemessagesremovedunread
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratemessagesremovedunread{{ end }}

      # The range covers a queue that accepts a few messages between two scrapes.
      - alert: QuorateQueueFull
        expr: max by (quorate_cluster) (max_over_time(quorate_queue_full_partitions{job="quorate"}[1m])) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: A queue is full, and refuses publishers
          action: Run `quorate diagnose backlog`. Add consumers to the subscription that it names, or raise the limit.
          runbook: docs/operating/alerts.md#quoratequeuefull
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratequeuefull{{ end }}

      # The range covers a change of leader.
      - alert: QuorateMessagesUnhandled
        expr: max by (quorate_cluster, topic) (max_over_time(quorate_topic_unhandled_reported_partitions{job="quorate"}[1m])) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Topic {{ $labels.topic }} has jobs that no subscription takes"
          action: Run `quorate diagnose backlog`. Create a subscription that takes them, or let the queue drop them.
          runbook: docs/operating/alerts.md#quoratemessagesunhandled
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratemessagesunhandled{{ end }}

      # The other reasons end by themselves.
      - alert: QuorateRewriteBlocked
        expr: |
          max by (quorate_cluster, reason) (
            quorate_rewrite_blocked_seconds{job="quorate", reason=~"subscription|snapshot|transaction|disk|paused"}
          ) > 3600
            or max by (quorate_cluster, reason) (quorate_queue_blocked_seconds{job="quorate"}) > 3600
        labels: { severity: ticket }
        annotations:
          summary: "A queue, a compaction or an erasure has waited for {{ $value | humanizeDuration }}; the reason is {{ $labels.reason }}"
          action: Run `quorate diagnose backlog`, or `quorate topic get` for each compacted topic.
          runbook: docs/operating/alerts.md#quoraterewriteblocked
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoraterewriteblocked{{ end }}

      - alert: QuorateRewriteFailed
        expr: |
          max by (quorate_cluster, instance) (quorate_rewrite_stopped_partitions{job="quorate"}) > 0
            or max by (quorate_cluster, instance) (increase(quorate_rewrites_failed_total{job="quorate"}[1h])) > 0
            or (max by (quorate_cluster, instance) (quorate_rewrites_failed_total{job="quorate"}) > 0
              and on (quorate_cluster, instance) time() - process_start_time_seconds{job="quorate"} < 3600)
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has discarded the wrong copies of a compaction or an erasure"
          action: Keep the node's log, and report the error. Nothing is lost.
          runbook: docs/operating/alerts.md#quoraterewritefailed
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoraterewritefailed{{ end }}

      - alert: QuorateSchemaDeleted
        expr: max by (quorate_cluster) (quorate_topics_with_deleted_schema{job="quorate"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: A topic refuses all messages, because its schema was deleted
          action: Run `quorate diagnose backlog`, which names the topic.
          runbook: docs/operating/alerts.md#quorateschemadeleted
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quorateschemadeleted{{ end }}

      # The range covers a change of leader.
      - alert: QuorateScheduleFailing
        expr: max by (quorate_cluster) (max_over_time(quorate_schedules_failing{job="quorate"}[1m])) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: A schedule can't publish
          action: Run `quorate diagnose`, which names the schedule and the cause.
          runbook: docs/operating/alerts.md#quorateschedulefailing
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quorateschedulefailing{{ end }}

      - alert: QuorateTaskFailing
        expr: max by (quorate_cluster, instance, task) (quorate_task_failing_seconds{job="quorate"}) > 300
        labels: { severity: ticket }
        annotations:
          summary: "The task {{ $labels.task }} of {{ $labels.instance }} keeps failing"
          action: Run `quorate diagnose backlog`, which names the cause.
          runbook: docs/operating/alerts.md#quoratetaskfailing
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratetaskfailing{{ end }}

      - alert: QuorateTaskPanicked
        expr: |
          max by (quorate_cluster, instance) (increase(quorate_task_panics_total{job="quorate"}[1h])) > 0
            or (max by (quorate_cluster, instance) (quorate_task_panics_total{job="quorate"}) > 0
              and on (quorate_cluster, instance) time() - process_start_time_seconds{job="quorate"} < 3600)
        labels: { severity: ticket }
        annotations:
          summary: "A background task of {{ $labels.instance }} has panicked"
          action: Keep the node's log, and report the panic.
          runbook: docs/operating/alerts.md#quoratetaskpanicked
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratetaskpanicked{{ end }}

      - alert: QuorateTierDamaged
        expr: max by (quorate_cluster, instance) (quorate_tier_damaged_partitions{job="quorate"}) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has found a missing or changed object in tiered storage"
          action: Run `quorate diagnose`. Put the object back from the bucket's versions, or restore the topic from a backup.
          runbook: docs/operating/alerts.md#quoratetierdamaged
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratetierdamaged{{ end }}

      - alert: QuorateTierBlocked
        # An error stays in the inner window for 5 minutes, so 20 minutes in a row mean 15 minutes of errors.
        expr: |
          max by (quorate_cluster, instance) (quorate_tier_blocked_seconds{job="quorate"}) > 900
            or count_over_time((max by (quorate_cluster, instance) (increase(quorate_tier_store_errors_total{job="quorate"}[5m])) > 0)[20m:1m]) >= 20
        labels: { severity: ticket }
        annotations:
          summary: "Tiered storage at {{ $labels.instance }} has been blocked or failing for 15 minutes"
          action: Run `quorate diagnose`. Check the bucket, its credentials and the free disk space.
          runbook: docs/operating/alerts.md#quoratetierblocked
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratetierblocked{{ end }}

      - alert: QuorateMessagesStalled
        expr: max by (quorate_cluster, instance) (quorate_outgoing_oldest_seconds{job="quorate"}) > 10
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "Committed messages at {{ $labels.instance }} have not reached their topics"
          action: Run `quorate diagnose transactions`.
          runbook: docs/operating/alerts.md#quoratemessagesstalled
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratemessagesstalled{{ end }}

      - alert: QuorateHalfMessageUndecided
        expr: max by (quorate_cluster, instance) (quorate_half_messages_oldest_seconds{job="quorate"}) > 900
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "A half message at {{ $labels.instance }} has waited for its decision for 15 minutes"
          action: Find it with `quorate transaction ls`, then publish or discard it.
          runbook: docs/operating/alerts.md#quoratehalfmessageundecided
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratehalfmessageundecided{{ end }}

      - alert: QuorateKafkaTransactionOpen
        expr: max by (quorate_cluster, instance) (quorate_kafka_transactions_oldest_seconds{job="quorate"}) > 900
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "Readers at {{ $labels.instance }} have waited for an open Kafka transaction for 15 minutes"
          action: Find its producer with `kafka-transactions.sh list`, then restart it.
          runbook: docs/operating/alerts.md#quoratekafkatransactionopen
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratekafkatransactionopen{{ end }}

      # The range covers a change of leader.
      - alert: QuorateSagaStuck
        expr: max by (quorate_cluster, bus) (max_over_time(quorate_sagas_stuck{job="quorate"}[1m])) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "A compensation of a saga on the bus {{ $labels.bus }} keeps failing"
          action: "Run `quorate saga ls {{ $labels.bus }} --stuck`, then fix the cause or skip the compensation."
          runbook: docs/operating/alerts.md#quoratesagastuck
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratesagastuck{{ end }}

      # A group without members has usually been stopped on purpose, or abandoned. The ranges cover a change of leader.
      - alert: QuorateConsumerGroupStalled
        expr: >-
          max by (quorate_cluster, group, topic) (max_over_time(quorate_consumer_group_lag{job="quorate"}[1m])) > 0
          and max by (quorate_cluster, group, topic) (max_over_time(quorate_consumer_group_committed_offsets{job="quorate"}[1m]))
          == max by (quorate_cluster, group, topic) (max_over_time(quorate_consumer_group_committed_offsets{job="quorate"}[1m] offset 5m))
          and on (quorate_cluster, group) max by (quorate_cluster, group) (max_over_time(quorate_consumer_group_members{job="quorate"}[1m])) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Consumer group {{ $labels.group }} has lag in {{ $labels.topic }}, and commits nothing"
          action: Run `quorate group get` with its name, and read the logs of the members that own the partitions.
          runbook: docs/operating/alerts.md#quorateconsumergroupstalled
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quorateconsumergroupstalled{{ end }}

      # A group that commits nothing raises the alert above instead.
      - alert: QuorateConsumerGroupBehind
        expr: |
          max by (quorate_cluster, group, topic) (max_over_time(quorate_consumer_group_oldest_seconds{job="quorate"}[1m])) > 900
            and on (quorate_cluster, group) max by (quorate_cluster, group) (max_over_time(quorate_consumer_group_members{job="quorate"}[1m])) > 0
            unless max by (quorate_cluster, group, topic) (quorate_consumer_group_committed_offsets{job="quorate"})
            == max by (quorate_cluster, group, topic) (quorate_consumer_group_committed_offsets{job="quorate"} offset 5m)
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "A record of {{ $labels.topic }} has waited for {{ $value | humanizeDuration }} in consumer group {{ $labels.group }}"
          action: Run `quorate diagnose backlog`.
          runbook: docs/operating/alerts.md#quorateconsumergroupbehind
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quorateconsumergroupbehind{{ end }}

      - alert: QuorateSeriesOmitted
        expr: quorate_subscriptions_omitted{job="quorate"} > 0 or quorate_consumer_group_series_omitted{job="quorate"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} leaves subscriptions or consumer groups out of its metrics"
          action: Check them with `quorate diagnose backlog`. Delete unused ones, or add nodes.
          runbook: docs/operating/alerts.md#quorateseriesomitted
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quorateseriesomitted{{ end }}

      - alert: QuorateMirrorBehind
        expr: max by (quorate_cluster) (quorate_mirror_behind_seconds{job="quorate"}) > 300
        labels: { severity: ticket }
        annotations:
          summary: A mirrored topic hasn't been synced for five minutes
          action: Check that `quorate mirror run` is running, and read its warnings.
          runbook: docs/operating/alerts.md#quoratemirrorbehind
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratemirrorbehind{{ end }}

      - alert: QuorateBackupLate
        # The minimum ignores a node with an outdated cluster map.
        expr: |
          min by (quorate_cluster) (quorate_backup_age_seconds{job="quorate"} > 0) > max by (quorate_cluster) (quorate_backup_alert_after_seconds{job="quorate"})
            and max by (quorate_cluster) (quorate_backup_alert_after_seconds{job="quorate"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "No backup has been complete for {{ $value | humanizeDuration }}"
          action: Run `quorate diagnose backup`, and read the output of the backup job.
          runbook: docs/operating/alerts.md#quoratebackuplate
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quoratebackuplate{{ end }}

      - alert: QuorateVersionsDiffer
        expr: count by (quorate_cluster) (count by (quorate_cluster, version) (quorate_build_info{job="quorate"})) > 1
        for: 1d
        labels: { severity: ticket }
        annotations:
          summary: "The nodes run {{ $value }} versions: finish the upgrade"
          action: Install the same version on all nodes, then run `quorate cluster roll`.
          runbook: docs/operating/alerts.md#quorateversionsdiffer
          runbook_url: >-
            {{ with $externalLabels.quorate_docs_url }}{{ . }}/docs/operating/alerts.md#quorateversionsdiffer{{ end }}
