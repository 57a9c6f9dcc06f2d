# Two coordinators for Redis Cluster. List a few seed nodes; the rest are discovered.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../highly-available]
configMapGenerator:
  - name: rsc
    behavior: merge
    literals:
      - RSC_REDIS__MODE=cluster
      - RSC_REDIS__URLS=redis://redis-cluster-0.redis-cluster:6379,redis://redis-cluster-1.redis-cluster:6379,redis://redis-cluster-2.redis-cluster:6379
