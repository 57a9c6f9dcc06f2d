# An example of a consumer that takes its shards back when its container restarts.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - deployment.yaml
