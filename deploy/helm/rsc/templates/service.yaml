apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "rsc.coordinatorLabels" . | nindent 4 }}
spec:
  selector: {{- include "rsc.coordinatorLabels" . | nindent 4 }}
  ports:
    - name: https
      port: {{ .Values.port }}
      targetPort: https
