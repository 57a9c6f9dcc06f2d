# Has KEDA scale the consumers of the group billing on the stream order-events by their lag. It needs the
# chart's monitoring. Remove `replicas` from the Deployment.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: billing
spec:
  scaleTargetRef:
    name: billing
  # With 0, allow about 30 s plus the polling interval until the first consumer starts: idle streams
  # are checked less often (`lag.sample-interval` in config/rsc.toml).
  minReplicaCount: 1
  # The shard count. Further consumers would get no shard.
  maxReplicaCount: 12
  pollingInterval: 15
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # Each change of the replica count starts a rebalance.
        scaleDown:
          stabilizationWindowSeconds: 300
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        # More consumers do not help the messages behind a failing or declined key, so they count as
        # a single one. That keeps a consumer for their retries even if minReplicaCount is 0.
        # Every coordinator exports the same group, so take the maximum rather than the sum.
        query: >-
          max(rsc_group_lag{stream="order-events", group="billing"}
          - rsc_group_blocked_messages + (rsc_group_blocked_messages > bool 0))
        # Unacknowledged messages per consumer. Keep it at most 1000: a longer backlog can be reported
        # as at least 1000 per shard.
        threshold: "1000"
        # A stale sample has no series. Treat that as an error rather than as no lag.
        ignoreNullValues: "false"
