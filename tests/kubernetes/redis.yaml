# A Redis server with the files of `rsc init`. The test replaces the image.
apiVersion: v1
kind: Pod
metadata:
  name: redis
  labels:
    app.kubernetes.io/name: redis
spec:
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: redis
      image: docker.io/library/redis:8
      command:
        - redis-server
        - /etc/redis/redis.conf
        - --dir
        - /data
        - --tls-cert-file
        - /etc/redis/redis.crt
        - --tls-key-file
        - /etc/redis/redis.key
        - --tls-ca-cert-file
        - /etc/redis/redis-ca.crt
      env:
        - name: REDISCLI_AUTH
          valueFrom:
            secretKeyRef: { name: redis, key: redis-admin.password }
      volumeMounts:
        - { name: files, mountPath: /etc/redis }
        - { name: data, mountPath: /data }
      readinessProbe:
        tcpSocket: { port: 6379 }
        periodSeconds: 2
      resources:
        requests: { cpu: 100m, memory: 64Mi }
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop: [ALL]
  volumes:
    - { name: files, secret: { secretName: redis } }
    - { name: data, emptyDir: {} }
---
apiVersion: v1
kind: Service
metadata:
  name: redis
spec:
  selector:
    app.kubernetes.io/name: redis
  ports:
    - port: 6379
