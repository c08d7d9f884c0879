{{- if .Values.metrics.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "pgpool.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "pgpool.labels" . | nindent 4 }}
    {{- with .Values.metrics.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # Names the job pgpool, as the alert rules expect.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "pgpool.selectorLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      scheme: https
      interval: {{ .Values.metrics.podMonitor.interval }}
      authorization:
        credentials: { name: {{ quote .Values.metrics.tokenSecretName }}, key: token }
      tlsConfig:
        {{- with .Values.metrics.podMonitor.tlsConfig }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        serverName: {{ include "pgpool.fullname" . }}.{{ .Release.Namespace }}.svc
        ca:
          secret: { name: {{ quote .Values.tls.secretName }}, key: ca.crt }
        {{- end }}
{{- end }}
