{{- define "rsc.instanceLabels" -}}
app.kubernetes.io/name: redis-stream-coordinator
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the coordinators, and not the pod that creates the streams. */}}
{{- define "rsc.coordinatorLabels" -}}
{{ include "rsc.instanceLabels" . }}
app.kubernetes.io/component: coordinator
{{- end }}

{{- define "rsc.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "rsc.host" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The fields that every pod has. */}}
{{- define "rsc.pod" -}}
automountServiceAccountToken: false
# The links of a Service named rsc would start with RSC_, like the settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The fields that every container has. */}}
{{- define "rsc.container" -}}
image: {{ include "rsc.image" . | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
# Kubernetes would never update a file that is mounted with subPath.
volumeMounts:
  - name: files
    mountPath: /etc/rsc
    readOnly: true
envFrom:
  - secretRef:
      name: {{ .Values.secrets.operator | quote }}
{{- end }}
