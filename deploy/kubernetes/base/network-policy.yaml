# Restricts traffic to and from the coordinators. Kubelet probes are always allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: rsc
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: redis-stream-coordinator
  policyTypes: [Ingress, Egress]
  ingress:
    - ports:
        - port: http
      from:
        # Pods in this namespace and in namespaces labelled rsc-access=true.
        - podSelector: {}
        - namespaceSelector:
            matchLabels:
              rsc-access: "true"
  egress:
    # DNS.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
    # Redis, Sentinel and the trace collector.
    - ports:
        - port: 6379
        - port: 26379
        - port: 4318
