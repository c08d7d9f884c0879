# The defaults of chart 0.5.0, which `helm upgrade --reuse-values` uses instead of the current ones.
image:
  repository: pgpool
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
database:
  secretName: pgpool-database
  secretKey: url
  standbys: []
  endpoints: false
  caSecretName: ""
replicaCount: 2
parameters: {}
usersSecretName: ""
hba: ""
pools: |
  [databases]
  * =
tls:
  secretName: ""
  required: false
metrics:
  enabled: false
  tokenSecretName: ""
  podMonitor:
    enabled: false
    labels: {}
    interval: 30s
    tlsConfig: {}
  alerts:
    enabled: false
    labels: {}
shutdown:
  delaySeconds: 5
  timeoutSeconds: 45
service:
  type: ClusterIP
  port: 5432
  annotations: {}
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1
resources:
  requests: { cpu: 250m, memory: 256Mi }
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  seccompProfile: { type: RuntimeDefault }
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
topologySpreadConstraints: []
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
fullnameOverride: ""
