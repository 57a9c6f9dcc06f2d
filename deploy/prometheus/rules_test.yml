# Tests for rules.yml, run by scripts/check-rules. Each test is one incident with all of its
# symptoms, and lists every alert that fires at any time, with its number of label sets.
# tests/operator/packaging/deploy.rs requires a firing and a non-firing case for each alert.
#
# Samples are 15 s apart, and most incidents last from 2m to 30m. `0x7 1x112` is 0 for two minutes,
# then 1. `0+15x112` rises by 15 with each sample. `_` is a missing sample.
rule_files:
  - rules.yml
evaluation_interval: 15s
tests:
  # A handler bug: every key fails, and then the consumer hangs, which pages again. That blocks a resize
  # and retention, and the group needs time to catch up afterwards. Its dead letters outlast it.
  - interval: 15s
    input_series:
      - &up { series: 'up{job="rsc",instance="a"}', values: '1x240' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="FAILING",severity="ERROR"}', values: '_x10 1x20 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="STALLED",severity="ERROR"}', values: '_x31 1x89 stale' }
      - { series: 'rsc_group_problem{instance="b",stream="orders",group="billing",kind="STALLED",severity="ERROR"}', values: '_x33 1x87 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="RESIZE_BLOCKED",severity="ERROR"}', values: '_x40 1x80 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="DEAD_LETTERS",severity="WARNING"}', values: '_x20 1x100 stale' }
      - { series: 'rsc_group_degraded{instance="a",stream="orders",group="billing"}', values: '0x9 1x110 0x120' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="billing"}', values: '0x7 0+15x112 1680-15x100' }
      - { series: 'rsc_group_lag_sample_age_seconds{instance="a",stream="orders",group="billing"}', values: '2x240' }
      - { series: 'rsc_retention_overdue_seconds{instance="a",stream="orders",group="billing"}', values: '0x7 0+15x112 1680-15x100' }
      - { series: 'rsc_degraded{instance="a"}', values: '0x240' }
    alert_rule_test:
      - { alertname: RscMessagesNotFlowing, eval_time: 3m, exp_alerts: [] }
      - alertname: RscMessagesNotFlowing
        eval_time: 5m
        exp_alerts:
          - exp_labels: { stream: orders, group: billing, kind: FAILING, severity: critical }
            exp_annotations:
              summary: Messages of orders/billing are not flowing, because the handler fails
              description: Run rsc describe to see the error, the shards and the remedy.
              runbook_url: docs/runbooks/messages-not-flowing.md
    promql_expr_test:
      - expr: &fired count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscMessagesNotFlowing"}', value: 2 }
          - { labels: '{alertname="RscGroupNeedsAttention"}', value: 1 }
  # One key fails for an hour, and all others succeed.
  - interval: 15s
    input_series:
      - *up
      - &failing_key { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="FAILING",severity="WARNING"}', values: '1x240' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="billing"}', values: '0x240' }
    promql_expr_test:
      - expr: &fired_kinds count by (alertname, kind, severity) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 60m
        exp_samples:
          - &ticket { labels: '{alertname="RscGroupNeedsAttention",kind="FAILING",severity="warning"}', value: 1 }
  # The same, and every consumer dies at 30m. The backlog has filled Redis by then.
  - interval: 15s
    input_series:
      - *up
      - *failing_key
      - { series: 'rsc_group_lag_sample_age_seconds{instance="a",stream="orders",group="billing"}', values: '2x240' }
      - { series: 'rsc_redis_out_of_memory{instance="a"}', values: '0x99 1x140' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="NO_CONSUMER",severity="ERROR"}', values: '_x123 1x117' }
    promql_expr_test:
      - expr: *fired_kinds
        eval_time: 33m
        exp_samples:
          - *ticket
          - { labels: '{alertname="RscRedisFull",severity="critical"}', value: 1 }
          - { labels: '{alertname="RscMessagesNotFlowing",kind="NO_CONSUMER",severity="critical"}', value: 1 }
  # The same, and after a short outage the group is overloaded.
  - interval: 15s
    input_series:
      - *up
      - *failing_key
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="STALLED",severity="ERROR"}', values: '_x12 1x8 stale' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="billing"}', values: '0x12 0+11x228' }
    promql_expr_test:
      - expr: *fired_kinds
        eval_time: 30m
        exp_samples:
          - *ticket
          - { labels: '{alertname="RscMessagesNotFlowing",kind="STALLED",severity="critical"}', value: 1 }
          - { labels: '{alertname="RscLagHigh",severity="critical"}', value: 1 }
  # Incidents at 5m, one in each group, beside keys that always fail. The coordinator's simulation of alarms
  # checks that they cause these problems. A deploy at 10m interrupts each error for 90 s.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="bad-release",kind="FAILING",severity="WARNING"}', values: '1x25 stale _x13 1x5 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="bad-release",kind="FAILING",severity="ERROR"}', values: '_x26 1x13 stale _x5 1x34' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="most-keys-fail",kind="FAILING",severity="WARNING"}', values: '1x25 stale _x13 1x5 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="most-keys-fail",kind="FAILING",severity="ERROR"}', values: '_x26 1x13 stale _x5 1x34' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="half-dead-lettered",kind="FAILING",severity="WARNING"}', values: '1x25 stale _x13 1x5 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="half-dead-lettered",kind="FAILING",severity="ERROR"}', values: '_x26 1x13 stale _x5 1x34' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="one-broken-consumer",kind="FAILING",severity="WARNING"}', values: '1x25 stale _x13 1x5 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="one-broken-consumer",kind="FAILING",severity="ERROR"}', values: '_x26 1x13 stale _x5 1x34' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="all-declined",kind="FAILING",severity="WARNING"}', values: '1x80' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="all-declined",kind="DECLINING",severity="ERROR"}', values: '_x26 1x13 stale _x5 1x34' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="all-hang",kind="FAILING",severity="WARNING"}', values: '1x80' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="all-hang",kind="STALLED",severity="ERROR"}', values: '_x26 1x13 stale _x5 1x34' }
    promql_expr_test:
      - expr: &pages count by (group, kind) (ALERTS{severity="critical", alertstate="firing"})
        eval_time: 7m30s
        exp_samples: &one_page_each
          - { labels: '{group="bad-release",kind="FAILING"}', value: 1 }
          - { labels: '{group="most-keys-fail",kind="FAILING"}', value: 1 }
          - { labels: '{group="half-dead-lettered",kind="FAILING"}', value: 1 }
          - { labels: '{group="one-broken-consumer",kind="FAILING"}', value: 1 }
          - { labels: '{group="all-declined",kind="DECLINING"}', value: 1 }
          - { labels: '{group="all-hang",kind="STALLED"}', value: 1 }
      - { expr: *pages, eval_time: 12m, exp_samples: *one_page_each }
  # Every message is declined.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="DECLINING",severity="ERROR"}', values: '1x20' }
    alert_rule_test:
      - alertname: RscMessagesNotFlowing
        eval_time: 2m
        exp_alerts:
          - exp_labels: { stream: orders, group: billing, kind: DECLINING, severity: critical }
            exp_annotations:
              summary: Messages of orders/billing are not flowing, because the handler declines them
              description: Run rsc describe to see the error, the shards and the remedy.
              runbook_url: docs/runbooks/messages-not-flowing.md
  # Of these incidents, only the key that falls behind pages. A repaired key's backlog counts until its pace
  # is known, and again after each deploy.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="five-disabled-endpoints",kind="DEAD_LETTERS",severity="WARNING"}', values: '1x240' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="busy-key-fails",kind="FAILING",severity="WARNING"}', values: '1x240' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="short-outage",kind="FAILING",severity="ERROR"}', values: '_x22 1x3 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="declined-once",kind="BEHIND",severity="WARNING"}', values: '1x240' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="repaired",kind="BEHIND",severity="WARNING"}', values: '_x20 1x220' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="repaired"}', values: '0.3x19 3600 0.3x19 3300 3290 0.3x198' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="falls-behind"}', values: '0+8x240' }
    promql_expr_test:
      - expr: count by (alertname, group) (max_over_time(ALERTS{severity="critical", alertstate="firing"}[1h]))
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscLagHigh",group="falls-behind"}', value: 1 }
  # The only coordinator restarts during a stall, and needs the stall timeout to find it again.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="STALLED",severity="ERROR"}', values: '1x19 stale _x2 1x40' }
    promql_expr_test:
      - expr: sum(count_over_time(ALERTS{alertname="RscMessagesNotFlowing", alertstate="pending"}[5m]))
        eval_time: 8m
        exp_samples: []
  # Consumers are in a crash loop, so that no kind of error lasts for a minute.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="STALLED",severity="ERROR"}', values: '1 1 stale _ 1 1 stale _ 1 1 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="NO_CONSUMER",severity="ERROR"}', values: '_ _ 1 1 stale _ 1 1 stale' }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscMessagesNotFlowing"}', value: 2 }
  # The only consumer crashes.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="NO_CONSUMER",severity="WARNING"}', values: '_x9 1 1 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="NO_CONSUMER",severity="ERROR"}', values: '_x11 1x109 stale' }
      - { series: 'rsc_group_problem{instance="b",stream="orders",group="billing",kind="NO_CONSUMER",severity="ERROR"}', values: '_x11 1x109 stale' }
      - { series: 'rsc_group_heartbeat_age_seconds{instance="a",stream="orders",group="billing"}', values: '2x7 14 stale' }
      - { series: 'rsc_group_lease_remaining_seconds{instance="a",stream="orders",group="billing"}', values: '13x7 1 stale' }
      - { series: 'rsc_lease_expired_total{instance="a"}', values: '0x8 1x230' }
      - { series: 'rsc_group_degraded{instance="a",stream="orders",group="billing"}', values: '0x9 1x110 0x120' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="billing"}', values: '0x7 0+15x112 1680-15x100' }
      - { series: 'rsc_group_lag_sample_age_seconds{instance="a",stream="orders",group="billing"}', values: '2x240' }
      - { series: 'rsc_retention_overdue_seconds{instance="a",stream="orders",group="billing"}', values: '0x7 0+15x112 1680-15x100' }
      - { series: 'rsc_degraded{instance="a"}', values: '0x240' }
    alert_rule_test:
      - { alertname: RscMessagesNotFlowing, eval_time: 3m, exp_alerts: [] }
      - alertname: RscMessagesNotFlowing
        eval_time: 5m
        exp_alerts:
          - exp_labels: { stream: orders, group: billing, kind: NO_CONSUMER, severity: critical }
            exp_annotations:
              summary: Messages of orders/billing are not flowing, because there is no consumer
              description: Run rsc describe to see the error, the shards and the remedy.
              runbook_url: docs/runbooks/messages-not-flowing.md
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscMessagesNotFlowing"}', value: 1 }
  # Redis is down. After its return, the groups are stalled for a while and then catch up.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_metrics_complete{instance="a"}', values: '1x7 0x112 1x120' }
      - { series: 'rsc_group_metrics_complete{instance="b"}', values: '1x7 0x112 1x120' }
      - { series: 'rsc_degraded{instance="a"}', values: '0x7 1x112 0x120' }
      - { series: 'rsc_degraded{instance="b"}', values: '0x7 1x112 0x120' }
      - { series: 'rsc_store_commit_total{instance="a",outcome="not_applied"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_redis_connect_total{instance="a",outcome="failed"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_audit_write_failures_total{instance="a"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="STALLED",severity="ERROR"}', values: '_x121 1x8 stale' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="billing"}', values: '0x7 stale _x112 1680-15x100' }
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="200"}', values: '0+15x7 105x112 105+15x120' }
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="503"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-1",stream="orders",group="billing"}', values: '12x8 0x111 12x120' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-2",stream="orders",group="billing"}', values: '12x8 0x111 12x120' }
      - { series: 'rsc_client_heartbeat_failures_total{instance="app-1",stream="orders",group="billing"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_producer_routing_valid_seconds{instance="app-1",stream="orders"}', values: '25x8 0x111 25x120' }
      - { series: 'rsc_client_producer_refresh_total{instance="app-1",stream="orders",outcome="failed"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_producer_failed_total{instance="app-1",stream="orders",reason="unavailable"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_producer_failed_total{instance="app-2",stream="orders",reason="unavailable"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscRedisUnreachable, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRedisUnreachable"}', value: 1 }
  # All coordinators are down.
  - interval: 15s
    input_series:
      - { series: 'up{job="rsc",instance="a"}', values: '1x7 0x112 1x120' }
      - { series: 'up{job="rsc",instance="b"}', values: '1x7 0x112 1x120' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-1",stream="orders",group="billing"}', values: '12x8 0x111 12x120' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-2",stream="orders",group="billing"}', values: '12x8 0x111 12x120' }
      - { series: 'rsc_client_heartbeat_failures_total{instance="app-1",stream="orders",group="billing"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_producer_routing_valid_seconds{instance="app-1",stream="orders"}', values: '25x8 0x111 25x120' }
      - { series: 'rsc_client_producer_refresh_total{instance="app-1",stream="orders",outcome="failed"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_producer_failed_total{instance="app-1",stream="orders",reason="routing_expired"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_producer_failed_total{instance="app-2",stream="orders",reason="routing_expired"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="NO_CONSUMER",severity="ERROR"}', values: '_x122 1x6 stale' }
    alert_rule_test:
      - { alertname: RscDown, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscDown"}', value: 1 }
  # A retention window keeps a node at 82%. Then a backlog fills it, and holds back retention. The
  # alert outlasts a dip to 87%. The other node has no limit.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_redis_memory_used_bytes{instance="a",node="r1"}', values: '82x7 93x52 87x19 93x39 80x120' }
      - { series: 'rsc_redis_memory_used_bytes{instance="b",node="r1"}', values: '82x7 93x52 87x19 93x39 80x120' }
      - { series: 'rsc_redis_memory_max_bytes{instance="a",node="r1"}', values: '100x240' }
      - { series: 'rsc_redis_memory_max_bytes{instance="b",node="r1"}', values: '100x240' }
      - { series: 'rsc_redis_memory_used_bytes{instance="a",node="r2"}', values: '500x240' }
      - { series: 'rsc_retention_overdue_seconds{instance="a",stream="orders",group="billing"}', values: '_x8 1000x112 stale' }
    alert_rule_test:
      - { alertname: RscRedisFillingUp, eval_time: 2m45s, exp_alerts: [] }
      - { alertname: RscRedisFillingUp, eval_time: 31m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RscRedisFillingUp", alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - { labels: '{}', value: 1 }
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRedisFillingUp"}', value: 1 }
  # A group's shards are nearly full for half a minute, and later for long, with a gap.
  - interval: 15s
    input_series:
      - *up
      - series: 'rsc_redis_nearly_full_shards{instance="a",stream="orders",group="billing"}'
        values: '_x4 12x2 stale _x12 12x20 stale _x3 12x20 stale'
    alert_rule_test:
      - { alertname: RscRedisFillingUp, eval_time: 2m30s, exp_alerts: [] }
      - { alertname: RscRedisFillingUp, eval_time: 5m45s, exp_alerts: [] }
      - { alertname: RscRedisFillingUp, eval_time: 25m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RscRedisFillingUp", alertstate="firing", stream="orders", group="billing"})
        eval_time: 11m
        exp_samples:
          - { labels: '{}', value: 1 }
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRedisFillingUp"}', value: 1 }
  # Redis is full.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_redis_memory_used_bytes{instance="a",node="r1"}', values: '50x7 100x112 50x120' }
      - { series: 'rsc_redis_memory_max_bytes{instance="a",node="r1"}', values: '100x240' }
      - { series: 'rsc_redis_out_of_memory{instance="a"}', values: '0x7 1x112 0x120' }
      - { series: 'rsc_redis_out_of_memory{instance="b"}', values: '0x7 1x112 0x120' }
      - { series: 'rsc_degraded{instance="a"}', values: '0x7 1x112 0x120' }
      - { series: 'rsc_degraded{instance="b"}', values: '0x7 1x112 0x120' }
      - { series: 'rsc_store_commit_total{instance="a",outcome="not_applied"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_store_history_failed_total{instance="a"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_producer_failed_total{instance="app-1",stream="orders",reason="unavailable"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_producer_failed_total{instance="app-2",stream="orders",reason="unavailable"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscRedisFull, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRedisFull"}', value: 1 }
  # A slow group's shards are full at every fourth scrape, and its producers fail.
  - interval: 15s
    input_series:
      - *up
      - series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="SHARD_FULL",severity="ERROR"}'
        values: '_x8 1 stale _x2 1 stale _x2 1 stale _x2 1 stale'
      - { series: 'rsc_client_producer_failed_total{instance="app-1",stream="orders",reason="out_of_memory"}', values: '0x7 0+15x13 195x120' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RscRedisFull", alertstate="firing", stream="orders", group="billing"})
        eval_time: 2m30s
        exp_samples:
          - { labels: '{}', value: 1 }
      - expr: max_over_time(rsc:outage[1h])
        eval_time: 45m
        exp_samples: []
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRedisFull"}', value: 1 }
  # A master's only replica restarts in three minutes. Later it stays away, and one scrape is incomplete.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_redis_data_at_risk{instance="a",node="r1",cause="REPLICAS_LOST"}', values: '_x4 1x12 stale _x22 1x40 stale 1x38 stale' }
      - { series: 'rsc_redis_data_at_risk{instance="b",node="r1",cause="REPLICAS_LOST"}', values: '_x4 1x12 stale _x22 1x40 stale 1x38 stale' }
    alert_rule_test:
      - { alertname: RscRedisNotDurable, eval_time: 6m, exp_alerts: [] }
      - { alertname: RscRedisNotDurable, eval_time: 33m, exp_alerts: [] }
      - alertname: RscRedisNotDurable
        eval_time: 21m
        exp_alerts:
          - exp_labels: { cause: REPLICAS_LOST, severity: warning }
            exp_annotations:
              summary: A Redis master can lose confirmed messages, because it has lost its replicas
              description: Existing streams still work. Run rsc health to see the master and the remedy.
              runbook_url: docs/runbooks/other.md#redis-can-lose-messages
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRedisNotDurable"}', value: 1 }
  # No master of a cluster has an append-only file, and one of them evicts keys at its limit.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_redis_data_at_risk{instance="a",node="r1",cause="NO_APPEND_ONLY_FILE"}', values: '1x240' }
      - { series: 'rsc_redis_data_at_risk{instance="a",node="r2",cause="NO_APPEND_ONLY_FILE"}', values: '1x240' }
      - { series: 'rsc_redis_data_at_risk{instance="a",node="r2",cause="EVICTION"}', values: '1x240' }
      - { series: 'rsc_redis_may_evict{instance="a",node="r2"}', values: '1x240' }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRedisNotDurable"}', value: 2 }
  # One node of a cluster gets an allkeys-* policy, and has no known limit.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_redis_may_evict{instance="a",node="r1"}', values: '0x240' }
      - { series: 'rsc_redis_may_evict{instance="a",node="r2"}', values: '0x7 1x112 0x120' }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscMetadataAtRisk"}', value: 1 }
  # Redis rejects writes, or lacks a command.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_store_lock_total{instance="a",outcome="rejected"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_store_lock_total{instance="b",outcome="rejected"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_degraded{instance="a"}', values: '0x7 1x112 0x120' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="STALLED",severity="ERROR"}', values: '_x10 1x110 stale' }
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="200"}', values: '0+15x7 105x112 105+15x120' }
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="503"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-1",stream="orders",group="billing"}', values: '12x8 0x111 12x120' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-2",stream="orders",group="billing"}', values: '12x8 0x111 12x120' }
      - { series: 'rsc_client_heartbeat_failures_total{instance="app-1",stream="orders",group="billing"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscRedisCommandsRejected, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRedisCommandsRejected"}', value: 1 }
  # An unmanaged consumer group blocks a resize, which every group of the stream reports.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="RESIZE_BLOCKED",severity="ERROR"}', values: '_x8 1x200 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="RESIZING",severity="INFO"}', values: '_x8 1x200 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="mail",kind="RESIZE_BLOCKED",severity="ERROR"}', values: '_x8 1x200 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="mail",kind="RESIZING",severity="INFO"}', values: '_x8 1x200 stale' }
      - { series: 'rsc_group_migration_age_seconds{instance="a",stream="orders",group="billing"}', values: '0x7 0+15x200 0x30' }
    alert_rule_test:
      - { alertname: RscResizeStuck, eval_time: 6m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscResizeStuck"}', value: 1 }
  # A resize waits only for failing keys.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="RESIZE_BLOCKED",severity="WARNING"}', values: '_x8 1x200 stale' }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscGroupNeedsAttention"}', value: 1 }
  # The metadata of two groups is lost, and restored after ten minutes.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_healthy{instance="a",stream="orders",group="billing"}', values: '1x7 0x40 1x192' }
      - { series: 'rsc_group_healthy{instance="b",stream="orders",group="billing"}', values: '1x7 0x40 1x192' }
      - { series: 'rsc_group_healthy{instance="a",stream="orders",group="mail"}', values: '1x7 0x40 1x192' }
      - { series: 'rsc_group_healthy{instance="b",stream="orders",group="mail"}', values: '1x7 0x40 1x192' }
      - { series: 'rsc_metadata_missing_total{instance="a"}', values: '0x7 0+15x40 600x192' }
      - { series: 'rsc_metadata_version_regression_total{instance="a"}', values: '0x7 1x232' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="STALLED",severity="ERROR"}', values: '_x9 1x39 stale' }
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="200"}', values: '0+15x7 105x40 105+15x192' }
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="503"}', values: '0x7 0+15x40 600x192' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-1",stream="orders",group="billing"}', values: '12x8 0x39 12x192' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-2",stream="orders",group="billing"}', values: '12x8 0x39 12x192' }
      - { series: 'rsc_client_heartbeat_failures_total{instance="app-1",stream="orders",group="billing"}', values: '0x7 0+15x40 600x192' }
      - { series: 'rsc_client_producer_routing_valid_seconds{instance="app-1",stream="orders"}', values: '25x8 0x39 25x192' }
      - { series: 'rsc_client_producer_refresh_total{instance="app-1",stream="orders",outcome="failed"}', values: '0x7 0+15x40 600x192' }
      - { series: 'rsc_client_producer_failed_total{instance="app-1",stream="orders",reason="routing_expired"}', values: '0x7 0+15x40 600x192' }
      - { series: 'rsc_client_producer_failed_total{instance="app-2",stream="orders",reason="routing_expired"}', values: '0x7 0+15x40 600x192' }
    alert_rule_test:
      - { alertname: RscGroupUnavailable, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscGroupUnavailable"}', value: 1 }
  # A broken group is abandoned. Twenty minutes later, the other groups have problems of their own.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_healthy{instance="a",stream="orders",group="abandoned"}', values: '1x7 0x232' }
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="200"}', values: '0+15x240' }
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="401"}', values: '0x87 0+15x152' }
      - { series: 'rsc_metadata_ttl_found_total{instance="a"}', values: '0x87 1x152' }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscGroupUnavailable"}', value: 1 }
          - { labels: '{alertname="RscHeartbeatsRejected"}', value: 1 }
          - { labels: '{alertname="RscMetadataAtRisk"}', value: 1 }
  # A failover loses writes, including the creation of a shard.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_metadata_loss_detected_total{instance="a"}', values: '0x7 3x232' }
      - { series: 'rsc_metadata_loss_detected_total{instance="b"}', values: '0x7 3x232' }
      - { series: 'rsc_metadata_version_regression_total{instance="a"}', values: '0x7 1x232' }
      - { series: 'rsc_redis_time_behind_total{instance="a"}', values: '0x7 1x232' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="CORRECTION",severity="WARNING"}', values: '_x8 1x2 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="SHARD_MISSING",severity="ERROR"}', values: '_x8 1x20 stale' }
    alert_rule_test:
      - { alertname: RscWritesLost, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscWritesLost"}', value: 1 }
  # A shard's key is deleted.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="SHARD_MISSING",severity="ERROR"}', values: '_x8 1x112 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="mail",kind="SHARD_MISSING",severity="ERROR"}', values: '_x8 1x112 stale' }
      - { series: 'rsc_client_read_failures_total{instance="app-1",stream="orders",group="billing"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscMessagesLost, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscMessagesLost"}', value: 1 }
  # Unread messages are trimmed.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="TRIMMED",severity="ERROR"}', values: '_x8 1x20 stale' }
      - { series: 'rsc_group_problem{instance="b",stream="orders",group="billing",kind="TRIMMED",severity="ERROR"}', values: '_x8 1x20 stale' }
    alert_rule_test:
      - { alertname: RscMessagesLost, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscMessagesLost"}', value: 1 }
  # An idle group, a pause, a rebalance and counters that start at 0 are no incidents.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="NO_CONSUMER",severity="INFO"}', values: '1x240' }
      - { series: 'rsc_group_lag_sample_age_seconds{instance="a",stream="orders",group="billing"}', values: '2x240' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="mail",kind="PAUSED",severity="INFO"}', values: '1x240' }
      - { series: 'rsc_group_state{instance="a",stream="orders",group="audit",state="RECONCILING"}', values: '_x8 1x4 0x200' }
      - { series: 'rsc_metadata_loss_detected_total{instance="a"}', values: '_x4 0x200' }
      - { series: 'rsc_metadata_corrupt_total{instance="a"}', values: '_x4 0x200' }
      - { series: 'rsc_invariant_violation_total{instance="a"}', values: '_x4 0x200' }
      - { series: 'rsc_decide_panic_total{instance="a"}', values: '_x4 0x200' }
      - { series: 'rsc_client_producer_failed_total{instance="app-1",stream="orders",reason="too_large"}', values: '0x7 0+15x112 1680x120' }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples: []
  # Consumers are too slow.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="a",stream="orders",group="billing"}', values: '0+15x200' }
      - { series: 'rsc_group_oldest_unacked_age_seconds{instance="b",stream="orders",group="billing"}', values: '0+15x200' }
    alert_rule_test:
      - { alertname: RscLagHigh, eval_time: 19m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscLagHigh"}', value: 1 }
  # Messages were dead-lettered.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="DEAD_LETTERS",severity="WARNING"}', values: '_x8 1x112 stale' }
      - { series: 'rsc_group_problem{instance="b",stream="orders",group="billing",kind="DEAD_LETTERS",severity="WARNING"}', values: '_x8 1x112 stale' }
    alert_rule_test:
      - { alertname: RscGroupNeedsAttention, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscGroupNeedsAttention"}', value: 1 }
  # Redis fails over within one scrape interval, while a dead letter and a stalled group remain.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_metrics_complete{instance="a"}', values: '1x19 0 1x100' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="DEAD_LETTERS",severity="WARNING"}', values: '1x19 stale 1x100' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="audit",kind="STALLED",severity="ERROR"}', values: '1x19 stale 1x100' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m30s
        exp_samples:
          - { labels: '{alertname="RscGroupNeedsAttention"}', value: 1 }
          - { labels: '{alertname="RscMessagesNotFlowing"}', value: 1 }
  # Without lag samples, any group without a consumer needs attention.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="NO_CONSUMER",severity="INFO"}', values: '_x8 1x112 stale' }
    alert_rule_test:
      - { alertname: RscGroupNeedsAttention, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscGroupNeedsAttention"}', value: 1 }
  # A resize makes progress, but takes long.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="RESIZING",severity="INFO"}', values: '1x200' }
      - { series: 'rsc_group_migration_age_seconds{instance="a",stream="orders",group="billing"}', values: '0+15x200' }
    alert_rule_test:
      - { alertname: RscGroupNeedsAttention, eval_time: 30m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscGroupNeedsAttention"}', value: 1 }
  # A member does not release its shards.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_drain_age_seconds{instance="a",stream="orders",group="billing"}', values: '0x7 0+15x4 0x20' }
      - { series: 'rsc_group_drain_age_seconds{instance="b",stream="orders",group="billing"}', values: '0x7 0+15x4 0x20' }
    alert_rule_test:
      - { alertname: RscRebalanceStuck, eval_time: 2m30s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRebalanceStuck"}', value: 1 }
  # A handoff waits for a handler that takes five minutes.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_drain_age_seconds{instance="a",stream="orders",group="billing"}', values: '0x7 0+15x20 0x20' }
      - { series: 'rsc_group_drain_remaining_seconds{instance="a",stream="orders",group="billing"}', values: '_x8 360-15x20 stale' }
      - { series: 'rsc_group_state{instance="a",stream="orders",group="billing",state="RECONCILING"}', values: '0x7 1x21 0x20' }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples: []
  # Shards keep moving.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_state{instance="a",stream="orders",group="billing",state="RECONCILING"}', values: '0x7 1x112 0x120' }
    alert_rule_test:
      - { alertname: RscRebalanceStuck, eval_time: 4m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRebalanceStuck"}', value: 1 }
  # Heartbeats are late.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_heartbeat_age_seconds{instance="a",stream="orders",group="billing"}', values: '2x7 8x112' }
    alert_rule_test:
      - { alertname: RscHeartbeatsLate, eval_time: 7m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscHeartbeatsLate"}', value: 1 }
  # Leases nearly expire.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_lease_remaining_seconds{instance="a",stream="orders",group="billing"}', values: '12x7 5x112' }
    alert_rule_test:
      - { alertname: RscHeartbeatsLate, eval_time: 7m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscHeartbeatsLate"}', value: 1 }
  # A consumer group holds back retention.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_retention_overdue_seconds{instance="a",stream="orders",group="billing"}', values: '0+15x200' }
      - { series: 'rsc_retention_overdue_seconds{instance="b",stream="orders",group="billing"}', values: '0+15x200' }
    alert_rule_test:
      - { alertname: RscRetentionHeldBack, eval_time: 19m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRetentionHeldBack"}', value: 1 }
  # Heartbeats are rejected, for example because tokens have expired.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="200"}', values: '0+15x7 105x112 105+15x120' }
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="503"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-1",stream="orders",group="billing"}', values: '12x8 0x111 12x120' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-2",stream="orders",group="billing"}', values: '12x8 0x111 12x120' }
      - { series: 'rsc_client_heartbeat_failures_total{instance="app-1",stream="orders",group="billing"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscHeartbeatsRejected, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscHeartbeatsRejected"}', value: 1 }
  # Heartbeats get RETRY.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_http_requests_total{instance="a",route="heartbeat",status="200"}', values: '0+30x240' }
      - { series: 'rsc_heartbeat_total{instance="a",status="RETRY"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscHeartbeatsRejected, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscHeartbeatsRejected"}', value: 1 }
  # One of two coordinators is down.
  - interval: 15s
    input_series:
      - *up
      - { series: 'up{job="rsc",instance="b"}', values: '1x7 0x112 1x120' }
      - { series: 'up{job="other",instance="c"}', values: '0x240' }
    alert_rule_test:
      - { alertname: RscInstanceDown, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscInstanceDown"}', value: 1 }
  # A coordinator does not finish shutting down.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_terminating{job="rsc",instance="a"}', values: '0x7 1x112 0x120' }
    alert_rule_test:
      - { alertname: RscInstanceDown, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscInstanceDown"}', value: 1 }
  # One of two coordinators cannot reach Redis.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_metrics_complete{instance="a"}', values: '1x240' }
      - { series: 'rsc_group_metrics_complete{instance="b"}', values: '1x7 0x112 1x120' }
      - { series: 'rsc_degraded{instance="b"}', values: '0x7 1x112 0x120' }
      - { series: 'rsc_redis_connect_total{instance="b",outcome="failed"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscDegraded, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscDegraded"}', value: 1 }
  # A coordinator cannot sample any group.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="billing",kind="SAMPLE_STALE",severity="ERROR"}', values: '_x8 1x112 stale' }
      - { series: 'rsc_group_problem{instance="a",stream="orders",group="mail",kind="SAMPLE_STALE",severity="ERROR"}', values: '_x8 1x112 stale' }
    alert_rule_test:
      - { alertname: RscDegraded, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscDegraded"}', value: 1 }
  # One coordinator lacks CPU time, and the other one does for a minute, during a deploy.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_overloaded{instance="a"}', values: '0x7 1x20 0x200' }
      - { series: 'rsc_degraded{instance="a"}', values: '0x7 1x20 0x200' }
      - { series: 'rsc_overloaded{instance="b"}', values: '0x7 1x3 0x220' }
    alert_rule_test:
      - alertname: RscDegraded
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, cause: overloaded }
            exp_annotations:
              summary: Coordinator a is overloaded
              description: It lacks CPU time, or a Redis server, permission, command or replica. rsc health gives the reason, and rsc doctor, with the coordinator's configuration, suggests a fix.
              runbook_url: docs/runbooks/other.md#health-is-degraded
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscDegraded"}', value: 1 }
  # The group mutex is slow.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_store_command_seconds_bucket{instance="a",command="lock_and_load",le="0.25"}', values: '0x240' }
      - { series: 'rsc_store_command_seconds_bucket{instance="a",command="lock_and_load",le="0.5"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_store_command_seconds_bucket{instance="a",command="lock_and_load",le="+Inf"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscCommitsSlow, eval_time: 11m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscCommitsSlow"}', value: 1 }
  # Commits conflict.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_txn_commit_total{instance="a",outcome="conflict"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_txn_commit_total{instance="a",outcome="applied"}', values: '0+30x240' }
    alert_rule_test:
      - { alertname: RscCommitsSlow, eval_time: 11m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscCommitsSlow"}', value: 1 }
  # A schema error is counted, although no group is unavailable when it is scraped.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_metadata_corrupt_total{instance="a"}', values: '0x7 1x232' }
    alert_rule_test:
      - { alertname: RscMetadataAtRisk, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscMetadataAtRisk"}', value: 1 }
  # Audit entries are not written.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_audit_write_failures_total{instance="a"}', values: '0x7 1x232' }
    alert_rule_test:
      - { alertname: RscRecordsLost, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscRecordsLost"}', value: 1 }
  # A counter of a rare event first appears with a nonzero value.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_invariant_violation_total{instance="a",invariant="one_reader"}', values: '_x8 1x200' }
    alert_rule_test:
      - { alertname: RscInternalErrors, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscInternalErrors"}', value: 1 }
      - expr: count by (severity) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{severity="critical"}', value: 1 }
  # A live member lost its shards to a false will.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_false_will_total{instance="a"}', values: '_x8 1x200' }
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="RscInternalErrors",severity="critical"}', value: 1 }
  # A panic restarts an actor and fails a request.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_actor_restart_total{instance="a"}', values: '0x7 1x232' }
      - { series: 'rsc_decide_panic_total{instance="a"}', values: '0x7 1x232' }
      - { series: 'rsc_http_requests_total{instance="a",error_code="INTERNAL_ERROR"}', values: '0x7 1x232' }
    alert_rule_test:
      - { alertname: RscInternalErrors, eval_time: 1m45s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscInternalErrors"}', value: 1 }
      - expr: count by (severity) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{severity="warning"}', value: 1 }
  # The producers cannot reach a coordinator.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_client_producer_failed_total{instance="app-1",stream="orders",reason="routing_expired"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_producer_failed_total{instance="app-2",stream="orders",reason="routing_expired"}', values: '0x7 0+15x112 1680x120' }
      - { series: 'rsc_client_producer_routing_valid_seconds{instance="app-1",stream="orders"}', values: '25x8 0x111 25x120' }
      - { series: 'rsc_client_producer_refresh_total{instance="app-1",stream="orders",outcome="failed"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscClientPublishFails, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscClientPublishFails"}', value: 1 }
  # An idle producer cannot reach a coordinator.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_client_producer_routing_valid_seconds{instance="app-1",stream="orders"}', values: '25x8 0x111 25x120' }
      - { series: 'rsc_client_producer_refresh_total{instance="app-1",stream="orders",outcome="failed"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscClientRoutingStale, eval_time: 3m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscClientRoutingStale"}', value: 1 }
  # Some consumers cannot reach a coordinator, and the others take over.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-1",stream="orders",group="billing"}', values: '12x8 0x111 12x120' }
      - { series: 'rsc_client_lease_remaining_seconds{instance="app-2",stream="orders",group="billing"}', values: '12x8 0x111 12x120' }
      - { series: 'rsc_client_heartbeat_failures_total{instance="app-1",stream="orders",group="billing"}', values: '0x7 0+15x112 1680x120' }
    alert_rule_test:
      - { alertname: RscClientConsumerFails, eval_time: 4m, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscClientConsumerFails"}', value: 1 }
  # A producer lacks a command, and its application stops publishing.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_client_command_missing{instance="app-1",stream="orders",role="producer"}', values: '_x8 1x112 0x120' }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscClientPublishFails"}', value: 1 }
  # A consumer starts without a command, so it never joins its group.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_client_command_missing{instance="app-1",stream="orders",group="billing",role="consumer"}', values: '_x8 1x112 0x120' }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscClientConsumerFails"}', value: 1 }
  # No relay serves the stream of a row in one outbox. Another database is away, and a third has a short
  # backlog.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_relay_oldest_row_age_seconds{job="shop",instance="a"}', values: '0x7 0+15x112 0x120' }
      - { series: 'rsc_relay_oldest_row_age_seconds{job="shop",instance="b"}', values: '0x7 0+15x112 0x120' }
      - { series: 'rsc_relay_oldest_row_age_seconds{job="mail",instance="c"}', values: '0x7 NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN 0x222' }
      - { series: 'rsc_relay_oldest_row_age_seconds{job="search",instance="d"}', values: '0x7 0+15x6 0x225' }
    alert_rule_test:
      - { alertname: RscOutboxLate, eval_time: 2m30s, exp_alerts: [] }
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscOutboxLate"}', value: 2 }
  # Both relays of one outbox vanish. Another outbox loses one of two, and the only relay of a third is
  # replaced within a minute.
  - interval: 15s
    input_series:
      - *up
      - { series: 'rsc_relay_oldest_row_age_seconds{job="shop",instance="a"}', values: '0x7 stale' }
      - { series: 'rsc_relay_oldest_row_age_seconds{job="shop",instance="b"}', values: '0x7 stale' }
      - { series: 'rsc_relay_oldest_row_age_seconds{job="mail",instance="c"}', values: '0x7 stale' }
      - { series: 'rsc_relay_oldest_row_age_seconds{job="mail",instance="d"}', values: '0x240' }
      - { series: 'rsc_relay_oldest_row_age_seconds{job="search",instance="e"}', values: '0x7 stale' }
      - { series: 'rsc_relay_oldest_row_age_seconds{job="search",instance="f"}', values: '_x11 0x229' }
    alert_rule_test:
      - { alertname: RscOutboxLate, eval_time: 2m30s, exp_alerts: [] }
      - alertname: RscOutboxLate
        eval_time: 45m
        exp_alerts:
          - exp_labels: { job: shop, severity: critical }
            exp_annotations:
              summary: No relay of shop is running
              description: The relay's log names the stream of the oldest row, and any error.
              runbook_url: docs/runbooks/outbox-late.md
    promql_expr_test:
      - expr: *fired
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="RscOutboxLate"}', value: 1 }
