apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "rsc.coordinatorLabels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "rsc.coordinatorLabels" . | nindent 6 }}
  # A pod stops only after its replacement has reached Redis.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  template:
    metadata:
      labels: {{- include "rsc.coordinatorLabels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "rsc.pod" . | nindent 6 }}
      # The preStop hook (5 s), server.shutdown-timeout (25 s) and 5 s to spare.
      terminationGracePeriodSeconds: 35
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "rsc.coordinatorLabels" $ | nindent 14 }}
          # Ignores the pods that a rollout is about to stop.
          matchLabelKeys: [pod-template-hash]
        {{- end }}
      containers:
        - name: rsc
          {{- include "rsc.container" . | nindent 10 }}
          args: [serve, --config, /etc/rsc/rsc.toml]
          env:
            # For the admin commands that `kubectl exec` runs.
            - name: RSC_COORDINATOR_CA_FILE
              value: /etc/rsc/coordinator-ca.crt
            {{- with .Values.redis.mode }}
            - name: RSC_REDIS__MODE
              value: {{ quote . }}
            {{- end }}
            {{- with .Values.redis.urls }}
            - name: RSC_REDIS__URLS
              value: {{ join "," . | quote }}
            {{- end }}
            {{- with .Values.redis.sentinelMaster }}
            - name: RSC_REDIS__SENTINEL_MASTER
              value: {{ quote . }}
            {{- end }}
            {{- range $name, $value := .Values.env }}
            - name: {{ quote $name }}
              value: {{ quote $value }}
            {{- end }}
          ports:
            - name: https
              containerPort: {{ .Values.port }}
          # Only this probe needs Redis, so a wrong address halts a rollout. During a later outage,
          # the Service keeps its endpoints, and the coordinators can report that Redis is down.
          startupProbe:
            httpGet: { scheme: HTTPS, port: https, path: /readyz }
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 150
          readinessProbe:
            httpGet: { scheme: HTTPS, port: https, path: /livez }
            periodSeconds: 3
            timeoutSeconds: 3
          livenessProbe:
            httpGet: { scheme: HTTPS, port: https, path: /livez }
            periodSeconds: 10
            timeoutSeconds: 5
            # An overload delays probes too. A restart would only move the load to the next coordinator.
            failureThreshold: 12
          # Keeps answering heartbeats until every node has stopped sending connections here.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
      volumes:
        - name: files
          projected:
            sources:
              - secret:
                  name: {{ .Values.secrets.server | quote }}
              - secret:
                  name: {{ .Values.secrets.ca | quote }}
