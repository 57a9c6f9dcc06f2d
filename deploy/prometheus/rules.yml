# Alerts for coordinators (job "rsc") and applications that use the Rust client.
# See deploy/README.md for setup and docs/reference/metrics.md for the metrics.
# Each alert needs a test in rules_test.yml; run scripts/check-rules.
#
# Critical alerts should page: messages are not flowing, or data is at risk. Warnings can wait for
# working hours, or explain a critical alert that fires with them.
#
# `increase` misses a counter that first appears with a nonzero value, or reappears with the same
# value after a restart. `max_over_time((x unless x offset 1m)[10m:30s]) > 0` covers both cases.
#
# All instances export the same group and member series, so rules aggregate them with max or min.
#
# Thresholds assume the default timing (lease 15 s, rebalance timeout 60 s, routing TTL 30 s).
# Adjust them if you change [coordination] or [producer].
groups:
  - name: rsc-coordinators
    rules:
      - alert: RscDown
        expr: absent(up{job="rsc"} == 1)
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: No coordinator is reachable
          description: Consumers stop when their leases expire (15 s), and producers when their routing expires (30 s).
          runbook_url: docs/runbooks/coordinator-unreachable.md
      - alert: RscInstanceDown
        expr: up{job="rsc"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} is unreachable
          description: Clients fail over to the remaining instances. Redundancy is reduced.
          runbook_url: docs/runbooks/coordinator-unreachable.md#one-instance-is-down
      - alert: RscDegraded
        expr: rsc_degraded == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} is degraded
          description: GET /coord/v1/monitoring/health gives the reason, and rsc doctor suggests a fix.
          runbook_url: docs/runbooks/other.md#health-is-degraded
      - alert: RscShutdownStuck
        expr: rsc_terminating == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} has been shutting down for more than a minute
          description: It rejects heartbeats and admin changes, and should have exited within server.shutdown-timeout (25 s).
          runbook_url: docs/runbooks/rolling-update-stall.md#an-instance-does-not-exit
      - alert: RscHeartbeatsRejected
        expr: |
          (
              sum(rate(rsc_http_requests_total{route="heartbeat", status!="200"}[1m]))
            + (sum(rate(rsc_heartbeat_total{status="RETRY"}[1m])) or vector(0))
          )
            / sum(rate(rsc_http_requests_total{route="heartbeat"}[1m])) > 0.1
          or sum(rate(rsc_heartbeat_total{status="RETRY"}[1m]))
            / sum(rate(rsc_http_requests_total{route="heartbeat"}[1m])) > 0.1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of heartbeats are rejected'
          description: Members stop reading if they cannot renew their leases. See the error_code label of rsc_http_requests_total.
          runbook_url: docs/runbooks/coordinator-unreachable.md#heartbeats-are-rejected
      - alert: RscFrequentRejoins
        expr: sum(rate(rsc_heartbeat_total{status=~"FENCED_MEMBER_EPOCH|UNKNOWN_MEMBER_ID"}[5m])) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Members are repeatedly rejected as fenced or unknown
          description: Two processes may share a member ID, or heartbeats are arriving after the lease expires.
          runbook_url: docs/runbooks/member-expiry.md#members-are-fenced-repeatedly
      - alert: RscQueueDepthHigh
        expr: rsc_group_queue_depth > 1000
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} requests for {{ $labels.stream }}/{{ $labels.group }} are queued on {{ $labels.instance }}'
          description: Requests arrive faster than they are committed. They are rejected once the queue is full.
          runbook_url: docs/runbooks/other.md#requests-queue-up
      - alert: RscIndexRefreshFails
        expr: rate(rsc_index_refresh_total{outcome="failed"}[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} cannot read the group index
          description: It cannot discover groups created by other instances or expire their members.
          runbook_url: docs/runbooks/redis-commands-rejected.md

  - name: rsc-groups
    rules:
      - alert: RscGroupUnhealthy
        expr: min without (instance) (rsc_group_healthy) == 0
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: Metadata of {{ $labels.stream }}/{{ $labels.group }} is missing, corrupt or not writable
          description: The group rejects all heartbeats. Its members stop when their leases expire.
          runbook_url: docs/runbooks/metadata-lost-or-corrupt.md
      - alert: RscGroupNotStable
        expr: max without (instance) (sum without (state) (rsc_group_state{state=~"ASSIGNING|RECONCILING"})) == 1
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.stream }}/{{ $labels.group }} has been rebalancing for more than three minutes'
          description: A member is slow to release shards, shards are under a shard hold, or members keep joining and leaving.
          runbook_url: docs/runbooks/rolling-update-stall.md
      - alert: RscDrainNotProgressing
        expr: max without (instance) (rsc_group_drain_age_seconds) > 40
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.stream }}/{{ $labels.group }} has been draining revoked shards for {{ $value | humanizeDuration }}
          description: After coordination.rebalance-timeout (60 s) the member is fenced, and its shards are blocked for up to one lease.
          runbook_url: docs/runbooks/drain-not-progressing.md
      - alert: RscRebalanceTimeout
        expr: |
          (increase(rsc_rebalance_timeout_total[10m]) > 0)
          or max_over_time((rsc_rebalance_timeout_total unless rsc_rebalance_timeout_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: A member was fenced for not releasing its shards in time
          description: Its handlers may still be running while the next owner processes the same messages.
          runbook_url: docs/runbooks/drain-not-progressing.md#the-member-was-fenced
      - alert: RscLeaseExpired
        expr: |
          (increase(rsc_lease_expired_total[10m]) > 0)
          or max_over_time((rsc_lease_expired_total unless rsc_lease_expired_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: A member's lease expired
          description: A consumer crashed, or could not reach a coordinator for a whole lease.
          runbook_url: docs/runbooks/member-expiry.md
      - alert: RscHeartbeatsLate
        expr: max without (instance) (quantile_over_time(0.5, rsc_group_heartbeat_age_seconds[5m])) > 7.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Heartbeats in {{ $labels.stream }}/{{ $labels.group }} are late
          description: The median age of the oldest heartbeat is {{ $value | humanizeDuration }}. Members expire after 15 s.
          runbook_url: docs/runbooks/member-expiry.md#heartbeats-are-late
      - alert: RscLeaseNearExpiry
        expr: min without (instance) (min_over_time(rsc_group_lease_remaining_seconds[5m])) < 6
        for: 6m
        labels:
          severity: warning
        annotations:
          summary: A lease in {{ $labels.stream }}/{{ $labels.group }} came within {{ $value | humanizeDuration }} of expiring
          description: Members repeatedly miss consecutive heartbeats and risk losing their shards.
          runbook_url: docs/runbooks/member-expiry.md#heartbeats-are-late
      - alert: RscShardsWithoutConsumer
        expr: max without (instance) (sum without (state) (rsc_group_shards{state=~"UNOWNED|HELD|PENDING"})) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} shards of {{ $labels.stream }}/{{ $labels.group }} have no consumer'
          description: The group is empty, or the shards are pending or under a shard hold. Silence this alert for intentionally idle groups.
          runbook_url: docs/runbooks/member-expiry.md#a-shard-has-no-consumer
      - alert: RscMigrationStuck
        expr: max without (instance) (rsc_group_migration_age_seconds) > 1800
        labels:
          severity: warning
        annotations:
          summary: The resize of {{ $labels.stream }}/{{ $labels.group }} has been running for {{ $value | humanizeDuration }}
          description: A removed shard may not be drained or released yet. Run rsc migrations to see the cause.
          runbook_url: docs/runbooks/other.md#a-resize-is-stuck
      - alert: RscOwnershipViolation
        expr: |
          (increase(rsc_ownership_violation_total[10m]) > 0)
          or max_over_time((rsc_ownership_violation_total unless rsc_ownership_violation_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: A member reported shards that it was not granted
          description: The member was fenced. The client violates the protocol, or two processes share a member ID.
          runbook_url: docs/runbooks/member-expiry.md#members-are-fenced-repeatedly

  - name: rsc-flow
    rules:
      - alert: RscMessagesNotFlowing
        expr: max without (instance) (rsc_group_flow_problem{kind!~"MESSAGE_STUCK|TRIMMED|SAMPLE_STALE"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Messages of {{ $labels.stream }}/{{ $labels.group }} are not flowing ({{ $labels.kind }})
          description: Run rsc lag to see the shard, member and remedy, and rsc pending to see a failing message (runbook bad-message.md).
          runbook_url: docs/runbooks/messages-not-flowing.md
      - alert: RscMessageStuck
        expr: max without (instance) (rsc_group_flow_problem{kind="MESSAGE_STUCK"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A message of {{ $labels.stream }}/{{ $labels.group }} is stuck
          description: Run rsc pending to see the message, its key and its last error.
          runbook_url: docs/runbooks/bad-message.md
      - alert: RscUnreadMessagesTrimmed
        expr: max without (instance) (rsc_group_flow_problem{kind="TRIMMED"}) == 1
        labels:
          severity: critical
        annotations:
          summary: Messages were trimmed before {{ $labels.stream }}/{{ $labels.group }} read them
          description: They are lost. Run rsc lag to see the shards and the count.
          runbook_url: docs/runbooks/messages-not-flowing.md#unread-messages-were-trimmed
      - alert: RscLagHigh
        expr: |
          max without (instance) (rsc_group_oldest_unacked_age_seconds) > 900
          unless max without (instance) (rsc_group_degraded) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.stream }}/{{ $labels.group }} is {{ $value | humanizeDuration }} behind'
          description: Consumers make progress, but too slowly. Set the threshold to the delay that your application tolerates.
          runbook_url: docs/runbooks/messages-not-flowing.md#lag-is-high
      - alert: RscDeadLetters
        expr: max without (instance) (rsc_group_dead_letters) > 0
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.stream }}/{{ $labels.group }} has {{ $value }} dead letters'
          description: These messages were not processed. Run rsc dlq list to see their errors, then redrive or purge them.
          runbook_url: docs/runbooks/messages-not-flowing.md#messages-were-dead-lettered
      - alert: RscLagSampleStale
        expr: rsc_group_flow_problem{kind="SAMPLE_STALE"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} cannot sample the lag of {{ $labels.stream }}/{{ $labels.group }}
          description: It cannot tell whether messages flow. Run rsc lag to see the error.
          runbook_url: docs/runbooks/messages-not-flowing.md#the-sample-is-stale
      - alert: RscRetentionHeldBack
        expr: max without (instance) (rsc_retention_overdue_seconds) > 900
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Group {{ $labels.group }} keeps messages of {{ $labels.stream }} {{ $value | humanizeDuration }} beyond their retention
          description: The stream grows until the group reads them or is removed. Run rsc retention to see the cause.
          runbook_url: docs/runbooks/other.md#retention-is-held-back

  - name: rsc-loss
    rules:
      - alert: RscMetadataLossDetected
        expr: |
          (increase(rsc_metadata_loss_detected_total[10m]) > 0)
          or max_over_time((rsc_metadata_loss_detected_total unless rsc_metadata_loss_detected_total offset 1m)[10m:30s]) > 0
        labels:
          severity: critical
        annotations:
          summary: Redis lost coordinator writes
          description: A client reported newer metadata than is stored. Members resynchronize automatically, but messages may also have been lost.
          runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#redis-lost-writes
      - alert: RscMetadataVersionRegression
        expr: |
          (increase(rsc_metadata_version_regression_total[10m]) > 0)
          or max_over_time((rsc_metadata_version_regression_total unless rsc_metadata_version_regression_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} loaded metadata older than its last commit
          description: Redis may have failed over or restored a snapshot. Member expiry is suspended for one lease.
          runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#redis-lost-writes
      - alert: RscCorrectionStuck
        expr: max without (instance) (rsc_group_correction_running) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Metadata correction of {{ $labels.stream }}/{{ $labels.group }} has been running for more than a minute
          description: It normally takes one or two leases. Admin changes are rejected and no shards are granted until it ends.
          runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#redis-lost-writes
      - alert: RscMetadataMissing
        expr: |
          (increase(rsc_metadata_missing_total[10m]) > 0)
          or max_over_time((rsc_metadata_missing_total unless rsc_metadata_missing_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: A group's metadata is missing
          description: The group was not deleted through the API. It is unavailable until it is restored or recreated.
          runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#metadata-is-missing
      - alert: RscMetadataSchemaError
        expr: |
          (increase(rsc_metadata_corrupt_total[10m]) > 0)
          or max_over_time((rsc_metadata_corrupt_total unless rsc_metadata_corrupt_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: A group's metadata is unreadable
          description: The key has invalid content, the wrong type, or an unsupported schema or storage format. The coordinator will not overwrite it.
          runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#metadata-is-corrupt
      - alert: RscMetadataTtl
        expr: |
          (increase(rsc_metadata_ttl_found_total[10m]) > 0)
          or max_over_time((rsc_metadata_ttl_found_total unless rsc_metadata_ttl_found_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: A group's metadata key had a TTL
          description: The next commit removes the TTL. Find what set it, because the group is lost if the key expires.
          runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#metadata-has-a-ttl
      - alert: RscReplicaShortfall
        expr: rsc_unreplicated_groups > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The last commits of {{ $value }} groups have not reached enough replicas
          description: Shard handoffs wait for redis.wait-replicas acknowledgements. A failover could lose these commits.
          runbook_url: docs/runbooks/other.md#replicas-lag-behind

  - name: rsc-redis
    rules:
      - alert: RscRedisUnreachable
        expr: rsc_group_metrics_complete == 0
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: Coordinator {{ $labels.instance }} cannot read from Redis
          description: It cannot renew leases, grant shards or export group metrics. Consumers stop when their leases expire.
          runbook_url: docs/runbooks/coordinator-unreachable.md#redis-is-unreachable
      - alert: RscRedisConnectFails
        expr: rate(rsc_redis_connect_total{outcome="failed"}[1m]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} cannot connect to Redis
          description: A server, cluster node or sentinel is unreachable or rejects the credentials. See the coordinator's log.
          runbook_url: docs/runbooks/coordinator-unreachable.md#redis-is-unreachable
      - alert: RscRedisCommandsRejected
        expr: |
          sum without (outcome, operation) (rate(rsc_store_commit_total{outcome="not_applied"}[1m])) > 0
          or sum without (outcome) (rate(rsc_store_lock_total{outcome=~"rejected|unexpected"}[1m])) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Redis rejects commands from coordinator {{ $labels.instance }}
          description: Common causes are ACLs, the memory limit, a read-only replica and disabled commands. Run rsc doctor.
          runbook_url: docs/runbooks/redis-commands-rejected.md
      - alert: RscMutexSlow
        expr: histogram_quantile(0.99, sum by (le) (rate(rsc_store_command_seconds_bucket{command="lock_and_load"}[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Acquiring a group mutex takes {{ $value | humanizeDuration }} (99th percentile)
          description: Redis or the network is slow. Heartbeats fail when latency reaches redis.command-timeout (1.5 s).
          runbook_url: docs/runbooks/other.md#redis-is-slow
      - alert: RscMutexBusy
        expr: sum(rate(rsc_store_lock_total{outcome="busy"}[5m])) / sum(rate(rsc_store_lock_total[5m])) > 0.2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of lock attempts found the group mutex busy'
          description: Instances are contending for the same groups, or one has stalled during a transaction.
          runbook_url: docs/runbooks/other.md#lock-contention
      - alert: RscRevisionConflicts
        expr: sum(rate(rsc_txn_commit_total{outcome="conflict"}[5m])) / sum(rate(rsc_txn_commit_total[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of commits failed with a conflict'
          description: Transactions outlast the mutex TTL, or another program writes group metadata.
          runbook_url: docs/runbooks/other.md#lock-contention
      - alert: RscRedisTimeBehind
        expr: |
          (increase(rsc_redis_time_behind_total[10m]) > 0)
          or max_over_time((rsc_redis_time_behind_total unless rsc_redis_time_behind_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: The Redis clock is behind the last metadata update
          description: Replacing crashed consumers can take up to three leases. The clock was set back, or Redis failed over to a host whose clock is behind.
          runbook_url: docs/runbooks/other.md#the-redis-clock-is-behind
      - alert: RscHistoryNotWritten
        expr: |
          (increase(rsc_store_history_failed_total[10m]) > 0)
          or max_over_time((rsc_store_history_failed_total unless rsc_store_history_failed_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: Group history entries could not be written
          description: Rebalancing continues, but history and events are incomplete. Check the history key's type and the XADD permission.
          runbook_url: docs/runbooks/redis-commands-rejected.md

  - name: rsc-faults
    rules:
      - alert: RscInvariantViolation
        expr: |
          (increase(rsc_invariant_violation_total[10m]) > 0)
          or max_over_time((rsc_invariant_violation_total unless rsc_invariant_violation_total offset 1m)[10m:30s]) > 0
        labels:
          severity: critical
        annotations:
          summary: Coordinator {{ $labels.instance }} violated invariant {{ $labels.invariant }}
          description: This is a bug. Save the group metadata and the log before making changes.
          runbook_url: docs/runbooks/other.md#internal-errors
      - alert: RscPanic
        expr: |
          (increase(rsc_decide_panic_total[10m]) > 0) or max_over_time((rsc_decide_panic_total unless rsc_decide_panic_total offset 1m)[10m:30s]) > 0
          or (increase(rsc_http_panics_total[10m]) > 0) or max_over_time((rsc_http_panics_total unless rsc_http_panics_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} panicked
          description: This is a bug. The request failed, but the process is still running. The log has the location.
          runbook_url: docs/runbooks/other.md#internal-errors
      - alert: RscActorRestarted
        expr: |
          (increase(rsc_actor_restart_total[10m]) > 0)
          or max_over_time((rsc_actor_restart_total unless rsc_actor_restart_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: A group actor on coordinator {{ $labels.instance }} crashed and was restarted
          description: This is a bug. The group continues from its stored metadata, with no data loss.
          runbook_url: docs/runbooks/other.md#internal-errors
      - alert: RscInternalErrors
        expr: sum without (route, method, status) (rate(rsc_http_requests_total{error_code="INTERNAL_ERROR"}[5m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} is returning INTERNAL_ERROR
          description: This is a bug. The log has the request IDs.
          runbook_url: docs/runbooks/other.md#internal-errors
      - alert: RscAuditNotWritten
        expr: increase(rsc_audit_write_failures_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} could not write audit entries to Redis
          description: The log has the only copy. Save it before it is rotated.
          runbook_url: docs/runbooks/other.md#audit-entries-are-missing
      - alert: RscLogLinesLost
        expr: increase(rsc_log_lines_lost_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} dropped log lines
          description: Standard error is blocked or closed. With audit.sink = "log", audit entries may have been lost.
          runbook_url: docs/runbooks/other.md#log-lines-are-missing

  # These rules require the application to export the Rust client metrics.
  - name: rsc-clients
    rules:
      - alert: RscClientRoutingNearExpiry
        expr: rsc_client_producer_routing_valid_seconds < 10
        labels:
          severity: warning
        annotations:
          summary: Routing for {{ $labels.stream }} on producer {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: The refresh due after 15 s has not succeeded. Publishing fails when the routing expires.
          runbook_url: docs/runbooks/producer-routing-expiry.md
      - alert: RscClientRoutingExpired
        expr: rsc_client_producer_routing_valid_seconds == 0
        labels:
          severity: warning
        annotations:
          summary: Routing for {{ $labels.stream }} on producer {{ $labels.instance }} has expired
          description: Publishing fails until the producer can refresh its routing from a coordinator.
          runbook_url: docs/runbooks/producer-routing-expiry.md
      - alert: RscClientRefreshFails
        expr: rate(rsc_client_producer_refresh_total{outcome="failed"}[1m]) > 0
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: Producer {{ $labels.instance }} cannot refresh the routing for {{ $labels.stream }}
          description: It keeps publishing until its cached routing expires (30 s).
          runbook_url: docs/runbooks/producer-routing-expiry.md
      - alert: RscClientPublishFails
        expr: sum without (reason) (rate(rsc_client_producer_failed_total{reason!~"closed|too_large|no_fields"}[1m])) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Producer {{ $labels.instance }} cannot publish to {{ $labels.stream }}
          description: Check the reason label of rsc_client_producer_failed_total, and see docs/guides/producing.md.
          runbook_url: docs/runbooks/producer-routing-expiry.md#publishing-fails-for-another-reason
      - alert: RscClientHeartbeatLate
        expr: rsc_client_heartbeat_age_seconds > 8
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.member }} sent its last accepted heartbeat {{ $value | humanizeDuration }} ago
          description: It stops reading when its lease expires, 13.5 s after that heartbeat.
          runbook_url: docs/runbooks/coordinator-unreachable.md
      - alert: RscClientHeartbeatsFail
        expr: rate(rsc_client_heartbeat_failures_total[1m]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Heartbeats from consumer {{ $labels.member }} of {{ $labels.stream }}/{{ $labels.group }} are failing
          description: The coordinators are unreachable or are rejecting its heartbeats.
          runbook_url: docs/runbooks/coordinator-unreachable.md
      - alert: RscClientWithoutLease
        expr: rsc_client_lease_remaining_seconds == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Consumer {{ $labels.member }} of {{ $labels.stream }}/{{ $labels.group }} has no lease and is not reading
          description: It could not renew its lease, or cannot join the group.
          runbook_url: docs/runbooks/member-expiry.md
      - alert: RscClientReadsFail
        expr: rate(rsc_client_read_failures_total[1m]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.instance }} of {{ $labels.stream }}/{{ $labels.group }} cannot read from Redis
          description: The consumer's log has the Redis error.
          runbook_url: docs/runbooks/redis-commands-rejected.md#client-permissions
      - alert: RscClientAcksExpired
        expr: |
          (increase(rsc_client_acks_expired_total[10m]) > 0)
          or max_over_time((rsc_client_acks_expired_total unless rsc_client_acks_expired_total offset 1m)[10m:30s]) > 0
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.instance }} of {{ $labels.stream }}/{{ $labels.group }} could not acknowledge messages before its lease expired
          description: The next owner may process these messages again.
          runbook_url: docs/runbooks/member-expiry.md#messages-were-handled-twice
