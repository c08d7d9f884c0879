apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "pgpool.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "pgpool.labels" . | nindent 4 }}
data:
  {{- include "pgpool.files" . | nindent 2 }}
