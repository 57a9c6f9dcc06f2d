# Tests for rules.yml, run by scripts/check-rules. Each alert has a firing and a non-firing case,
# which tests/operator/packaging/deploy.rs enforces. Group alerts must fire once per group,
# regardless of the number of instances.
#
# Samples are 5 s apart: `0+0x24 1+0x60` is 0 for two minutes, then 1. `_` is a missing sample.
# Tests without an `up` series ignore RscDown. Counters of rare events are tested at the end.
rule_files:
  - rules.yml
evaluation_interval: 15s
tests:
  # RscDown
  - interval: 5s
    input_series:
      - { series: 'up{job="rsc",instance="a"}', values: '1+0x24 0+0x60' }
      - { series: 'up{job="rsc",instance="b"}', values: '0+0x84' }
    alert_rule_test:
      - { alertname: RscDown, eval_time: 2m15s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m30s
        exp_samples:
          - { labels: '{alertname="RscDown"}', value: 1 }
          - { labels: '{alertname="RscInstanceDown"}', value: 1 }
  # RscInstanceDown
  - interval: 5s
    input_series:
      - { series: 'up{job="rsc",instance="a"}', values: '1+0x24 0+0x60' }
      - { series: 'up{job="rsc",instance="b"}', values: '1+0x84' }
      - { series: 'up{job="other",instance="c"}', values: '0+0x84' }
    alert_rule_test:
      - { alertname: RscInstanceDown, eval_time: 4m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples:
          - { labels: '{alertname="RscInstanceDown"}', value: 1 }
  # RscDegraded
  - interval: 5s
    input_series:
      - { series: 'rsc_degraded{instance="a"}', values: '0+0x24 1+0x60' }
      - { series: 'rsc_degraded{instance="b"}', values: '0+0x24 1+0x8 0+0x60' }
    alert_rule_test:
      - { alertname: RscDegraded, eval_time: 3m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 4m30s
        exp_samples:
          - { labels: '{alertname="RscDegraded"}', value: 1 }
  # RscShutdownStuck
  - interval: 5s
    input_series:
      - { series: 'rsc_terminating{instance="a"}', values: '0+0x24 1+0x60' }
      - { series: 'rsc_terminating{instance="b"}', values: '0+0x24 1+0x8 0+0x60' }
    alert_rule_test:
      - { alertname: RscShutdownStuck, eval_time: 2m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 3m30s
        exp_samples:
          - { labels: '{alertname="RscShutdownStuck"}', value: 1 }
  # RscHeartbeatsRejected: fires when a third are rejected, but not a tenth
  - interval: 5s
    input_series:
      - { series: 'rsc_http_requests_total{route="heartbeat",method="POST",instance="a",status="200",error_code=""}', values: '0+10x144' }
      - { series: 'rsc_http_requests_total{route="heartbeat",method="POST",instance="a",status="503",error_code="REDIS_UNAVAILABLE"}', values: '0+0x24 0+1x48 50+5x72' }
    alert_rule_test:
      - { alertname: RscHeartbeatsRejected, eval_time: 5m30s, exp_alerts: [] }
      - { alertname: RscHeartbeatsRejected, eval_time: 6m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="RscHeartbeatsRejected"}', value: 1 }
  # RscHeartbeatsRejected: RETRY counts as a rejection despite HTTP 200
  - interval: 5s
    input_series:
      - { series: 'rsc_http_requests_total{route="heartbeat",method="POST",instance="a",status="200",error_code=""}', values: '0+10x144' }
      - { series: 'rsc_heartbeat_total{instance="a",status="OK"}', values: '0+8x144' }
      - { series: 'rsc_heartbeat_total{instance="a",status="RETRY"}', values: '_x24 0+4x120' }
    alert_rule_test:
      - { alertname: RscHeartbeatsRejected, eval_time: 2m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="RscHeartbeatsRejected"}', value: 1 }
  # RscFrequentRejoins: ignores a member that is fenced once
  - interval: 5s
    input_series:
      - { series: 'rsc_heartbeat_total{instance="a",status="FENCED_MEMBER_EPOCH"}', values: '0+0x6 1+0x12 1+1x180' }
    alert_rule_test:
      - { alertname: RscFrequentRejoins, eval_time: 6m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="RscFrequentRejoins"}', value: 1 }
  # RscQueueDepthHigh
  - interval: 5s
    input_series:
      - { series: 'rsc_group_queue_depth{instance="a",stream="orders",group="billing"}', values: '10+0x24 5000+0x60' }
      - { series: 'rsc_group_queue_depth{instance="b",stream="orders",group="billing"}', values: '900+0x90' }
    alert_rule_test:
      - { alertname: RscQueueDepthHigh, eval_time: 2m30s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 3m30s
        exp_samples:
          - { labels: '{alertname="RscQueueDepthHigh"}', value: 1 }
  # RscIndexRefreshFails
  - interval: 5s
    input_series:
      - { series: 'rsc_index_refresh_total{instance="a",outcome="failed"}', values: '0+0x6 1+0x36 1+1x120' }
      - { series: 'rsc_index_refresh_total{instance="a",outcome="done"}', values: '0+1x200' }
    alert_rule_test:
      - { alertname: RscIndexRefreshFails, eval_time: 8m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 9m30s
        exp_samples:
          - { labels: '{alertname="RscIndexRefreshFails"}', value: 1 }
  # RscGroupUnhealthy: fires when only one of two instances reports it
  - interval: 5s
    input_series:
      - { series: 'rsc_group_healthy{instance="a",stream="orders",group="billing"}', values: '1+0x24 0+0x60' }
      - { series: 'rsc_group_healthy{instance="b",stream="orders",group="billing"}', values: '1+0x84' }
    alert_rule_test:
      - { alertname: RscGroupUnhealthy, eval_time: 2m15s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 2m30s
        exp_samples:
          - { labels: '{alertname="RscGroupUnhealthy"}', value: 1 }
  # RscGroupNotStable
  - interval: 5s
    input_series:
      - { series: 'rsc_group_state{instance="a",stream="orders",group="billing",state="ASSIGNING"}', values: '0+0x24 1+0x24 0+0x60' }
      - { series: 'rsc_group_state{instance="a",stream="orders",group="billing",state="RECONCILING"}', values: '0+0x49 1+0x60' }
      - { series: 'rsc_group_state{instance="a",stream="orders",group="billing",state="STABLE"}', values: '1+0x24 0+0x90' }
      - { series: 'rsc_group_state{instance="a",stream="orders",group="billing",state="EMPTY"}', values: '0+0x120' }
      - { series: 'rsc_group_state{instance="b",stream="orders",group="billing",state="ASSIGNING"}', values: '0+0x24 1+0x24 0+0x60' }
      - { series: 'rsc_group_state{instance="b",stream="orders",group="billing",state="RECONCILING"}', values: '0+0x49 1+0x60' }
      - { series: 'rsc_group_state{instance="b",stream="orders",group="billing",state="STABLE"}', values: '1+0x24 0+0x90' }
      - { series: 'rsc_group_state{instance="b",stream="orders",group="billing",state="EMPTY"}', values: '0+0x120' }
    alert_rule_test:
      - { alertname: RscGroupNotStable, eval_time: 4m30s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 5m30s
        exp_samples:
          - { labels: '{alertname="RscGroupNotStable"}', value: 1 }
  # RscDrainNotProgressing
  - interval: 5s
    input_series:
      - { series: 'rsc_group_drain_age_seconds{instance="a",stream="orders",group="billing"}', values: '0+0x24 0+5x12' }
      - { series: 'rsc_group_drain_age_seconds{instance="b",stream="orders",group="billing"}', values: '0+0x24 0+5x12' }
    alert_rule_test:
      - { alertname: RscDrainNotProgressing, eval_time: 2m30s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="RscDrainNotProgressing"}', value: 1 }
  # RscHeartbeatsLate: ignores two minutes of late heartbeats
  - interval: 5s
    input_series:
      - { series: 'rsc_group_heartbeat_age_seconds{instance="a",stream="orders",group="billing"}', values: '3+0x24 9+0x24 3+0x40 9+0x90' }
      - { series: 'rsc_group_heartbeat_age_seconds{instance="b",stream="orders",group="billing"}', values: '3+0x24 9+0x24 3+0x40 9+0x90' }
    alert_rule_test:
      - { alertname: RscHeartbeatsLate, eval_time: 5m, exp_alerts: [] }
      - { alertname: RscHeartbeatsLate, eval_time: 11m30s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 13m30s
        exp_samples:
          - { labels: '{alertname="RscHeartbeatsLate"}', value: 1 }
  # RscLeaseNearExpiry: ignores a single occurrence
  - interval: 5s
    input_series:
      - { series: 'rsc_group_lease_remaining_seconds{instance="a",stream="orders",group="billing"}', values: '13+0x12 13 8 3 13+0x90 13 5 13+0x30 13 4 13+0x40 13 5 13+0x60' }
      - { series: 'rsc_group_lease_remaining_seconds{instance="b",stream="orders",group="billing"}', values: '13+0x12 13 8 3 13+0x90 13 5 13+0x30 13 4 13+0x40 13 5 13+0x60' }
    alert_rule_test:
      - { alertname: RscLeaseNearExpiry, eval_time: 6m15s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="RscLeaseNearExpiry"}', value: 1 }
  # RscShardsWithoutConsumer: ignores a normal handoff
  - interval: 5s
    input_series:
      - { series: 'rsc_group_shards{instance="a",stream="orders",group="billing",state="OWNED"}', values: '12+0x24 6+0x18 12+0x24 10+0x60' }
      - { series: 'rsc_group_shards{instance="a",stream="orders",group="billing",state="DRAINING"}', values: '0+0x160' }
      - { series: 'rsc_group_shards{instance="a",stream="orders",group="billing",state="HELD"}', values: '0+0x24 6+0x18 0+0x100' }
      - { series: 'rsc_group_shards{instance="a",stream="orders",group="billing",state="UNOWNED"}', values: '0+0x68 2+0x60' }
      - { series: 'rsc_group_shards{instance="b",stream="orders",group="billing",state="OWNED"}', values: '12+0x24 6+0x18 12+0x24 10+0x60' }
      - { series: 'rsc_group_shards{instance="b",stream="orders",group="billing",state="DRAINING"}', values: '0+0x160' }
      - { series: 'rsc_group_shards{instance="b",stream="orders",group="billing",state="HELD"}', values: '0+0x24 6+0x18 0+0x100' }
      - { series: 'rsc_group_shards{instance="b",stream="orders",group="billing",state="UNOWNED"}', values: '0+0x68 2+0x60' }
    alert_rule_test:
      - { alertname: RscShardsWithoutConsumer, eval_time: 3m15s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="RscShardsWithoutConsumer"}', value: 1 }
  # RscMessagesNotFlowing
  - interval: 5s
    input_series:
      - { series: 'rsc_group_flow_problem{instance="a",stream="orders",group="billing",kind="STALLED"}', values: '_x24 1+0x60' }
      - { series: 'rsc_group_flow_problem{instance="b",stream="orders",group="billing",kind="STALLED"}', values: '_x24 1+0x60' }
    alert_rule_test:
      - { alertname: RscMessagesNotFlowing, eval_time: 2m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 3m15s
        exp_samples:
          - { labels: '{alertname="RscMessagesNotFlowing"}', value: 1 }
  # RscMessageStuck
  - interval: 5s
    input_series:
      - { series: 'rsc_group_flow_problem{instance="a",stream="orders",group="billing",kind="MESSAGE_STUCK"}', values: '_x24 1+0x60' }
    alert_rule_test:
      - { alertname: RscMessageStuck, eval_time: 2m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 3m15s
        exp_samples:
          - { labels: '{alertname="RscMessageStuck"}', value: 1 }
  # RscUnreadMessagesTrimmed: one instance that saw it is enough
  - interval: 5s
    input_series:
      - { series: 'rsc_group_flow_problem{instance="a",stream="orders",group="billing",kind="TRIMMED"}', values: '_x24 1+0x60' }
    alert_rule_test:
      - { alertname: RscUnreadMessagesTrimmed, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="RscUnreadMessagesTrimmed"}', value: 1 }
  # RscLagHigh: ignores degraded groups, but not those with a paused shard
  - interval: 5s
    input_series:
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="paused"}', values: '600+5x200' }
      - { series: 'rsc_group_shards{instance="a",stream="orders",group="paused",state="PAUSED"}', values: '3+0x200' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="billing"}', values: '600+5x200' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="b",stream="orders",group="billing"}', values: '600+5x200' }
      - { series: 'rsc_group_degraded{instance="a",stream="orders",group="billing"}', values: '0+0x200' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="hung"}', values: '600+5x200' }
      - { series: 'rsc_group_degraded{instance="a",stream="orders",group="hung"}', values: '1+0x200' }
    alert_rule_test:
      - { alertname: RscLagHigh, eval_time: 9m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 10m30s
        exp_samples:
          - { labels: '{alertname="RscLagHigh"}', value: 2 }
  # RscDeadLetters: once for all instances, until they are redriven or purged
  - interval: 5s
    input_series:
      - { series: 'rsc_group_dead_letters{instance="a",stream="orders",group="billing"}', values: '0x24 500x24 0x24' }
      - { series: 'rsc_group_dead_letters{instance="b",stream="orders",group="billing"}', values: '0x24 500x24 0x24' }
    alert_rule_test:
      - { alertname: RscDeadLetters, eval_time: 1m45s, exp_alerts: [] }
      - { alertname: RscDeadLetters, eval_time: 5m30s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 3m30s
        exp_samples:
          - { labels: '{alertname="RscDeadLetters"}', value: 1 }
  # RscLagSampleStale
  - interval: 5s
    input_series:
      - { series: 'rsc_group_flow_problem{instance="a",stream="orders",group="billing",kind="SAMPLE_STALE"}', values: '1+0x100' }
    alert_rule_test:
      - { alertname: RscLagSampleStale, eval_time: 4m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 5m15s
        exp_samples:
          - { labels: '{alertname="RscLagSampleStale"}', value: 1 }
  # RscRetentionHeldBack: ignores a group that stays a little behind the window
  - interval: 5s
    input_series:
      - { series: 'rsc_retention_overdue_seconds{instance="a",stream="orders",group="deleted"}', values: '600+5x200' }
      - { series: 'rsc_retention_overdue_seconds{instance="b",stream="orders",group="deleted"}', values: '600+5x200' }
      - { series: 'rsc_retention_overdue_seconds{instance="a",stream="events",group="busy"}', values: '30+0x200' }
    alert_rule_test:
      - { alertname: RscRetentionHeldBack, eval_time: 9m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 10m30s
        exp_samples:
          - { labels: '{alertname="RscRetentionHeldBack"}', value: 1 }
  # RscMigrationStuck
  - interval: 5s
    input_series:
      - { series: 'rsc_group_migration_age_seconds{instance="a",stream="orders",group="billing"}', values: '1500+5x60 1800+5x12' }
      - { series: 'rsc_group_migration_age_seconds{instance="b",stream="orders",group="billing"}', values: '1500+5x60 1800+5x12' }
    alert_rule_test:
      - { alertname: RscMigrationStuck, eval_time: 5m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 5m30s
        exp_samples:
          - { labels: '{alertname="RscMigrationStuck"}', value: 1 }
  # RscCorrectionStuck
  - interval: 5s
    input_series:
      - { series: 'rsc_group_correction_running{instance="a",stream="orders",group="billing"}', values: '0+0x24 1+0x10 0+0x24 1+0x60' }
      - { series: 'rsc_group_correction_running{instance="b",stream="orders",group="billing"}', values: '0+0x24 1+0x10 0+0x24 1+0x60' }
    alert_rule_test:
      - { alertname: RscCorrectionStuck, eval_time: 2m50s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 6m30s
        exp_samples:
          - { labels: '{alertname="RscCorrectionStuck"}', value: 1 }
  # RscReplicaShortfall
  - interval: 5s
    input_series:
      - { series: 'rsc_unreplicated_groups{instance="a"}', values: '0+0x24 3+0x8 0+0x24 3+0x60' }
    alert_rule_test:
      - { alertname: RscReplicaShortfall, eval_time: 2m40s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 6m30s
        exp_samples:
          - { labels: '{alertname="RscReplicaShortfall"}', value: 1 }
  # RscRedisUnreachable
  - interval: 5s
    input_series:
      - { series: 'rsc_group_metrics_complete{instance="a"}', values: '1+0x24 0+0x60' }
      - { series: 'rsc_group_metrics_complete{instance="b"}', values: '1+0x90' }
    alert_rule_test:
      - { alertname: RscRedisUnreachable, eval_time: 2m15s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 2m30s
        exp_samples:
          - { labels: '{alertname="RscRedisUnreachable"}', value: 1 }
  # RscRedisConnectFails
  - interval: 5s
    input_series:
      - { series: 'rsc_redis_connect_total{instance="a",outcome="failed"}', values: '0+0x24 1+0x36 1+1x60' }
      - { series: 'rsc_redis_connect_total{instance="a",outcome="connected"}', values: '0+1x120' }
    alert_rule_test:
      - { alertname: RscRedisConnectFails, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="RscRedisConnectFails"}', value: 1 }
  # RscRedisCommandsRejected
  - interval: 5s
    input_series:
      - { series: 'rsc_store_commit_total{instance="a",operation="full",outcome="not_applied"}', values: '0+0x24 0+1x60' }
      - { series: 'rsc_store_commit_total{instance="a",operation="full",outcome="applied"}', values: '0+1x90' }
    alert_rule_test:
      - { alertname: RscRedisCommandsRejected, eval_time: 2m30s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="RscRedisCommandsRejected"}', value: 1 }
  # RscRedisCommandsRejected
  - interval: 5s
    input_series:
      - { series: 'rsc_store_lock_total{instance="a",outcome="rejected"}', values: '0+0x24 0+1x60' }
      - { series: 'rsc_store_lock_total{instance="a",outcome="busy"}', values: '0+1x90' }
    alert_rule_test:
      - { alertname: RscRedisCommandsRejected, eval_time: 2m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="RscRedisCommandsRejected"}', value: 1 }
  # RscMutexSlow
  - interval: 5s
    input_series:
      - { series: 'rsc_store_command_seconds_bucket{instance="a",command="lock_and_load",le="0.1"}', values: '0+10x60 600+0x240' }
      - { series: 'rsc_store_command_seconds_bucket{instance="a",command="lock_and_load",le="0.25"}', values: '0+10x60 600+0x240' }
      - { series: 'rsc_store_command_seconds_bucket{instance="a",command="lock_and_load",le="0.5"}', values: '0+10x60 600+10x240' }
      - { series: 'rsc_store_command_seconds_bucket{instance="a",command="lock_and_load",le="+Inf"}', values: '0+10x60 600+10x240' }
      - { series: 'rsc_store_command_seconds_bucket{instance="a",command="commit",le="0.25"}', values: '0+0x300' }
      - { series: 'rsc_store_command_seconds_bucket{instance="a",command="commit",le="+Inf"}', values: '0+9x300' }
    alert_rule_test:
      - { alertname: RscMutexSlow, eval_time: 14m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="RscMutexSlow"}', value: 1 }
  # RscMutexBusy
  - interval: 5s
    input_series:
      - { series: 'rsc_store_lock_total{instance="a",outcome="busy"}', values: '0+1x60 60+9x240' }
      - { series: 'rsc_store_lock_total{instance="a",outcome="unchanged"}', values: '0+9x300' }
    alert_rule_test:
      - { alertname: RscMutexBusy, eval_time: 14m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="RscMutexBusy"}', value: 1 }
  # RscRevisionConflicts
  - interval: 5s
    input_series:
      - { series: 'rsc_txn_commit_total{instance="a",outcome="conflict"}', values: '0+1x60 60+9x240' }
      - { series: 'rsc_txn_commit_total{instance="a",outcome="applied"}', values: '0+99x300' }
    alert_rule_test:
      - { alertname: RscRevisionConflicts, eval_time: 14m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="RscRevisionConflicts"}', value: 1 }
  # RscInternalErrors
  - interval: 5s
    input_series:
      - { series: 'rsc_http_requests_total{instance="a",route="members",method="POST",status="500",error_code="INTERNAL_ERROR"}', values: '0+0x24 0+1x60' }
      - { series: 'rsc_http_requests_total{instance="a",route="scale",method="POST",status="500",error_code="INTERNAL_ERROR"}', values: '0+0x24 0+1x60' }
      - { series: 'rsc_http_requests_total{instance="a",route="scale",method="POST",status="400",error_code="INVALID_REQUEST"}', values: '0+9x100' }
    alert_rule_test:
      - { alertname: RscInternalErrors, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="RscInternalErrors"}', value: 1 }
  # RscAuditNotWritten
  - interval: 5s
    input_series:
      - { series: 'rsc_audit_write_failures_total{instance="a"}', values: '0+0x24 1+0x180' }
    alert_rule_test:
      - { alertname: RscAuditNotWritten, eval_time: 2m, exp_alerts: [] }
      - { alertname: RscAuditNotWritten, eval_time: 13m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 2m30s
        exp_samples:
          - { labels: '{alertname="RscAuditNotWritten"}', value: 1 }
  # RscLogLinesLost
  - interval: 5s
    input_series:
      - { series: 'rsc_log_lines_lost_total{instance="a"}', values: '0+0x24 7+0x180' }
    alert_rule_test:
      - { alertname: RscLogLinesLost, eval_time: 2m, exp_alerts: [] }
      - { alertname: RscLogLinesLost, eval_time: 13m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 2m30s
        exp_samples:
          - { labels: '{alertname="RscLogLinesLost"}', value: 1 }
  # RscClientRoutingNearExpiry: ignores a normal refresh at half the TTL
  - interval: 5s
    input_series:
      - { series: 'rsc_client_producer_routing_valid_seconds{instance="shop-1",stream="orders",group="billing"}', values: '30 25 20 30 25 20 15 10 5 5' }
    alert_rule_test:
      - { alertname: RscClientRoutingNearExpiry, eval_time: 30s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 45s
        exp_samples:
          - { labels: '{alertname="RscClientRoutingNearExpiry"}', value: 1 }
  # RscClientRoutingExpired
  - interval: 5s
    input_series:
      - { series: 'rsc_client_producer_routing_valid_seconds{instance="shop-1",stream="orders",group="billing"}', values: '30-5x6 0 0 0' }
    alert_rule_test:
      - { alertname: RscClientRoutingExpired, eval_time: 25s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 30s
        exp_samples:
          - { labels: '{alertname="RscClientRoutingExpired"}', value: 1 }
          - { labels: '{alertname="RscClientRoutingNearExpiry"}', value: 1 }
  # RscClientRefreshFails
  - interval: 5s
    input_series:
      - { series: 'rsc_client_producer_refresh_total{instance="shop-1",stream="orders",group="billing",outcome="failed"}', values: '0+0x24 1+0x3 2+1x60' }
      - { series: 'rsc_client_producer_refresh_total{instance="shop-1",stream="orders",group="billing",outcome="done"}', values: '0+1x90' }
    alert_rule_test:
      - { alertname: RscClientRefreshFails, eval_time: 2m15s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="RscClientRefreshFails"}', value: 1 }
  # RscClientPublishFails
  - interval: 5s
    input_series:
      - { series: 'rsc_client_producer_failed_total{instance="shop-1",stream="orders",group="billing",reason="routing_expired"}', values: '0+0x48 0+1x60' }
      - { series: 'rsc_client_producer_failed_total{instance="shop-1",stream="orders",group="billing",reason="too_large"}', values: '0+1x90' }
    alert_rule_test:
      - { alertname: RscClientPublishFails, eval_time: 4m15s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="RscClientPublishFails"}', value: 1 }
  # RscClientHeartbeatLate
  - interval: 5s
    input_series:
      - { series: 'rsc_client_heartbeat_age_seconds{instance="app-1",stream="orders",group="billing",member="billing-7-m0"}', values: '3+0x24 3 8 13' }
    alert_rule_test:
      - { alertname: RscClientHeartbeatLate, eval_time: 2m10s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 2m15s
        exp_samples:
          - { labels: '{alertname="RscClientHeartbeatLate"}', value: 1 }
  # RscClientHeartbeatsFail
  - interval: 5s
    input_series:
      - { series: 'rsc_client_heartbeat_failures_total{instance="app-1",stream="orders",group="billing",member="billing-7-m0"}', values: '0+0x24 1+0x24 1+1x60' }
    alert_rule_test:
      - { alertname: RscClientHeartbeatsFail, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="RscClientHeartbeatsFail"}', value: 1 }
  # RscClientWithoutLease
  - interval: 5s
    input_series:
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-1",stream="orders",group="billing",member="billing-7-m0"}', values: '0 0 13+0x24 0+0x3 13+0x24 0+0x60' }
    alert_rule_test:
      - { alertname: RscClientWithoutLease, eval_time: 2m30s, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="RscClientWithoutLease"}', value: 1 }
  # RscClientReadsFail
  - interval: 5s
    input_series:
      - { series: 'rsc_client_read_failures_total{instance="app-1",stream="orders",group="billing"}', values: '0+0x24 1+0x24 1+1x60' }
    alert_rule_test:
      - { alertname: RscClientReadsFail, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="RscClientReadsFail"}', value: 1 }
  # Alerts fire when a counter first appears, and later resolve.
  - interval: 5s
    input_series:
      - { series: 'rsc_rebalance_timeout_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_lease_expired_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_ownership_violation_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_metadata_loss_detected_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_metadata_version_regression_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_metadata_missing_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_metadata_corrupt_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_metadata_ttl_found_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_redis_time_behind_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_store_history_failed_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_invariant_violation_total{instance="a",invariant="one_reader"}', values: '_x24 1+0x180' }
      - { series: 'rsc_decide_panic_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_http_panics_total{instance="b"}', values: '_x24 1+0x180' }
      - { series: 'rsc_actor_restart_total{instance="a"}', values: '_x24 1+0x180' }
      - { series: 'rsc_client_acks_expired_total{instance="app-1",stream="orders",group="billing"}', values: '_x24 1+0x180' }
    alert_rule_test:
      - { alertname: RscRebalanceTimeout, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscLeaseExpired, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscOwnershipViolation, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscMetadataLossDetected, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscMetadataVersionRegression, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscMetadataMissing, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscMetadataSchemaError, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscMetadataTtl, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscRedisTimeBehind, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscHistoryNotWritten, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscInvariantViolation, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscPanic, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscActorRestarted, eval_time: 1m55s, exp_alerts: [] }
      - { alertname: RscClientAcksExpired, eval_time: 1m55s, exp_alerts: [] }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing", alertname!="RscDown"}', eval_time: 13m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 2m5s
        exp_samples:
          - { labels: '{alertname="RscRebalanceTimeout"}', value: 1 }
          - { labels: '{alertname="RscLeaseExpired"}', value: 1 }
          - { labels: '{alertname="RscOwnershipViolation"}', value: 1 }
          - { labels: '{alertname="RscMetadataLossDetected"}', value: 1 }
          - { labels: '{alertname="RscMetadataVersionRegression"}', value: 1 }
          - { labels: '{alertname="RscMetadataMissing"}', value: 1 }
          - { labels: '{alertname="RscMetadataSchemaError"}', value: 1 }
          - { labels: '{alertname="RscMetadataTtl"}', value: 1 }
          - { labels: '{alertname="RscRedisTimeBehind"}', value: 1 }
          - { labels: '{alertname="RscHistoryNotWritten"}', value: 1 }
          - { labels: '{alertname="RscInvariantViolation"}', value: 1 }
          - { labels: '{alertname="RscPanic"}', value: 2 }
          - { labels: '{alertname="RscActorRestarted"}', value: 1 }
          - { labels: '{alertname="RscClientAcksExpired"}', value: 1 }
  # Alerts fire when an existing counter increases.
  - interval: 5s
    input_series:
      - { series: 'rsc_rebalance_timeout_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_lease_expired_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_ownership_violation_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_metadata_loss_detected_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_metadata_version_regression_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_metadata_missing_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_metadata_corrupt_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_metadata_ttl_found_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_redis_time_behind_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_store_history_failed_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_invariant_violation_total{instance="a",invariant="one_reader"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_decide_panic_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_http_panics_total{instance="b"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_actor_restart_total{instance="a"}', values: '3+0x144 4+0x20' }
      - { series: 'rsc_client_acks_expired_total{instance="app-1",stream="orders",group="billing"}', values: '3+0x144 4+0x20' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing", alertname!="RscDown"}', eval_time: 12m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 12m15s
        exp_samples:
          - { labels: '{alertname="RscRebalanceTimeout"}', value: 1 }
          - { labels: '{alertname="RscLeaseExpired"}', value: 1 }
          - { labels: '{alertname="RscOwnershipViolation"}', value: 1 }
          - { labels: '{alertname="RscMetadataLossDetected"}', value: 1 }
          - { labels: '{alertname="RscMetadataVersionRegression"}', value: 1 }
          - { labels: '{alertname="RscMetadataMissing"}', value: 1 }
          - { labels: '{alertname="RscMetadataSchemaError"}', value: 1 }
          - { labels: '{alertname="RscMetadataTtl"}', value: 1 }
          - { labels: '{alertname="RscRedisTimeBehind"}', value: 1 }
          - { labels: '{alertname="RscHistoryNotWritten"}', value: 1 }
          - { labels: '{alertname="RscInvariantViolation"}', value: 1 }
          - { labels: '{alertname="RscPanic"}', value: 2 }
          - { labels: '{alertname="RscActorRestarted"}', value: 1 }
          - { labels: '{alertname="RscClientAcksExpired"}', value: 1 }
  # Alerts fire when a counter reappears with the same value after a restart.
  - interval: 5s
    input_series:
      - { series: 'rsc_rebalance_timeout_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_lease_expired_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_ownership_violation_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_metadata_loss_detected_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_metadata_version_regression_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_metadata_missing_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_metadata_corrupt_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_metadata_ttl_found_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_redis_time_behind_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_store_history_failed_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_invariant_violation_total{instance="a",invariant="one_reader"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_decide_panic_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_http_panics_total{instance="b"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_actor_restart_total{instance="a"}', values: '1+0x144 stale _x24 1+0x20' }
      - { series: 'rsc_client_acks_expired_total{instance="app-1",stream="orders",group="billing"}', values: '1+0x144 stale _x24 1+0x20' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing", alertname!="RscDown"}', eval_time: 13m45s, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="RscDown"})
        eval_time: 14m45s
        exp_samples:
          - { labels: '{alertname="RscRebalanceTimeout"}', value: 1 }
          - { labels: '{alertname="RscLeaseExpired"}', value: 1 }
          - { labels: '{alertname="RscOwnershipViolation"}', value: 1 }
          - { labels: '{alertname="RscMetadataLossDetected"}', value: 1 }
          - { labels: '{alertname="RscMetadataVersionRegression"}', value: 1 }
          - { labels: '{alertname="RscMetadataMissing"}', value: 1 }
          - { labels: '{alertname="RscMetadataSchemaError"}', value: 1 }
          - { labels: '{alertname="RscMetadataTtl"}', value: 1 }
          - { labels: '{alertname="RscRedisTimeBehind"}', value: 1 }
          - { labels: '{alertname="RscHistoryNotWritten"}', value: 1 }
          - { labels: '{alertname="RscInvariantViolation"}', value: 1 }
          - { labels: '{alertname="RscPanic"}', value: 2 }
          - { labels: '{alertname="RscActorRestarted"}', value: 1 }
          - { labels: '{alertname="RscClientAcksExpired"}', value: 1 }
  # Counters initialized to 0 at startup do not trigger alerts.
  - interval: 5s
    input_series:
      - { series: 'rsc_rebalance_timeout_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_lease_expired_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_ownership_violation_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_metadata_loss_detected_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_metadata_version_regression_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_metadata_missing_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_metadata_corrupt_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_metadata_ttl_found_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_redis_time_behind_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_store_history_failed_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_invariant_violation_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_decide_panic_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_http_panics_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_actor_restart_total{instance="a"}', values: '_x12 0+0x60' }
      - { series: 'rsc_client_acks_expired_total{instance="a"}', values: '_x12 0+0x60' }
    promql_expr_test:
      - expr: ALERTS{alertname!="RscDown"}
        eval_time: 1m30s
        exp_samples: []
      - expr: ALERTS{alertname!="RscDown"}
        eval_time: 4m
        exp_samples: []
