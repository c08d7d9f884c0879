# Two pgpools before a primary and a standby that are there already, as the services postgres-primary and
# postgres-standby: kubectl apply -f samples/kubernetes.yaml
#
# The image is that of Containerfile. Each parameter of pgpool.conf is a variable: PGPOOL_PARAMS_PORT is
# `port`. Passwords come from the secret alone.
apiVersion: v1
kind: Secret
metadata:
  name: pgpool
stringData:
  # The role of pgpool's own checks: a member of pg_monitor.
  check-password: change-me
  # A line for each role of your clients, as `pgpool enc` or `pgpool md5` makes them.
  pool_passwd: |
    app:TEXTchange-me
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pgpool
  labels: { app: pgpool }
spec:
  replicas: 2
  selector:
    matchLabels: { app: pgpool }
  strategy:
    # The next one serves before an old one goes.
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  template:
    metadata:
      labels: { app: pgpool }
    spec:
      # For so long clients may bring to its end what they are doing when their pgpool is replaced.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        fsGroup: 999
      containers:
        - name: pgpool
          image: pgpool
          env:
            - { name: PGPOOL_PARAMS_BACKEND_HOSTNAME0, value: postgres-primary }
            - { name: PGPOOL_PARAMS_BACKEND_WEIGHT0, value: "1" }
            - { name: PGPOOL_PARAMS_BACKEND_HOSTNAME1, value: postgres-standby }
            - { name: PGPOOL_PARAMS_BACKEND_WEIGHT1, value: "1" }
            # The Services follow the roles and the operator handles failover, so pgpool never detaches them.
            - { name: PGPOOL_PARAMS_BACKEND_FLAG0, value: "ALWAYS_PRIMARY|DISALLOW_TO_FAILOVER" }
            - { name: PGPOOL_PARAMS_BACKEND_FLAG1, value: DISALLOW_TO_FAILOVER }
            # How soon pgpool notices that a Service leads to another pod.
            - { name: PGPOOL_PARAMS_SR_CHECK_PERIOD, value: "2" }
            # A deleted pod may vanish without closing its connections.
            - { name: PGPOOL_PARAMS_TCP_KEEPALIVES_IDLE, value: "10" }
            - { name: PGPOOL_PARAMS_TCP_KEEPALIVES_INTERVAL, value: "5" }
            - { name: PGPOOL_PARAMS_TCP_USER_TIMEOUT, value: 30s }
            # Neither pgpool knows what clients of the other one write.
            - { name: PGPOOL_PARAMS_READ_CONSISTENCY, value: strict }
            - { name: PGPOOL_PARAMS_HEALTH_CHECK_PERIOD, value: "5" }
            - { name: PGPOOL_PARAMS_SR_CHECK_USER, value: pgpool }
            - { name: PGPOOL_PARAMS_HEALTH_CHECK_USER, value: pgpool }
            - name: PGPOOL_PARAMS_SR_CHECK_PASSWORD
              valueFrom: { secretKeyRef: { name: pgpool, key: check-password } }
            - name: PGPOOL_PARAMS_HEALTH_CHECK_PASSWORD
              valueFrom: { secretKeyRef: { name: pgpool, key: check-password } }
            - { name: PGPOOL_PASSWD_FILE, value: /run/secrets/pgpool/pool_passwd }
          ports:
            - { name: postgres, containerPort: 9999 }
          # A restart mends no server: alive is who takes connections, ready who has a server for them.
          startupProbe:
            tcpSocket: { port: postgres }
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            tcpSocket: { port: postgres }
            periodSeconds: 10
          readinessProbe:
            exec: { command: [container_health] }
            periodSeconds: 5
            timeoutSeconds: 10
          lifecycle:
            preStop:
              # Wait until the Service drops this pod, then for clients. Application pools may never
              # disconnect, so close them cleanly before the grace period ends.
              exec:
                command: [sh, -c, "sleep 5; timeout 45 pgpool -m smart stop || pgpool -m fast stop"]
          resources:
            requests: { cpu: 250m, memory: 256Mi }
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: etc, mountPath: /opt/pgpool/etc }
            - { name: run, mountPath: /run/pgpool }
            - { name: work, mountPath: /var/lib/pgpool }
            - { name: secret, mountPath: /run/secrets/pgpool, readOnly: true }
      volumes:
        - { name: etc, emptyDir: {} }
        - { name: run, emptyDir: {} }
        - { name: work, emptyDir: {} }
        - { name: secret, secret: { secretName: pgpool } }
---
apiVersion: v1
kind: Service
metadata:
  name: pgpool
spec:
  selector: { app: pgpool }
  ports:
    - { name: postgres, port: 5432, targetPort: postgres }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pgpool
spec:
  minAvailable: 1
  selector:
    matchLabels: { app: pgpool }
