# Clients connect to http://rsc-proxy:8080.
apiVersion: v1
kind: Service
metadata:
  name: rsc-proxy
spec:
  selector:
    app.kubernetes.io/name: rsc-proxy
  ports:
    - name: http
      port: 8080
      targetPort: http
---
# Publishes the addresses of the ready coordinators in DNS.
apiVersion: v1
kind: Service
metadata:
  name: rsc-pods
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: redis-stream-coordinator
  ports:
    - name: http
      port: 8080
      targetPort: http
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: rsc-proxy
spec:
  replicas: 2
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  minReadySeconds: 5
  selector:
    matchLabels:
      app.kubernetes.io/name: rsc-proxy
  template:
    metadata:
      labels:
        app.kubernetes.io/name: rsc-proxy
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 99
        runAsGroup: 99
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: rsc-proxy
      containers:
        - name: haproxy
          image: docker.io/library/haproxy:3.2
          command: [haproxy, -W, -db, -f, /etc/rsc/haproxy.cfg]
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          ports:
            - name: http
              containerPort: 8080
          # Does not depend on the coordinators, which have their own probes.
          readinessProbe:
            tcpSocket:
              port: http
          # Keep accepting connections until the endpoint removal has reached every node.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"]
          resources:
            requests: { cpu: 100m, memory: 128Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: config
              mountPath: /etc/rsc
      volumes:
        - name: config
          configMap:
            name: rsc-proxy
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rsc-proxy
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: rsc-proxy
---
# Admits the same callers as the coordinators' policy, which the proxy would otherwise bypass.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: rsc-proxy
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: rsc-proxy
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: http
      from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels:
              rsc-access: "true"
