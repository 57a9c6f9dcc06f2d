# Packages the dashboard as a ConfigMap. The sidecar in Grafana's Helm chart finds it by label.
# Included by ../kubernetes/monitoring.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
configMapGenerator:
  - name: rsc-board
    files: [redis-stream-coordinator.json=board.json]
    options:
      disableNameSuffixHash: true
      labels:
        grafana_dashboard: "1"
