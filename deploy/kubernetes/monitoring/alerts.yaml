# Made of deploy/prometheus/rules.yml by scripts/kubernetes-alerts --write: change it there.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: rsc
spec:
  groups:
    - name: rsc-coordinators
      rules:
        - alert: RscDown
          expr: absent(up{job="rsc"} == 1)
          for: 15s
          labels:
            severity: critical
          annotations:
            summary: No coordinator answers
            description: Consumers stop when their leases end (15 s), producers when their routing ends (30 s).
            runbook_url: docs/runbooks/coordinator-unreachable.md
        - alert: RscInstanceDown
          expr: up{job="rsc"} == 0
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: Coordinator {{ $labels.instance }} does not answer
            description: The others carry its work; one fewer can fail now.
            runbook_url: docs/runbooks/coordinator-unreachable.md#one-instance-is-down
        - alert: RscDegraded
          expr: rsc_degraded == 1
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: Coordinator {{ $labels.instance }} says DEGRADED
            description: GET /coord/v1/monitoring/health says why, and rsc doctor what to do.
            runbook_url: docs/runbooks/other.md#health-is-degraded
        - alert: RscTerminatingForLong
          expr: rsc_terminating == 1
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: Coordinator {{ $labels.instance }} has been shutting down for more than a minute
            description: It refuses heartbeats and mutations, and should have ended after server.shutdown-timeout (25 s).
            runbook_url: docs/runbooks/rolling-update-stall.md#an-instance-does-not-exit
        - alert: RscHeartbeatsRefused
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
            summary: '{{ $value | humanizePercentage }} of the heartbeats are refused'
            description: Members whose heartbeats are refused for a lease stop reading. rsc_http_requests_total has the error codes.
            runbook_url: docs/runbooks/coordinator-unreachable.md#heartbeats-are-rejected
        - alert: RscMembersToldToRejoin
          expr: sum(rate(rsc_heartbeat_total{status=~"FENCED_MEMBER_EPOCH|UNKNOWN_MEMBER_ID"}[5m])) > 0.05
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: Members are told again and again that they are fenced or unknown
            description: Two processes with the same member id, or members that never report in time.
            runbook_url: docs/runbooks/member-expiry.md#members-are-fenced-repeatedly
        - alert: RscQueueGrows
          expr: rsc_group_queue_depth > 1000
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: '{{ $value }} requests of {{ $labels.stream }}/{{ $labels.group }} wait at {{ $labels.instance }}'
            description: Heartbeats come faster than turns are recorded; at coordination.mailbox-capacity they are refused.
            runbook_url: docs/runbooks/other.md#requests-queue-up
        - alert: RscIndexRefreshFails
          expr: rate(rsc_index_refresh_total{outcome="failed"}[2m]) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: Coordinator {{ $labels.instance }} cannot read the index of groups
            description: It does not see groups that other instances create, and ticks nobody's leases of them.
            runbook_url: docs/runbooks/redis-commands-rejected.md

    - name: rsc-groups
      rules:
        - alert: RscGroupUnhealthy
          expr: min without (instance) (rsc_group_healthy) == 0
          for: 15s
          labels:
            severity: critical
          annotations:
            summary: The record of {{ $labels.stream }}/{{ $labels.group }} is missing, cannot be read, or cannot be written
            description: All its heartbeats are refused; its members stop when their leases end.
            runbook_url: docs/runbooks/metadata-lost-or-corrupt.md
        - alert: RscGroupNotStable
          expr: max without (instance) (sum without (state) (rsc_group_state{state=~"ASSIGNING|RECONCILING"})) == 1
          for: 3m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.stream }}/{{ $labels.group }} has been handing over shards for more than three minutes'
            description: A member drains for too long, holds have not ended, or members come and go all the time.
            runbook_url: docs/runbooks/rolling-update-stall.md
        - alert: RscDrainNotProgressing
          expr: max without (instance) (rsc_group_drain_age_seconds) > 40
          labels:
            severity: warning
          annotations:
            summary: A member of {{ $labels.stream }}/{{ $labels.group }} has not given its shards back for {{ $value | humanizeDuration }}
            description: After coordination.rebalance-timeout (60 s) it is fenced, and its shards are held for a lease.
            runbook_url: docs/runbooks/drain-not-progressing.md
        - alert: RscRebalanceTimeout
          expr: |
            (increase(rsc_rebalance_timeout_total[10m]) > 0)
            or max_over_time((rsc_rebalance_timeout_total unless rsc_rebalance_timeout_total offset 1m)[10m:30s]) > 0
          labels:
            severity: warning
          annotations:
            summary: A member was fenced because it did not give its shards back in time
            description: Its handlers may still be running while the next owner reads the same records.
            runbook_url: docs/runbooks/drain-not-progressing.md#the-member-was-fenced
        - alert: RscLeaseExpired
          expr: |
            (increase(rsc_lease_expired_total[10m]) > 0)
            or max_over_time((rsc_lease_expired_total unless rsc_lease_expired_total offset 1m)[10m:30s]) > 0
          labels:
            severity: warning
          annotations:
            summary: A member's lease ran out
            description: A consumer died without leaving, or could not reach a coordinator for a whole lease.
            runbook_url: docs/runbooks/member-expiry.md
        - alert: RscHeartbeatsLate
          expr: max without (instance) (quantile_over_time(0.5, rsc_group_heartbeat_age_seconds[5m])) > 7.5
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: Members of {{ $labels.stream }}/{{ $labels.group }} report late
            description: Half of the time somebody has been silent for {{ $value | humanizeDuration }} or more, of a lease of 15 s. The next hiccup expires it.
            runbook_url: docs/runbooks/member-expiry.md#heartbeats-are-late
        - alert: RscLeaseNearlyOver
          expr: min without (instance) (min_over_time(rsc_group_lease_remaining_seconds[5m])) < 6
          for: 6m
          labels:
            severity: warning
          annotations:
            summary: In {{ $labels.stream }}/{{ $labels.group }} leases come as close to their end as {{ $value | humanizeDuration }}
            description: Members miss one heartbeat after the other and come back just in time.
            runbook_url: docs/runbooks/member-expiry.md#heartbeats-are-late
        - alert: RscShardsWithoutReader
          expr: max without (instance) (sum without (state) (rsc_group_shards{state=~"UNOWNED|HELD|PENDING"})) > 0
          for: 2m
          labels:
            severity: critical
          annotations:
            summary: Nobody reads {{ $value }} shards of {{ $labels.stream }}/{{ $labels.group }}
            description: No member is there, has room, or may take them yet. Silence this for groups that are idle on purpose.
            runbook_url: docs/runbooks/member-expiry.md#a-shard-has-no-consumer
        - alert: RscMigrationStuck
          expr: max without (instance) (rsc_group_migration_age_seconds) > 1800
          labels:
            severity: warning
          annotations:
            summary: The change of the shard count of {{ $labels.stream }}/{{ $labels.group }} has run for {{ $value | humanizeDuration }}
            description: A removed shard is not proven empty, or a member does not give one back. The route .../migrations says which.
            runbook_url: docs/runbooks/other.md#a-migration-is-stuck
        - alert: RscOwnershipViolation
          expr: |
            (increase(rsc_ownership_violation_total[10m]) > 0)
            or max_over_time((rsc_ownership_violation_total unless rsc_ownership_violation_total offset 1m)[10m:30s]) > 0
          labels:
            severity: critical
          annotations:
            summary: A member claimed shards that it could not have been given
            description: It was fenced. A client that does not keep the protocol, or two processes with one member id.
            runbook_url: docs/runbooks/member-expiry.md#members-are-fenced-repeatedly

    - name: rsc-loss
      rules:
        - alert: RscEvidenceOfLoss
          expr: |
            (increase(rsc_metadata_loss_detected_total[10m]) > 0)
            or max_over_time((rsc_metadata_loss_detected_total unless rsc_metadata_loss_detected_total offset 1m)[10m:30s]) > 0
          labels:
            severity: critical
          annotations:
            summary: Redis lost writes of the coordinator
            description: A client reported a higher metadataVersion than is stored. A correction round brings members back; applications' records may be lost, too.
            runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#redis-lost-writes
        - alert: RscMetadataVersionRegression
          expr: |
            (increase(rsc_metadata_version_regression_total[10m]) > 0)
            or max_over_time((rsc_metadata_version_regression_total unless rsc_metadata_version_regression_total offset 1m)[10m:30s]) > 0
          labels:
            severity: critical
          annotations:
            summary: Coordinator {{ $labels.instance }} found a record older than its own last commit
            description: A failover or a restored snapshot. It expires nobody for one lease.
            runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#redis-lost-writes
        - alert: RscCorrectionRunsForLong
          expr: max without (instance) (rsc_group_correction_running) == 1
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: The correction round of {{ $labels.stream }}/{{ $labels.group }} has run for more than a minute
            description: It should take a lease or two. Until it ends admin mutations are refused and nothing new is granted.
            runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#redis-lost-writes
        - alert: RscMetadataMissing
          expr: |
            (increase(rsc_metadata_missing_total[10m]) > 0)
            or max_over_time((rsc_metadata_missing_total unless rsc_metadata_missing_total offset 1m)[10m:30s]) > 0
          labels:
            severity: critical
          annotations:
            summary: The record of a group is gone, and nobody deleted it
            description: The group is out of service until the record is restored.
            runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#metadata-is-missing
        - alert: RscMetadataSchemaError
          expr: |
            (increase(rsc_metadata_corrupt_total[10m]) > 0)
            or max_over_time((rsc_metadata_corrupt_total unless rsc_metadata_corrupt_total offset 1m)[10m:30s]) > 0
          labels:
            severity: critical
          annotations:
            summary: The record of a group cannot be read
            description: No JSON, another type, or a schema or layout that this version does not know. It is never overwritten.
            runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#metadata-is-corrupt
        - alert: RscMetadataTtl
          expr: |
            (increase(rsc_metadata_ttl_found_total[10m]) > 0)
            or max_over_time((rsc_metadata_ttl_found_total unless rsc_metadata_ttl_found_total offset 1m)[10m:30s]) > 0
          labels:
            severity: warning
          annotations:
            summary: The record of a group had a TTL
            description: The next commit removed it. Whoever set it will lose you the group one day.
            runbook_url: docs/runbooks/metadata-lost-or-corrupt.md#metadata-has-a-ttl
        - alert: RscReplicaShortfall
          expr: rsc_unreplicated_groups > 0
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: The last commits of {{ $value }} groups have not reached enough replicas
            description: Nobody starts a shard there until they have (redis.wait-replicas); a failover now would lose them.
            runbook_url: docs/runbooks/other.md#replicas-lag-behind

    - name: rsc-redis
      rules:
        - alert: RscRedisUnreachable
          expr: rsc_group_metrics_complete == 0
          for: 10s
          labels:
            severity: critical
          annotations:
            summary: Redis does not answer coordinator {{ $labels.instance }}, or refuses to be read
            description: Nothing is recorded or granted; consumers stop when their leases end. Series of groups are missing meanwhile.
            runbook_url: docs/runbooks/coordinator-unreachable.md#redis-is-unreachable
        - alert: RscRedisConnectFails
          expr: rate(rsc_redis_connect_total{outcome="failed"}[1m]) > 0
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: Coordinator {{ $labels.instance }} fails to connect to Redis
            description: A server, node or sentinel is away, or refuses the login. The log says which.
            runbook_url: docs/runbooks/coordinator-unreachable.md#redis-is-unreachable
        - alert: RscRedisRefusesCommands
          expr: |
            sum without (outcome, operation) (rate(rsc_store_commit_total{outcome="not_applied"}[1m])) > 0
            or sum without (outcome) (rate(rsc_store_lock_total{outcome=~"rejected|unexpected"}[1m])) > 0
          for: 30s
          labels:
            severity: critical
          annotations:
            summary: Redis refuses commands of coordinator {{ $labels.instance }}
            description: Rights, memory, a replica, or a server that lacks the command. /monitoring/health and rsc doctor name it.
            runbook_url: docs/runbooks/redis-commands-rejected.md
        - alert: RscMutexSlow
          expr: histogram_quantile(0.99, sum by (le) (rate(rsc_store_command_seconds_bucket{command="lock_and_load"}[5m]))) > 0.25
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: Taking a group's mutex takes {{ $value | humanizeDuration }} (99th percentile)
            description: Redis or the way to it is slow; at redis.command-timeout (1.5 s) heartbeats begin to fail.
            runbook_url: docs/runbooks/other.md#redis-is-slow
        - alert: RscMutexBusy
          expr: sum(rate(rsc_store_lock_total{outcome="busy"}[5m])) / sum(rate(rsc_store_lock_total[5m])) > 0.2
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: '{{ $value | humanizePercentage }} of the attempts to take a mutex found it taken'
            description: Instances stand in each other's way, or one hangs in the middle of a write.
            runbook_url: docs/runbooks/other.md#lock-contention
        - alert: RscRevisionConflicts
          expr: sum(rate(rsc_txn_commit_total{outcome="conflict"}[5m])) / sum(rate(rsc_txn_commit_total[5m])) > 0.05
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: '{{ $value | humanizePercentage }} of the commits found that somebody else had written'
            description: Mutexes end before the work is done, or something besides coordinators writes records.
            runbook_url: docs/runbooks/other.md#lock-contention
        - alert: RscRedisTimeBehind
          expr: |
            (increase(rsc_redis_time_behind_total[10m]) > 0)
            or max_over_time((rsc_redis_time_behind_total unless rsc_redis_time_behind_total offset 1m)[10m:30s]) > 0
          labels:
            severity: warning
          annotations:
            summary: Redis' clock is behind what it has recorded
            description: Nothing expires until it has caught up. A clock was set back, or a failover went to a machine whose clock is late.
            runbook_url: docs/runbooks/other.md#the-redis-clock-is-behind
        - alert: RscHistoryNotWritten
          expr: |
            (increase(rsc_store_history_failed_total[10m]) > 0)
            or max_over_time((rsc_store_history_failed_total unless rsc_store_history_failed_total offset 1m)[10m:30s]) > 0
          labels:
            severity: warning
          annotations:
            summary: Entries of groups' histories could not be written
            description: Hand-over goes on; /history and /monitoring/events miss something. A history key may hold something else, or XADD is refused.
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
            summary: Invariant {{ $labels.invariant }} did not hold after a decision of {{ $labels.instance }}
            description: A fault of ours. Save the group's record and the log before anything else.
            runbook_url: docs/runbooks/other.md#internal-errors
        - alert: RscPanic
          expr: |
            (increase(rsc_decide_panic_total[10m]) > 0) or max_over_time((rsc_decide_panic_total unless rsc_decide_panic_total offset 1m)[10m:30s]) > 0
            or (increase(rsc_http_panics_total[10m]) > 0) or max_over_time((rsc_http_panics_total unless rsc_http_panics_total offset 1m)[10m:30s]) > 0
          labels:
            severity: critical
          annotations:
            summary: A panic in coordinator {{ $labels.instance }}
            description: A fault of ours. The request failed, the process goes on; the log has where.
            runbook_url: docs/runbooks/other.md#internal-errors
        - alert: RscActorRestarted
          expr: |
            (increase(rsc_actor_restart_total[10m]) > 0)
            or max_over_time((rsc_actor_restart_total unless rsc_actor_restart_total offset 1m)[10m:30s]) > 0
          labels:
            severity: warning
          annotations:
            summary: An actor of coordinator {{ $labels.instance }} crashed and was replaced
            description: A fault of ours, without loss; the group goes on from its record.
            runbook_url: docs/runbooks/other.md#internal-errors
        - alert: RscInternalErrors
          expr: sum without (route, method, status) (rate(rsc_http_requests_total{error_code="INTERNAL_ERROR"}[5m])) > 0
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: Coordinator {{ $labels.instance }} answers INTERNAL_ERROR
            description: A fault of ours; the log has the request ids.
            runbook_url: docs/runbooks/other.md#internal-errors
        - alert: RscAuditNotWritten
          expr: increase(rsc_audit_write_failures_total[10m]) > 0
          labels:
            severity: warning
          annotations:
            summary: Audit entries of coordinator {{ $labels.instance }} did not reach Redis
            description: They are on its log alone. Save the log before it rotates.
            runbook_url: docs/runbooks/other.md#audit-entries-are-missing
        - alert: RscLogLinesLost
          expr: increase(rsc_log_lines_lost_total[10m]) > 0
          labels:
            severity: warning
          annotations:
            summary: Coordinator {{ $labels.instance }} dropped lines of its log
            description: Whoever reads its standard error is too slow or gone; with audit.sink = "log" audit entries are among them.
            runbook_url: docs/runbooks/other.md#log-lines-are-missing

    # What applications say that use the Rust client and have a Prometheus exporter of their own.
    - name: rsc-clients
      rules:
        - alert: RscClientRoutingOld
          expr: rsc_client_producer_routing_valid_seconds < 10
          labels:
            severity: warning
          annotations:
            summary: Producer {{ $labels.instance }} of {{ $labels.stream }} may publish for another {{ $value | humanizeDuration }}
            description: Routing is refreshed at half of its time (15 s); the last attempts failed.
            runbook_url: docs/runbooks/producer-routing-expiry.md
        - alert: RscClientRoutingExpired
          expr: rsc_client_producer_routing_valid_seconds == 0
          labels:
            severity: critical
          annotations:
            summary: Producer {{ $labels.instance }} of {{ $labels.stream }} publishes nothing any more
            description: No coordinator has answered for as long as routing may be used.
            runbook_url: docs/runbooks/producer-routing-expiry.md
        - alert: RscClientRefreshFails
          expr: rate(rsc_client_producer_refresh_total{outcome="failed"}[1m]) > 0
          for: 30s
          labels:
            severity: warning
          annotations:
            summary: Producer {{ $labels.instance }} cannot refresh the routing of {{ $labels.stream }}
            description: It goes on with what it has until that ends (30 s).
            runbook_url: docs/runbooks/producer-routing-expiry.md
        - alert: RscClientPublishFails
          expr: sum without (reason) (rate(rsc_client_producer_failed_total{reason!~"closed|too_large|no_fields"}[1m])) > 0
          for: 30s
          labels:
            severity: critical
          annotations:
            summary: Producer {{ $labels.instance }} fails to publish into {{ $labels.stream }}
            description: The label reason of rsc_client_producer_failed_total says why; docs/guides/producing.md what to do.
            runbook_url: docs/runbooks/producer-routing-expiry.md#publishing-fails-for-another-reason
        - alert: RscClientHeartbeatOld
          expr: rsc_client_heartbeat_age_seconds > 8
          labels:
            severity: warning
          annotations:
            summary: 'Consumer {{ $labels.member }}: its last recorded heartbeat left {{ $value | humanizeDuration }} ago'
            description: It stops reading when its lease ends (13.5 s after that heartbeat).
            runbook_url: docs/runbooks/coordinator-unreachable.md
        - alert: RscClientHeartbeatsFail
          expr: rate(rsc_client_heartbeat_failures_total[1m]) > 0
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: Heartbeats of consumer {{ $labels.member }} ({{ $labels.stream }}, {{ $labels.group }}) fail
            description: No coordinator answers it, or they refuse.
            runbook_url: docs/runbooks/coordinator-unreachable.md
        - alert: RscClientWithoutLease
          expr: rsc_client_lease_remaining_seconds == 0
          for: 30s
          labels:
            severity: critical
          annotations:
            summary: Consumer {{ $labels.member }} ({{ $labels.stream }}, {{ $labels.group }}) has no lease and reads nothing
            description: No coordinator has answered for a lease, or the member cannot join.
            runbook_url: docs/runbooks/member-expiry.md
        - alert: RscClientReadsFail
          expr: rate(rsc_client_read_failures_total[1m]) > 0
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: Consumer {{ $labels.instance }} ({{ $labels.stream }}, {{ $labels.group }}) cannot read from Redis
            description: Its log has what Redis said.
            runbook_url: docs/runbooks/redis-commands-rejected.md#client-permissions
        - alert: RscClientAcksRefused
          expr: |
            (increase(rsc_client_acks_expired_total[10m]) > 0)
            or max_over_time((rsc_client_acks_expired_total unless rsc_client_acks_expired_total offset 1m)[10m:30s]) > 0
          labels:
            severity: warning
          annotations:
            summary: Consumer {{ $labels.instance }} ({{ $labels.stream }}, {{ $labels.group }}) handled records and could not acknowledge them
            description: Its lease was over; somebody else handles them again.
            runbook_url: docs/runbooks/member-expiry.md#messages-were-handled-twice
