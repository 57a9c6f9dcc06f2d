# Alerts for coordinators (job "rsc") and for the applications that export client metrics.
# See deploy/README.md for setup and docs/reference/metrics.md for the metrics.
# Each alert needs a test in rules_test.yml; run scripts/check-rules.
#
# Critical alerts should page: messages are not flowing, or data is at risk. Warnings can wait for
# working hours.
#
# One incident fires one alert, however many instances and clients see it. Causes come first and
# have the shortest `for`, and `unless` keeps their symptoms quiet. Keep all rules in one group,
# because Prometheus evaluates the rules of a group in order. An alert must never silence one that can
# have a different cause.
#
# `increase` misses a counter that first appears with a nonzero value, or reappears with the same
# value after a restart. `max_over_time((x unless x offset 1m)[10m:30s]) > 0` covers both cases.
#
# Thresholds assume the default timing (lease 15 s, rebalance timeout 60 s, routing TTL 30 s).
# Adjust them if you change [coordination] or [producer].
groups:
  - name: rsc
    interval: 15s
    rules:
      # Outages, which affect every group.
      - alert: RscDown
        expr: absent(up{job="rsc"} == 1)
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: No coordinator is reachable
          description: Consumers stop when their leases expire (15 s), and producers when their routing expires (30 s).
          runbook_url: docs/runbooks/coordinator-unreachable.md
      - alert: RscRedisUnreachable
        expr: max(rsc_group_metrics_complete) == 0
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: No coordinator can read from Redis
          description: They cannot renew leases, grant shards or export group metrics. Consumers stop when their leases expire.
          runbook_url: docs/runbooks/coordinator-unreachable.md#redis-is-unreachable
      # With a stream and a group, only their shards are full, which is no outage and silences nothing else.
      # A shard is often full for only a few seconds at a time, and publishing fails each time.
      - alert: RscRedisFull
        expr: |
          max(rsc_redis_out_of_memory) == 1
          or (
            max by (stream, group) (max_over_time(rsc_group_problem{kind="SHARD_FULL"}[3m]))
            unless on () max_over_time(rsc_redis_out_of_memory[3m]) == 1
          )
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ if $labels.stream }}{{ $labels.stream }} refuses new messages, because {{ $labels.group }} would
            fill Redis{{ else }}Redis has reached its memory limit{{ end }}
          description: Publishing fails, also in handlers. Run rsc health to see what takes the memory, or raise maxmemory.
          runbook_url: docs/runbooks/redis-full.md
      - alert: RscRedisCommandsRejected
        expr: |
          sum (
            rate(rsc_store_commit_total{outcome="not_applied"}[1m]) > 0
            or rate(rsc_store_lock_total{outcome=~"rejected|unexpected"}[1m]) > 0
          )
          unless on () max_over_time(ALERTS{alertname=~"RscRedisUnreachable|RscRedisFull", stream="", alertstate="firing"}[5m])
        for: 45s
        labels:
          severity: critical
        annotations:
          summary: Redis rejects commands from the coordinators
          description: Common causes are ACLs, a read-only replica, a failed snapshot and disabled commands. Run rsc doctor with a coordinator's configuration.
          runbook_url: docs/runbooks/redis-commands-rejected.md

      # Present during an outage that has paged, and while clients recover from it.
      - record: rsc:outage
        expr: max(max_over_time(ALERTS{alertname=~"RscDown|RscRedisUnreachable|RscRedisFull|RscRedisCommandsRejected", stream="", alertstate="firing"}[5m]))
      # The same without a full Redis, in which consumers keep working. It is often their backlog that fills it.
      - record: rsc:consumer_outage
        expr: max(max_over_time(ALERTS{alertname=~"RscDown|RscRedisUnreachable|RscRedisCommandsRejected", alertstate="firing"}[5m]))

      # Coordinators export no group metrics while they cannot read Redis. A failover that is too short
      # to page must not resolve the alerts of problems that remain.
      - record: rsc:group_problem
        expr: |
          max by (stream, group, kind, severity) (
            rsc_group_problem
            or (max_over_time(rsc_group_problem[1m]) and on () max(rsc_group_metrics_complete) == 0)
          )

      # A warning, because a stuck group and a full Redis each page by themselves. With a stream and a group,
      # their shards are nearly full. Once firing, it lasts down to 85% or for five more minutes, so that a
      # node at a threshold does not fire it again and again.
      - alert: RscRedisFillingUp
        expr: |
          (
            max(rsc_redis_memory_used_bytes / rsc_redis_memory_max_bytes) >= 0.9
            or (
              max(rsc_redis_memory_used_bytes / rsc_redis_memory_max_bytes) >= 0.85
              and on () ALERTS{alertname="RscRedisFillingUp", stream="", alertstate="firing"}
            )
            or (
              (
                max by (stream, group) (rsc_redis_nearly_full_shards)
                or (
                  max by (stream, group) (max_over_time(rsc_redis_nearly_full_shards[5m]))
                  and on (stream, group) ALERTS{alertname="RscRedisFillingUp", alertstate="firing"}
                )
              )
              unless on (stream, group) ALERTS{alertname="RscRedisFull", alertstate="firing"}
            )
          )
          unless on () rsc:outage
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ if $labels.stream }}{{ $labels.stream }} may soon refuse new messages, because {{ $labels.group }} is
            filling Redis{{ else }}A Redis node uses {{ $value | humanizePercentage }} of its memory limit{{ end }}
          description: Publishing stops if Redis fills up further. Run rsc health to see the largest streams and what holds them back.
          runbook_url: docs/runbooks/redis-full.md

      # Lost data. One loss usually affects many groups, so these alerts name none.
      - alert: RscGroupUnavailable
        expr: count(min by (stream, group) (rsc_group_healthy) == 0)
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: The metadata of {{ $value }} groups is missing, corrupt or cannot be locked
          description: They reject all heartbeats, and their members stop when their leases expire. Run rsc groups to list them.
          runbook_url: docs/runbooks/metadata-lost-or-corrupt.md
      - alert: RscWritesLost
        expr: |
          count (
            increase(rsc_metadata_loss_detected_total[10m]) > 0
            or max_over_time((rsc_metadata_loss_detected_total unless rsc_metadata_loss_detected_total offset 1m)[10m:30s]) > 0
            or increase(rsc_metadata_version_regression_total[10m]) > 0
            or max_over_time((rsc_metadata_version_regression_total unless rsc_metadata_version_regression_total offset 1m)[10m:30s]) > 0
          )
          unless on () (
            max_over_time(ALERTS{alertname="RscGroupUnavailable", alertstate="firing"}[15m])
            unless ALERTS{alertname="RscGroupUnavailable", alertstate="firing"} offset 15m
          )
        for: 45s
        labels:
          severity: critical
        annotations:
          summary: Redis lost coordinator writes
          description: A client or a coordinator has seen newer metadata than is stored. Members resynchronize automatically, but messages may also have been lost.
          runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#redis-lost-writes
      - alert: RscMessagesLost
        expr: |
          max by (stream) (
            rsc:group_problem{kind="TRIMMED"}
            or (
              rsc:group_problem{kind=~"SHARD_MISSING|STRANDED"}
              unless on () ALERTS{alertname="RscWritesLost", alertstate="firing"}
              unless on (stream, group) rsc_group_healthy == 0
            )
          )
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Messages of {{ $labels.stream }} are lost or will not be read
          description: A shard was trimmed or deleted, or written to after its removal. Run rsc describe to see the shards and the next step.
          runbook_url: docs/runbooks/messages-not-flowing.md

      # Problems of one group or stream. Each kind has an alert of its own, so that a second cause pages
      # too. Kinds that alternate, as in a crash loop, keep each other pending. A coordinator that has just
      # started needs a while to find a stall again, and so does a new consumer to find harmed keys. That must
      # not resolve the alert.
      - alert: RscMessagesNotFlowing
        expr: |
          max by (stream, group, kind) (
            max_over_time(rsc:group_problem{kind=~"FAILING|DECLINING|STALLED|NO_CONSUMER", severity="ERROR"}[40s])
            and on (stream, group) rsc:group_problem{kind=~"FAILING|DECLINING|STALLED|NO_CONSUMER", severity="ERROR"}
          )
          unless on (stream, group) rsc_group_healthy == 0
          unless on () rsc:consumer_outage
        for: 1m
        keep_firing_for: 2m
        labels:
          severity: critical
        annotations:
          summary: >-
            Messages of {{ $labels.stream }}/{{ $labels.group }} are not flowing, because
            {{ if eq $labels.kind "FAILING" }}the handler fails{{ else if eq $labels.kind "DECLINING" }}the handler declines them{{ else if eq $labels.kind "STALLED" }}a consumer is stalled{{ else }}there is no consumer{{ end }}
          description: Run rsc describe to see the error, the shards and the remedy.
          runbook_url: docs/runbooks/messages-not-flowing.md

      # The groups for which someone has been paged.
      - record: rsc:paged_group
        expr: |
          group by (stream, group) (
            max_over_time(ALERTS{alertname="RscMessagesNotFlowing", alertstate="firing"}[5m])
            or min_over_time(rsc_group_healthy[5m]) == 0
          )
      - alert: RscResizeStuck
        expr: |
          max by (stream) (rsc:group_problem{kind="RESIZE_BLOCKED", severity="ERROR"} unless on (stream, group) rsc:paged_group)
          unless on () rsc:outage
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The resize of {{ $labels.stream }} is blocked
          description: A consumer group is not draining a removed shard. Run rsc migrations to see which one, and the remedy.
          runbook_url: docs/runbooks/other.md#a-resize-is-stuck

      # The age leaves out the messages of failing and declined keys, and of those whose backlog shrinks. A
      # group that was stuck gets an hour to catch up, as long as it is doing so.
      - alert: RscLagHigh
        expr: |
          max by (stream, group) (rsc_group_oldest_unacked_age_seconds) > 900
          unless on (stream, group) rsc:paged_group
          unless on () rsc:consumer_outage
          unless on (stream, group) (
            delta(rsc_group_oldest_unacked_age_seconds[5m]) < 0
            and on (stream, group) (
              max_over_time(rsc:paged_group[1h])
              or (rsc_group_oldest_unacked_age_seconds and on () max_over_time(rsc:consumer_outage[1h]))
            )
          )
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.stream }}/{{ $labels.group }} is {{ $value | humanizeDuration }} behind'
          description: Run rsc lag to see whether the cause is a long job, a busy key or the load. Set the threshold to the delay that your application tolerates.
          runbook_url: docs/runbooks/messages-not-flowing.md#lag-is-high
      # Failing keys open a ticket, because some keys of a large service are always failing. To page for
      # them, see docs/operations/monitoring.md.
      - alert: RscGroupNeedsAttention
        expr: |
          max by (stream, group, kind) (
            rsc:group_problem{kind=~"MEMBER_MISBEHAVING|CORRECTION|DEAD_LETTERS"}
            or rsc:group_problem{kind=~"FAILING|STALLED|RESIZE_BLOCKED|UNAVAILABLE", severity="WARNING"}
            or (rsc_group_problem{kind="NO_CONSUMER"} unless on (stream, group) rsc_group_lag_sample_age_seconds)
            or (
              rsc_group_problem{kind="RESIZING"}
              and on (stream, group) rsc_group_migration_age_seconds > 1800
              unless on (stream) max_over_time(rsc_group_problem{kind="RESIZE_BLOCKED"}[5m])
            )
          )
          unless on (stream, group) rsc_group_healthy == 0
          unless on () rsc:consumer_outage
        for: 2m
        keep_firing_for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.stream }}/{{ $labels.group }} needs attention ({{ $labels.kind }})'
          description: Run rsc describe to see the problem and its remedy.
          runbook_url: docs/runbooks/messages-not-flowing.md#other-problems
      # A handoff of more than a minute means that the member has requested the time for a long handler.
      - alert: RscRebalanceStuck
        expr: |
          max by (stream, group) (
            (rsc_group_drain_age_seconds > 40 unless rsc_group_drain_remaining_seconds > 20)
            or (
              rsc_group_state{state="RECONCILING"} == 1
              and min_over_time(rsc_group_state{state="RECONCILING"}[3m]) == 1
              and rsc_group_state{state="RECONCILING"} offset 3m
              unless on (stream, group) max_over_time(rsc_group_drain_age_seconds[3m]) > 60
            )
          )
          unless on (stream, group) rsc:paged_group
          unless on () rsc:outage
        labels:
          severity: warning
        annotations:
          summary: The rebalance of {{ $labels.stream }}/{{ $labels.group }} is not finishing
          description: A member is about to be fenced for not releasing its shards, or shards have been moving for three minutes. Run rsc describe.
          runbook_url: docs/runbooks/drain-not-progressing.md
      - alert: RscHeartbeatsLate
        expr: |
          max by (stream, group) (
            quantile_over_time(0.5, rsc_group_heartbeat_age_seconds[5m]) > 7.5
            or min_over_time(rsc_group_lease_remaining_seconds[5m]) < 6
          )
          unless on (stream, group) rsc:paged_group
          unless on () max_over_time(rsc_overloaded[5m]) == 1
          unless on () rsc:outage
        for: 6m
        labels:
          severity: warning
        annotations:
          summary: Heartbeats in {{ $labels.stream }}/{{ $labels.group }} are late
          description: Members repeatedly miss heartbeats, and lose their shards after 15 s without one.
          runbook_url: docs/runbooks/member-expiry.md#heartbeats-are-late
      - alert: RscRetentionHeldBack
        expr: |
          max by (stream, group) (rsc_retention_overdue_seconds) > 900
          unless on () max_over_time(ALERTS{alertname="RscRedisFillingUp", alertstate="firing"}[5m])
          unless on (stream, group) max_over_time(rsc:paged_group[1h])
          unless on () rsc:outage
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Group {{ $labels.group }} keeps messages of {{ $labels.stream }} {{ $value | humanizeDuration }} beyond their retention
          description: The stream grows until the group reads them or is removed. Run rsc retention to see the cause.
          runbook_url: docs/runbooks/other.md#retention-is-held-back

      # Present once groups have been unavailable for 15 minutes. They then stop silencing the alerts
      # that cover all groups, because one abandoned group would do so forever.
      - record: rsc:lasting_unavailability
        expr: |
          group (
            ALERTS{alertname="RscGroupUnavailable", alertstate="firing"}
            and ALERTS{alertname="RscGroupUnavailable", alertstate="firing"} offset 15m
          )

      # Problems of the coordinators.
      - alert: RscHeartbeatsRejected
        expr: |
          (
              (sum(rate(rsc_http_requests_total{route="heartbeat", status!="200"}[1m])) or vector(0))
            + (sum(rate(rsc_heartbeat_total{status="RETRY"}[1m])) or vector(0))
          )
            / sum(rate(rsc_http_requests_total{route="heartbeat"}[1m])) > 0.1
          unless on () (
            max_over_time(ALERTS{alertname="RscGroupUnavailable", alertstate="firing"}[5m])
            unless on () rsc:lasting_unavailability
          )
          unless on () rsc:outage
        for: 90s
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of heartbeats are rejected'
          description: Members stop reading if they cannot renew their leases. See the error_code label of rsc_http_requests_total.
          runbook_url: docs/runbooks/coordinator-unreachable.md#heartbeats-are-rejected
      - alert: RscInstanceDown
        expr: |
          (up{job="rsc"} == 0 or rsc_terminating == 1)
          unless on () rsc:outage
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} is unreachable or does not finish shutting down
          description: Clients fail over to the remaining instances. Redundancy is reduced.
          runbook_url: docs/runbooks/coordinator-unreachable.md#one-instance-is-down
      - alert: RscDegraded
        expr: |
          (
            label_replace(max by (instance) (rsc_overloaded == 1), "cause", "overloaded", "", "")
            or on (instance) max by (instance) (
              rsc_degraded == 1
              or rsc_group_metrics_complete == 0
              or rsc_group_problem{kind="SAMPLE_STALE"}
              or rate(rsc_redis_connect_total{outcome="failed"}[1m]) > 0
              or rate(rsc_index_refresh_total{outcome="failed"}[1m]) > 0
            )
          )
          unless on () rsc:outage
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} is {{ or $labels.cause "degraded" }}
          description: It lacks CPU time, or a Redis server, permission, command or replica. rsc health gives the reason, and rsc doctor, with the coordinator's configuration, suggests a fix.
          runbook_url: docs/runbooks/other.md#health-is-degraded
      - alert: RscCommitsSlow
        expr: |
          count (
            histogram_quantile(0.99, sum by (le) (rate(rsc_store_command_seconds_bucket{command="lock_and_load"}[5m]))) > 0.25
            or sum(rate(rsc_store_lock_total{outcome="busy"}[5m])) / sum(rate(rsc_store_lock_total[5m])) > 0.2
            or sum(rate(rsc_txn_commit_total{outcome="conflict"}[5m])) / sum(rate(rsc_txn_commit_total[5m])) > 0.05
            or max(rsc_group_queue_depth) > 1000
          )
          unless on () rsc:outage
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Group transactions are slow, contended or queuing up
          description: Heartbeats fail when latency reaches redis.command-timeout (1.5 s). The dashboard shows the mutex latency, conflicts and queues.
          runbook_url: docs/runbooks/other.md#commits-are-slow
      # It waits for longer than a replica usually needs to restart and to copy the data.
      - alert: RscRedisNotDurable
        expr: max by (cause) (max_over_time(rsc_redis_data_at_risk[1m]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            A Redis master can lose confirmed messages, because it
            {{ if eq $labels.cause "REPLICAS_LOST" }}has lost its replicas{{ else if eq $labels.cause "EVICTION" }}evicts
            keys{{ else }}has no append-only file{{ end }}
          description: Existing streams still work. Run rsc health to see the master and the remedy.
          runbook_url: docs/runbooks/other.md#redis-can-lose-messages
      - alert: RscMetadataAtRisk
        expr: |
          count (
            increase(rsc_metadata_corrupt_total[10m]) > 0
            or max_over_time((rsc_metadata_corrupt_total unless rsc_metadata_corrupt_total offset 1m)[10m:30s]) > 0
            or increase(rsc_metadata_missing_total[10m]) > 0
            or max_over_time((rsc_metadata_missing_total unless rsc_metadata_missing_total offset 1m)[10m:30s]) > 0
            or increase(rsc_metadata_ttl_found_total[10m]) > 0
            or max_over_time((rsc_metadata_ttl_found_total unless rsc_metadata_ttl_found_total offset 1m)[10m:30s]) > 0
            or increase(rsc_redis_time_behind_total[10m]) > 0
            or max_over_time((rsc_redis_time_behind_total unless rsc_redis_time_behind_total offset 1m)[10m:30s]) > 0
          )
          unless on () (
            max_over_time(ALERTS{alertname="RscGroupUnavailable", alertstate="firing"}[15m])
            unless on () rsc:lasting_unavailability
          )
          unless on () max_over_time(ALERTS{alertname="RscWritesLost", alertstate="firing"}[15m])
          or label_replace(
            max(rsc_redis_may_evict unless on (node) rsc_redis_data_at_risk{cause="EVICTION"}) == 1,
            "cause", "eviction", "", ""
          )
        for: 90s
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ if $labels.cause }}The maxmemory-policy of Redis can evict messages and group metadata{{ else }}Group
            metadata had a TTL, was briefly unreadable, or is ahead of the Redis clock{{ end }}
          description: The groups still work. Run rsc doctor with a coordinator's configuration, and see the coordinators' logs.
          runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#metadata-is-at-risk
      - alert: RscRecordsLost
        expr: |
          count (
            increase(rsc_store_history_failed_total[10m]) > 0
            or max_over_time((rsc_store_history_failed_total unless rsc_store_history_failed_total offset 1m)[10m:30s]) > 0
            or increase(rsc_audit_write_failures_total[10m]) > 0
            or increase(rsc_log_lines_lost_total[10m]) > 0
          )
          unless on () max_over_time(rsc:outage[10m])
        for: 90s
        labels:
          severity: warning
        annotations:
          summary: Audit entries, history entries or log lines could not be written
          description: The log may have the only copy of an audit entry. Save it before it is rotated.
          runbook_url: docs/runbooks/other.md#records-are-missing

      # A violated invariant or a false will pages, because it is committed. A panic only fails a request.
      - alert: RscInternalErrors
        expr: |
          label_replace(
            count (
              increase(rsc_invariant_violation_total[10m]) > 0
              or max_over_time((rsc_invariant_violation_total unless rsc_invariant_violation_total offset 1m)[10m:30s]) > 0
              or increase(rsc_false_will_total[10m]) > 0
              or max_over_time((rsc_false_will_total unless rsc_false_will_total offset 1m)[10m:30s]) > 0
            ),
            "severity", "critical", "", ""
          )
          or on () label_replace(
            count (
              increase(rsc_decide_panic_total[10m]) > 0
              or max_over_time((rsc_decide_panic_total unless rsc_decide_panic_total offset 1m)[10m:30s]) > 0
              or increase(rsc_http_panics_total[10m]) > 0
              or max_over_time((rsc_http_panics_total unless rsc_http_panics_total offset 1m)[10m:30s]) > 0
              or increase(rsc_actor_restart_total[10m]) > 0
              or max_over_time((rsc_actor_restart_total unless rsc_actor_restart_total offset 1m)[10m:30s]) > 0
              or rate(rsc_http_requests_total{error_code="INTERNAL_ERROR"}[5m]) > 0
            ),
            "severity", "warning", "", ""
          )
        labels:
          severity: '{{ $labels.severity }}'
        annotations:
          summary: A coordinator violated an invariant, panicked or returned INTERNAL_ERROR
          description: This is a bug. Save the group metadata and the log before making changes.
          runbook_url: docs/runbooks/other.md#internal-errors

      # These rules need the client metrics of your applications.
      - alert: RscClientPublishFails
        expr: |
          count by (stream) (
            rate(rsc_client_producer_failed_total{reason!~"closed|too_large|invalid_data|no_fields|out_of_memory"}[1m]) > 0
            or (
              rate(rsc_client_producer_failed_total{reason="out_of_memory"}[1m]) > 0
              unless on (stream) ALERTS{alertname="RscRedisFull"}
            )
            or rsc_client_command_missing{role="producer"} == 1
          )
          unless on (stream) min_over_time(rsc_group_healthy[5m]) == 0
          unless on (stream) rsc_group_problem{kind="SHARD_MISSING"}
          unless on () rsc:outage
        for: 90s
        labels:
          severity: critical
        annotations:
          summary: Producers cannot publish to {{ $labels.stream }}
          description: Check rsc_client_command_missing and the reason label of rsc_client_producer_failed_total.
          runbook_url: docs/runbooks/producer-routing-expiry.md#publishing-fails-for-another-reason
      - alert: RscClientRoutingStale
        expr: |
          count by (stream) (
            rsc_client_producer_routing_valid_seconds < 10
            or rate(rsc_client_producer_refresh_total{outcome="failed"}[1m]) > 0
          )
          unless on (stream) min_over_time(rsc_group_healthy[5m]) == 0
          unless on (stream) max_over_time(ALERTS{alertname="RscClientPublishFails", alertstate="firing"}[5m])
          unless on () rsc:outage
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Producers cannot refresh the routing of {{ $labels.stream }}
          description: Publishing fails whenever their cached routing expires (30 s).
          runbook_url: docs/runbooks/producer-routing-expiry.md
      - alert: RscClientConsumerFails
        expr: |
          count by (stream, group) (
            rsc_client_lease_remaining_seconds == 0
            or rsc_client_command_missing{role="consumer"} == 1
            or (rsc_client_heartbeat_age_seconds > 8 unless on () max_over_time(rsc_overloaded[5m]) == 1)
            or rate(rsc_client_heartbeat_failures_total[1m]) > 0
            or rate(rsc_client_read_failures_total[1m]) > 0
            or rate(rsc_client_acks_expired_total[1m]) > 0
          )
          unless on (stream, group) rsc:paged_group
          unless on (stream) rsc_group_problem{kind="SHARD_MISSING"}
          unless on () max_over_time(ALERTS{alertname="RscHeartbeatsRejected", alertstate="firing"}[5m])
          unless on () rsc:outage
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: A consumer of {{ $labels.stream }}/{{ $labels.group }} cannot renew its lease, read or acknowledge
          description: The other members take over its shards. Its log has the error.
          runbook_url: docs/runbooks/member-expiry.md#a-consumer-fails

      # The outbox of `rsc relay`. The age is NaN while a relay cannot read its database, and NaN fails
      # every comparison. The alerts of one stream do not silence this one, whose row may be of any stream.
      # The value is 0 for a job whose relays have all vanished within the last day.
      - alert: RscOutboxLate
        expr: |
          (
            count by (job) (rsc_relay_oldest_row_age_seconds unless rsc_relay_oldest_row_age_seconds <= 60)
            or (
              0 * count by (job) (present_over_time(rsc_relay_oldest_row_age_seconds[1d]))
              unless on (job) rsc_relay_oldest_row_age_seconds
            )
          )
          unless on () rsc:outage
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ if $value }}Events wait in the outbox of {{ $labels.job }}, or its relay cannot read it{{ else }}No
            relay of {{ $labels.job }} is running{{ end }}
          description: The relay's log names the stream of the oldest row, and any error.
          runbook_url: docs/runbooks/outbox-late.md
