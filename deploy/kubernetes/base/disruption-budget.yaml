# Evict one pod at a time. A single replica does not block a node drain, because consumers keep
# reading under their leases while it restarts.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rsc
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: redis-stream-coordinator
