# One coordinator for a standalone Redis. If its node fails, consumers stop within 15 s and
# producers within 30 s, until the pod is rescheduled.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base]
replicas:
  - name: rsc
    count: 1
