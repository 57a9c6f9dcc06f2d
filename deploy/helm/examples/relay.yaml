# Publishes the rows of a PostgreSQL outbox (docs/operations/relay.md).
apiVersion: apps/v1
kind: Deployment
metadata:
  name: relay
spec:
  # One relay at a time publishes a stream's rows. The other takes over within 5 s.
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: relay
  strategy:
    rollingUpdate:
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: relay
    spec:
      # Enough for a batch that waits for Redis, and for its delete.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: relay
          image: redis-stream-coordinator:0.12.0
          args: [relay, order-events, --status-listen=0.0.0.0:9100]
          envFrom:
            # The relay's .env file from `rsc init`, with the CA files in /etc/rsc.
            - secretRef:
                name: relay
            # RSC_DATABASE_URL
            - secretRef:
                name: relay-database
          # Do not use subPath, or the relay never sees a new CA.
          volumeMounts:
            - { name: ca, mountPath: /etc/rsc, readOnly: true }
          # Have Prometheus scrape /metrics at this port, for the alert RscOutboxLate.
          ports:
            - { name: status, containerPort: 9100 }
          livenessProbe:
            httpGet: { port: status, path: /livez }
            timeoutSeconds: 5
          # Halts a rollout with a wrong setup. Later it fails only if the database refuses the login.
          readinessProbe:
            httpGet: { port: status, path: /readyz }
            periodSeconds: 3
            timeoutSeconds: 3
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      volumes:
        - name: ca
          secret:
            secretName: rsc-ca
