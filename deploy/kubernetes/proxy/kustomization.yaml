# Sends each group's requests to one coordinator. Apply it in the coordinators' namespace.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [proxy.yaml]
configMapGenerator:
  - name: rsc-proxy
    files: [haproxy.cfg]
