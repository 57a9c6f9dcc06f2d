# A single replica does not block a node drain, because consumers keep reading under their leases
# while it restarts.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "rsc.coordinatorLabels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "rsc.coordinatorLabels" . | nindent 6 }}
