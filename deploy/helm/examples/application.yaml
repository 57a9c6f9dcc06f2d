# An application that handles the stream order-events, and publishes, through a sidecar.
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
  strategy:
    rollingUpdate:
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: billing
    spec:
      # --handler-timeout (20 s), 10 s to leave the group, 20 s for the running publish requests,
      # and 10 s for the application.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        # Replace this with your application. It listens on 127.0.0.1:3000 and must exit on SIGTERM.
        - name: application
          restartPolicy: Always
          image: docker.io/library/node:26-slim
          command: [node, /app/app.mjs]
          # Requests between the application and its sidecar carry this secret.
          env:
            - name: RSC_SIDECAR_SECRET
              valueFrom:
                secretKeyRef: { name: billing-sidecar, key: secret }
          volumeMounts:
            - { name: code, mountPath: /app, readOnly: true }
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      containers:
        - name: sidecar
          image: redis-stream-coordinator:0.12.0
          args:
            - sidecar
            - --group=billing
            - --forward=order-events=http://127.0.0.1:3000/orders
            - --listen=127.0.0.1:9000
            # A running request finishes during a rollout, and only its own key waits for it.
            - --handoff-wait=1s
            # For long jobs, raise this together with terminationGracePeriodSeconds.
            - --handler-timeout=20s
            - --status-listen=0.0.0.0:9100
          env:
            - name: RSC_SIDECAR_SECRET
              valueFrom:
                secretKeyRef: { name: billing-sidecar, key: secret }
          # The application's .env file from `rsc init`, with the CA files in /etc/rsc.
          envFrom:
            - secretRef:
                name: billing
          # Do not use subPath, or the sidecar never sees a new CA.
          volumeMounts:
            - { name: ca, mountPath: /etc/rsc, readOnly: true }
          ports:
            - { name: status, containerPort: 9100 }
          livenessProbe:
            httpGet: { port: status, path: /livez }
            timeoutSeconds: 5
          # Halts a rollout that cannot use its streams, or whose application does not start. It keeps
          # passing during a later outage of Redis or the coordinators. Do not use /readyz in a startup
          # probe, because it waits for the application.
          readinessProbe:
            httpGet: { port: status, path: /readyz }
            periodSeconds: 3
            timeoutSeconds: 3
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      volumes:
        - name: code
          configMap:
            name: billing-code
        - name: ca
          secret:
            secretName: rsc-ca
