# Shared base. Apply an overlay instead of this directory.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
labels:
  - pairs:
      app.kubernetes.io/name: redis-stream-coordinator
    includeSelectors: true
resources:
  - deployment.yaml
  - service.yaml
  - disruption-budget.yaml
  - network-policy.yaml
# The generated name includes a content hash, so a configuration change triggers a rollout.
configMapGenerator:
  - name: rsc
    envs: [rsc.env]
