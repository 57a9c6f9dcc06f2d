apiVersion: apps/v1
kind: Deployment
metadata:
  name: rsc
spec:
  # Start the replacement first, so that a coordinator is always available.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  # Gives the new endpoint time to reach every node.
  minReadySeconds: 5
  template:
    metadata:
      labels:
        app.kubernetes.io/component: coordinator
    spec:
      # Longer than server.shutdown-timeout (rsc.env), so that running commits finish.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: rsc
          image: redis-stream-coordinator:0.3.0
          args: [serve]
          ports:
            - name: http
              containerPort: 8080
          envFrom:
            - configMapRef:
                name: rsc
          # See README.md for how to create the Secret.
          env:
            - name: RSC_SECURITY__USERS
              valueFrom:
                secretKeyRef:
                  name: rsc
                  key: users
            - name: RSC_SECURITY__TOKEN_SECRET
              valueFrom:
                secretKeyRef:
                  name: rsc
                  key: token-secret
            # Optional if Redis requires no authentication.
            - name: RSC_REDIS__USERNAME
              valueFrom:
                secretKeyRef:
                  name: rsc
                  key: redis-username
                  optional: true
            - name: RSC_REDIS__PASSWORD
              valueFrom:
                secretKeyRef:
                  name: rsc
                  key: redis-password
                  optional: true
          # Does not check Redis, because a restart would not fix an outage.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # Waits up to 2 s for Redis.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 2
          # No CPU limit: a process pause suspends member expiry for one lease.
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
            limits:
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
