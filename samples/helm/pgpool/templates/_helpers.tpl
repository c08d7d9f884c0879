{{/* A StatefulSet's name has at most 52 characters, because a label appends a hash to it. */}}
{{- define "pgpool.fullname" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-pgpool") (contains "pgpool" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "pgpool.selectorLabels" -}}
app.kubernetes.io/name: pgpool
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "pgpool.labels" -}}
{{ include "pgpool.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ print .Chart.Name "-" .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The parentheses accept a missing map: `helm upgrade --reuse-values` omits newer defaults. */}}
{{- define "pgpool.serviceAccountName" -}}
{{- if (.Values.serviceAccount).create -}}
  {{- .Values.serviceAccount.name | default (include "pgpool.fullname" .) -}}
{{- else -}}
  {{- /* If omitted, the deprecated serviceAccount field would restore the previous name. */ -}}
  {{- (.Values.serviceAccount).name | default "default" -}}
{{- end -}}
{{- end }}

{{- define "pgpool.image" -}}
{{- with .Values.image.digest -}}
  {{- print $.Values.image.repository "@" . -}}
{{- else -}}
  {{- print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) -}}
{{- end -}}
{{- end }}

{{/* A list of `containers`, with `defaults` for the fields that they omit. */}}
{{- define "pgpool.containers" -}}
{{- range .containers }}
{{- $container := deepCopy $.defaults }}
{{- range $field, $value := . }}{{ $_ := set $container $field $value }}{{ end }}
{{ list $container | toYaml }}
{{- end }}
{{- end }}

{{/* Not empty if the Service is reachable from outside the cluster and must be encrypted. */}}
{{- define "pgpool.serviceNeedsTls" -}}
{{- if and (ne .Values.service.type "ClusterIP") (not .Values.service.allowPlaintext) }}true{{ end -}}
{{- end }}

{{/* Not empty if each pod has a persistent volume. A writer Service needs no record of the primary. */}}
{{- define "pgpool.isPersistent" -}}
{{- $enabled := toString (.Values.persistence).enabled -}}
{{- if eq $enabled "true" -}}
  true
{{- else if and (ne $enabled "false") (not .Values.database.endpoints) -}}
  {{- range .Values.database.standbys -}}
    {{- if not (regexMatch "^[^.]+-ro?([.:]|$)" .) }}true{{ end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Rejects combinations of values that the schema cannot explain well. */}}
{{- define "pgpool.validate" -}}
{{- with .Values -}}
{{- if and .tls.required (not .tls.secretName) -}}
  {{- fail "tls.required requires tls.secretName" -}}
{{- end -}}
{{- if and .tls.required .hba -}}
  {{- fail "tls.required cannot be combined with hba: use hostssl lines in hba" -}}
{{- end -}}
{{- if and (or .tls.required (include "pgpool.serviceNeedsTls" $)) (hasKey (.parameters | default dict) "enable_pool_hba") -}}
  {{- fail "parameters.enable_pool_hba cannot be set: pool_hba.conf enforces TLS" -}}
{{- end -}}
{{- if include "pgpool.serviceNeedsTls" $ -}}
  {{- if not .tls.secretName -}}
    {{- fail (printf "service.type %s requires tls.secretName: to expose pgpool without TLS, set service.allowPlaintext" .service.type) -}}
  {{- end -}}
  {{- range regexFindAll "(?m)^[ \\t]*\"?host(nossl)?\"?[ \\t][^#\\n]*" .hba -1 -}}
    {{- if not (regexMatch "\\sreject\\s*$" .) -}}
      {{- fail (printf "service.type %s requires hostssl lines in hba: to expose pgpool without TLS, set service.allowPlaintext" $.Values.service.type) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- with lookup "apps/v1" "StatefulSet" $.Release.Namespace (include "pgpool.fullname" $) -}}
  {{- if ne (empty .spec.volumeClaimTemplates) (empty (include "pgpool.isPersistent" $)) -}}
    {{- fail (printf "a StatefulSet's volumes cannot change: run \"kubectl delete statefulset %s --cascade=orphan\", which keeps the pods, or set persistence.enabled to %t" .metadata.name (not (empty .spec.volumeClaimTemplates))) -}}
  {{- end -}}
{{- end -}}
{{- if and .metrics.enabled (not (and .tls.secretName .metrics.tokenSecretName)) -}}
  {{- fail "metrics.enabled requires tls.secretName and metrics.tokenSecretName" -}}
{{- end -}}
{{- if and (or .metrics.podMonitor.enabled .metrics.alerts.enabled) (not .metrics.enabled) -}}
  {{- fail "metrics.podMonitor and metrics.alerts require metrics.enabled" -}}
{{- end -}}
{{- if and .database.endpoints (not .database.standbys) -}}
  {{- fail "database.endpoints requires database.standbys" -}}
{{- end -}}
{{- if and (.serviceAccount).annotations (not (.serviceAccount).create) -}}
  {{- fail "serviceAccount.annotations requires serviceAccount.create" -}}
{{- end -}}
{{- if and .service.loadBalancerSourceRanges (ne .service.type "LoadBalancer") -}}
  {{- fail "service.loadBalancerSourceRanges requires service.type LoadBalancer" -}}
{{- end -}}
{{- /* By default, 1.28 drops restartPolicy and then waits forever for the sidecar to exit. */ -}}
{{- if and .sidecars (semverCompare "<1.29.0-0" $.Capabilities.KubeVersion.Version) -}}
  {{- fail "sidecars requires Kubernetes 1.29 or later: use extraContainers" -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* The parameters that the pod's ports, probes and mounts depend on. */}}
{{- define "pgpool.managedParameters" -}}
listen_addresses: "*"
port: 9999
http_health_port: 9720
pid_file_name: /run/pgpool/pgpool.pid
hba_file: /etc/pgpool/pool_hba.conf
pools_file: /etc/pgpool/pools.ini
{{- if .Values.usersSecretName }}
pool_passwd: /run/secrets/users/pool_passwd
{{- end }}
{{- if .Values.tls.secretName }}
ssl: "on"
ssl_cert: /run/secrets/tls/tls.crt
ssl_key: /run/secrets/tls/tls.key
{{- end }}
{{- if .Values.metrics.enabled }}
http_port: 9719
http_listen_addresses: "*"
http_read_only_token_file: /run/secrets/metrics/token
{{- end }}
{{- end }}

{{/* Defaults that `parameters` can override. */}}
{{- define "pgpool.defaultParameters" -}}
# Application pools never disconnect, so a smart stop does that between transactions.
disconnect_idle_on_shutdown: "on"
# A deleted pod may vanish without closing its connections.
tcp_keepalives_idle: 10
tcp_keepalives_interval: 5
tcp_user_timeout: 30s
{{- end }}

{{/* All parameters, as environment variables. */}}
{{- define "pgpool.parameterEnv" -}}
{{- $all := include "pgpool.defaultParameters" . | fromYaml -}}
{{- $managed := include "pgpool.managedParameters" . | fromYaml -}}
{{- $parameters := .Values.parameters | default dict -}}
{{- $promotes := or (eq (toString $parameters.failover_method | lower) "promote") $parameters.failover_command -}}
{{- if and $promotes (gt (int .Values.replicaCount) 1) (not $parameters.use_watchdog) -}}
  {{- fail "the pods do not coordinate, and could promote two standbys: leave promotion to your operator or provider, or set replicaCount to 1" -}}
{{- end -}}
{{- range $name, $value := .Values.parameters -}}
  {{- if or (hasKey $managed $name) (eq $name "peer_id") -}}
    {{- fail (printf "parameters.%s is set by the chart" $name) -}}
  {{- end -}}
  {{- if regexMatch "(password[0-9]*|authkey)$" $name -}}
    {{- fail (printf "parameters.%s would be visible in the pod spec: set PGPOOL_PARAMS_%s from a Secret in extraEnv" $name (upper $name)) -}}
  {{- end -}}
  {{- $_ := set $all $name $value -}}
{{- end -}}
{{- range $name, $value := merge $all $managed }}
{{- /* YAML reads on and off as booleans, and Helm prints large numbers with an exponent. */ -}}
{{- if kindIs "bool" $value }}{{ $value = ternary "on" "off" $value }}
{{- else if not (kindIs "string" $value) }}{{ $value = toJson $value }}{{ end }}
- name: PGPOOL_PARAMS_{{ upper $name }}
  {{- /* Kubernetes would expand $(NAME) and $$. */}}
  value: {{ replace "$" "$$" $value | quote }}
{{- end }}
{{- end }}

{{- define "pgpool.files" -}}
{{- $name := include "pgpool.fullname" . -}}
{{- $requiresTls := or .Values.tls.required (not (empty (include "pgpool.serviceNeedsTls" .))) -}}
{{- $rule := print (ternary "hostssl" "host" $requiresTls) " all all all scram-sha-256" -}}
pool_hba.conf: |
  {{- .Values.hba | default $rule | trim | nindent 2 }}
pools.ini: |
  {{- .Values.pools | trim | nindent 2 }}

  [peers]
  {{- /* A cancel key selects one of 16 peers. Listing all 16 lets the release scale without a restart. */}}
  {{- range $index := until (int (max 16 .Values.replicaCount)) }}
  {{ add1 $index }} = host={{ $name }}-{{ add1 $index }}.{{ $name }}-peers port=9999 optional=on
  {{- end }}
{{- end }}

{{/* The Secrets to mount, by directory in /run/secrets. Only the listed keys are visible. */}}
{{- define "pgpool.secrets" -}}
database:
  secretName: {{ .Values.database.secretName | quote }}
  items: [{ key: {{ .Values.database.secretKey | quote }}, path: url }]
{{- with .Values.database.caSecretName }}
database-ca:
  secretName: {{ quote . }}
  items: [{ key: ca.crt, path: ca.crt }]
{{- end }}
{{- with .Values.usersSecretName }}
users:
  secretName: {{ quote . }}
  items: [{ key: pool_passwd, path: pool_passwd }]
{{- end }}
{{- with .Values.tls.secretName }}
tls:
  secretName: {{ quote . }}
  items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }]
{{- end }}
{{- if .Values.metrics.enabled }}
metrics:
  secretName: {{ quote .Values.metrics.tokenSecretName }}
  items: [{ key: token, path: token }]
{{- end }}
{{- end }}
