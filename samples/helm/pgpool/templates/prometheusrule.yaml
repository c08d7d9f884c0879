{{- if .Values.metrics.alerts.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "pgpool.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "pgpool.labels" . | nindent 4 }}
    {{- with .Values.metrics.alerts.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- /* A symbolic link, which npm packages and some Windows checkouts lose. */}}
  {{- $rules := .Files.Get "prometheus_alerts.yaml" | fromYaml }}
  groups:
    {{- required "metrics.alerts: copy samples/prometheus_alerts.yaml into the chart's directory" $rules.groups | toYaml | nindent 4 }}
{{- end }}
