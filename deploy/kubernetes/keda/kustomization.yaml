# Requires KEDA 2 and the monitoring directory. Apply it in your consumers' namespace.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - scaled-object.yaml
