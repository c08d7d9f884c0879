{{- include "pgpool.validate" . -}}
{{- $secrets := include "pgpool.secrets" . | fromYaml -}}
{{- $defaults := dict "securityContext" .Values.securityContext -}}
# A StatefulSet gives each pod the stable number and host name that cancel requests need.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "pgpool.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "pgpool.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ include "pgpool.fullname" . }}-peers
  # The ordinal is the peer_id, and 0 would disable forwarding.
  ordinals: { start: 1 }
  # The pods start independently. An update still replaces one at a time.
  podManagementPolicy: Parallel
  updateStrategy: { type: RollingUpdate }
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "pgpool.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "pgpool.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        checksum/files: {{ include "pgpool.files" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "pgpool.serviceAccountName" . | quote }}
      automountServiceAccountToken: {{ (.Values.serviceAccount).automountToken | default false }}
      enableServiceLinks: false
      # The last 10 seconds are for the fast stop that follows the preStop hook.
      terminationGracePeriodSeconds: {{ add .Values.shutdown.delaySeconds .Values.shutdown.timeoutSeconds 10 }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $field := list "imagePullSecrets" "affinity" "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with get $.Values $field }}
      {{ $field }}:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      topologySpreadConstraints:
        {{- with .Values.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "pgpool.selectorLabels" . | nindent 14 }}
        {{- end }}
      {{- if or .Values.sidecars .Values.initContainers }}
      initContainers:
        {{- /* Sidecars come first, so that an init container can connect through a proxy. */}}
        {{- with .Values.sidecars }}
        {{- include "pgpool.containers" (dict "containers" . "defaults" (merge (dict "restartPolicy" "Always") $defaults)) | trim | nindent 8 }}
        {{- end }}
        {{- with .Values.initContainers }}
        {{- include "pgpool.containers" (dict "containers" . "defaults" $defaults) | trim | nindent 8 }}
        {{- end }}
      {{- end }}
      containers:
        - name: pgpool
          image: {{ include "pgpool.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - pgpool
            - serve
            # A file keeps the password out of the process list and the environment.
            - --url-file=/run/secrets/database/url
            {{- if .Values.database.endpoints }}
            - --endpoints
            {{- end }}
            {{- range .Values.database.standbys }}
            - {{ print "postgres://" . | quote }}
            {{- end }}
          env:
            - name: PGPOOL_PARAMS_PEER_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            {{- if .Values.database.caSecretName }}
            - { name: PGSSLMODE, value: verify-full }
            - { name: PGSSLROOTCERT, value: /run/secrets/database-ca/ca.crt }
            {{- end }}
            {{- include "pgpool.parameterEnv" . | trim | nindent 12 }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: postgres, containerPort: 9999 }
            - { name: health, containerPort: 9720 }
            {{- if .Values.metrics.enabled }}
            - { name: metrics, containerPort: 9719 }
            {{- end }}
          # No probe depends on the servers: their outage would affect all pods at once.
          startupProbe:
            httpGet: { path: /health/live, port: health }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: { path: /health/live, port: health }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /health/ready, port: health }
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            preStop:
              # Wait until the Service drops this pod, then for open transactions. The image's stop
              # signal terminates the remaining sessions.
              exec:
                command:
                  - sh
                  - -c
                  - sleep {{ .Values.shutdown.delaySeconds }}; timeout {{ .Values.shutdown.timeoutSeconds }} pgpool -m smart stop
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - { name: etc, mountPath: /opt/pgpool/etc }
            - { name: run, mountPath: /run/pgpool }
            - { name: work, mountPath: /var/lib/pgpool }
            - { name: config, mountPath: /etc/pgpool, readOnly: true }
            {{- /* Whole directories, because the kubelet does not update a subPath. */}}
            {{- range $name, $_ := $secrets }}
            - { name: {{ $name }}, mountPath: /run/secrets/{{ $name }}, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.extraContainers }}
        {{- include "pgpool.containers" (dict "containers" . "defaults" $defaults) | trim | nindent 8 }}
        {{- end }}
      volumes:
        - { name: etc, emptyDir: {} }
        - { name: run, emptyDir: {} }
        {{- if not (include "pgpool.isPersistent" .) }}
        - { name: work, emptyDir: {} }
        {{- end }}
        - name: config
          configMap: { name: {{ include "pgpool.fullname" . }} }
        {{- range $name, $secret := $secrets }}
        - name: {{ $name }}
          secret:
            # 0440: pgpool warns about a world-readable key.
            defaultMode: 288
            {{- toYaml $secret | nindent 12 }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if include "pgpool.isPersistent" . }}
  volumeClaimTemplates:
    - metadata: { name: work }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with (.Values.persistence).storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ (.Values.persistence).size | default "1Gi" | quote }} }
  {{- end }}
