# An application that gets the stream orders, and publishes to the stream invoices, over HTTP.
#
# The consumer must drain while the application still runs, and the application must be able to
# publish until it ends. Kubernetes stops the main container first, and then the init containers with
# restartPolicy: Always in reverse order. The consumer is therefore the main container.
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
      # --drain-timeout (30 s), 10 s to leave the group, 10 s for the application, and 20 s for the
      # producer's running requests.
      terminationGracePeriodSeconds: 70
      automountServiceAccountToken: false
      enableServiceLinks: false
      initContainers:
        - name: producer
          restartPolicy: Always
          image: redis-stream-coordinator:0.3.0
          args:
            - produce
            - invoices
            - --listen=127.0.0.1:9000
            - --status-listen=0.0.0.0:9101
            - --user=app
            - --redis-url=redis://redis.databases:6379
          env: &credentials
            - name: RSC_COORDINATOR
              value: http://rsc.streams:8080
            - name: RSC_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: billing
                  key: rsc-password
          ports:
            - name: producer-status
              containerPort: 9101
          # The application starts once this succeeds.
          startupProbe:
            httpGet:
              path: /readyz
              port: producer-status
            periodSeconds: 1
            failureThreshold: 60
          securityContext: &unprivileged
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
        # Your application. It listens on 127.0.0.1:3000 and must exit on SIGTERM.
        - name: application
          restartPolicy: Always
          image: registry.example.org/billing
      containers:
        - name: consumer
          image: redis-stream-coordinator:0.3.0
          args:
            - consume
            - orders
            - billing
            - --forward=http://127.0.0.1:3000/orders
            - --retry-for=1h
            - --status-listen=0.0.0.0:9102
            - --user=app
            - --redis-url=redis://redis.databases:6379
          env: *credentials
          ports:
            - name: consumer-status
              containerPort: 9102
          livenessProbe:
            httpGet:
              path: /livez
              port: consumer-status
          # Stops a rollout whose application does not start. Remove it if the pod also serves
          # requests that must continue while the coordinators are unreachable.
          readinessProbe:
            httpGet:
              path: /readyz
              port: consumer-status
          securityContext: *unprivileged
