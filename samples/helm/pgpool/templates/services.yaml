apiVersion: v1
kind: Service
metadata:
  name: {{ include "pgpool.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "pgpool.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    {{- include "pgpool.selectorLabels" . | nindent 4 }}
  ports:
    - { name: postgres, port: {{ .Values.service.port }}, targetPort: postgres }
---
# Gives each pod a host name, to which its peers forward cancel requests.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "pgpool.fullname" . }}-peers
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "pgpool.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A terminating pod still has queries to cancel.
  publishNotReadyAddresses: true
  selector:
    {{- include "pgpool.selectorLabels" . | nindent 4 }}
  ports:
    - { name: postgres, port: 9999, targetPort: postgres }
