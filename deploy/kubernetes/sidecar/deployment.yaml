# An application that gets the stream orders, and publishes to any stream, over HTTP.
#
# The sidecar must drain while the application still runs. Kubernetes stops the main container first,
# and then the init containers with restartPolicy: Always, so the sidecar is the main container. If
# the application also publishes outside its handlers, swap the two.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: billing
  template:
    metadata:
      labels:
        app.kubernetes.io/name: billing
    spec:
      # --drain-timeout (30 s), 10 s to leave the group, 20 s for the running publish requests, and
      # 10 s for the application.
      terminationGracePeriodSeconds: 70
      automountServiceAccountToken: false
      enableServiceLinks: false
      initContainers:
        # Your application. It listens on 127.0.0.1:3000 and must exit on SIGTERM.
        - name: application
          restartPolicy: Always
          image: registry.example.org/billing
      containers:
        - name: sidecar
          image: redis-stream-coordinator:0.3.0
          args:
            - sidecar
            - --group=billing
            - --forward=orders=http://127.0.0.1:3000/orders
            - --listen=127.0.0.1:9000
            - --retry-for=1h
            - --status-listen=0.0.0.0:9100
            - --user=app
            - --redis-url=redis://redis.databases:6379
          env:
            - name: RSC_COORDINATOR
              value: http://rsc.streams:8080
            - name: RSC_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: billing
                  key: rsc-password
          ports:
            - name: status
              containerPort: 9100
          livenessProbe:
            httpGet:
              path: /livez
              port: status
          # Halts a rollout that cannot use its streams, or whose application does not start. It keeps
          # passing during a later outage of Redis or the coordinators. Do not use /readyz in a startup
          # probe, because it waits for the application.
          readinessProbe:
            httpGet:
              path: /readyz
              port: status
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
