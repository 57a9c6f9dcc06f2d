# Replace the image with your application's, which sets the consumer's `state_dir` to /var/lib/billing.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
spec:
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: billing
  template:
    metadata:
      labels:
        app.kubernetes.io/name: billing
    spec:
      # The drain timeout (30 s) plus 10 s.
      terminationGracePeriodSeconds: 40
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: billing
          image: registry.example.org/billing
          env:
            - name: RSC_COORDINATOR
              value: http://rsc.streams:8080
            - name: RSC_REDIS_URL
              value: redis://redis.databases:6379
            - name: RSC_USER
              value: app
            - name: RSC_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: billing
                  key: rsc-password
          volumeMounts:
            - name: state
              mountPath: /var/lib/billing
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      volumes:
        # Survives a restart of the container. A persistent volume would add nothing, because an
        # identity is valid only on the node that wrote it.
        - name: state
          emptyDir:
            medium: Memory
            sizeLimit: 2Mi
