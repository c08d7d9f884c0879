apiVersion: v2
name: pgpool
description: Connection pooling and read load balancing for PostgreSQL
type: application
version: 0.7.0
appVersion: 0.7.0
# peer_id comes from the pod index label, which Kubernetes 1.28 added.
kubeVersion: ">=1.28.0-0"
keywords: [postgresql, connection-pooling, pgbouncer, pgpool]
