# Requires the Prometheus Operator. Apply it in the coordinator's namespace, with labels that match
# your serviceMonitorSelector and ruleSelector.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - service-monitor.yaml
  - alerts.yaml
  - ../../grafana
