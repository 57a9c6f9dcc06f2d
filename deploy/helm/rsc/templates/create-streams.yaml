{{- if .Values.streams }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-streams
  labels: {{- include "rsc.instanceLabels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    # A failed Job stays, so that you can read its logs.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Without --wait, the first attempts can precede the coordinators.
  backoffLimit: 5
  template:
    metadata:
      labels: {{- include "rsc.instanceLabels" . | nindent 8 }}
    spec:
      {{- include "rsc.pod" . | nindent 6 }}
      restartPolicy: Never
      # The image has no shell, so each command needs a container.
      containers:
        {{- range $index, $stream := .Values.streams }}
        - name: stream-{{ $index }}
          {{- include "rsc.container" $ | nindent 10 }}
          args:
            - create
            {{- with $stream.shards }}
            - --shards={{ int . }}
            {{- end }}
            - --if-not-exists
            - --coordinator-ca-file=/etc/rsc/coordinator-ca.crt
            - --reason=Helm release {{ $.Release.Name }}
            - --
            - {{ quote $stream.name }}
            {{- range $stream.groups }}
            - {{ quote . }}
            {{- end }}
          resources:
            requests: { cpu: 10m, memory: 16Mi }
            limits: { memory: 128Mi }
        {{- end }}
      volumes:
        - name: files
          secret:
            secretName: {{ .Values.secrets.ca | quote }}
{{- end }}
