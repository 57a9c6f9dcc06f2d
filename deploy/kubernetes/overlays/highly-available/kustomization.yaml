# Two coordinators on different nodes, so that either can fail.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base]
replicas:
  - name: rsc
    count: 2
patches:
  - path: spread.yaml
