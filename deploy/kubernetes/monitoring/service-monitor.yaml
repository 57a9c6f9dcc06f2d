apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: rsc
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: redis-stream-coordinator
  endpoints:
    - port: http
      path: /metrics
      interval: 15s
      # /metrics waits up to 3 s for Redis.
      scrapeTimeout: 10s
      # The alerts and dashboard expect this job name.
      relabelings:
        - targetLabel: job
          replacement: rsc
