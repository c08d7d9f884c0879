image:
  # No image is published. Build samples/Containerfile and push it to your registry.
  repository: pgpool
  # The default is the chart's appVersion.
  tag: ""
  # sha256:..., used instead of the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

database:
  # An existing Secret with a URL such as postgres://app:password@db/shop. Clients log in with the
  # same user name and password.
  secretName: pgpool-database
  secretKey: url
  # Standbys as HOST or HOST:PORT. They use the login and the options of the URL.
  standbys: []
  # Set this if the URL names a writer Service and the standbys are reader Services, which move
  # between servers. CloudNativePG's names are recognized without it.
  endpoints: false
  # A Secret whose ca.crt verifies the servers. It makes verify-full the default sslmode.
  caSecretName: ""

# A rolling update needs at least 2. Each pod has its own pools.
replicaCount: 2

# Any pgpool parameter, for example default_pool_size: 50. Pass passwords through extraEnv.
parameters: {}

# A Secret whose pool_passwd key lists more users. Changes apply without a restart.
usersSecretName: ""

# pool_hba.conf. The default requires a SCRAM password, and TLS as tls.required describes.
hba: ""

# The pools file. The chart appends [peers].
pools: |
  [databases]
  * =

tls:
  # A Secret with tls.crt and tls.key, which enables TLS for clients. A renewal needs no restart.
  secretName: ""
  # Rejects clients without TLS. With your own hba, use hostssl lines instead. A LoadBalancer or
  # NodePort Service implies it, unless service.allowPlaintext is set.
  required: false

metrics:
  # Serves /metrics over HTTPS on port 9719. Requires tls.secretName and tokenSecretName.
  enabled: false
  # A Secret whose token key has a bearer token of at least 16 characters.
  tokenSecretName: ""
  # The next two require the Prometheus Operator. Set the labels that your Prometheus selects.
  podMonitor:
    enabled: false
    labels: {}
    interval: 30s
    # The default expects ca.crt in the TLS Secret, and a certificate for SERVICE.NAMESPACE.svc.
    tlsConfig: {}
  alerts:
    # The rules cover every pgpool that Prometheus scrapes, so enable them in one release only.
    enabled: false
    labels: {}

shutdown:
  # How long a terminating pod still accepts clients, while the Service stops routing to it.
  delaySeconds: 5
  # How long it then waits for open transactions and for sessions with state.
  timeoutSeconds: 45

service:
  # LoadBalancer and NodePort require tls.secretName.
  type: ClusterIP
  # Lets clients of a LoadBalancer or NodePort connect without TLS, as on a private network.
  allowPlaintext: false
  port: 5432
  annotations: {}
  # The CIDR blocks that may connect to a LoadBalancer. The default allows all.
  loadBalancerSourceRanges: []

# A volume per pod for the record of the primary. Without it, a new pod can write to a former primary.
persistence:
  # auto enables it if database.standbys lists servers and not reader Services. Or true or false.
  enabled: auto
  # The default is the cluster's default class.
  storageClassName: ""
  size: 1Gi

serviceAccount:
  create: false
  # The default is the StatefulSet's name with create, and otherwise the namespace's default account.
  name: ""
  # For example, the cloud identity of a sidecar. Requires create.
  annotations: {}
  # Mounts a Kubernetes API token in all containers. pgpool does not use it.
  automountToken: false

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

resources:
  requests: { cpu: 250m, memory: 256Mi }

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  # Lets pgpool read the mounted Secrets.
  fsGroup: 999
  seccompProfile: { type: RuntimeDefault }
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }

# The default prefers different nodes.
topologySpreadConstraints: []
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

# Additional containers. Those without a securityContext get the one above.
# Native sidecars start before pgpool and stop after it. They require Kubernetes 1.29.
sidecars: []
# These run to completion after the sidecars have started.
initContainers: []
# These start and stop together with pgpool.
extraContainers: []

extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# The name of the Service and the StatefulSet. The default is RELEASE-pgpool, or RELEASE if that
# contains "pgpool".
fullnameOverride: ""
