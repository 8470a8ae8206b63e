# The recommended setting (docs/operations/kubernetes.md), which `make soak` tests. It needs cert-manager:
#   helm install cacheservice deploy/helm/cacheservice -f .../values-production.yaml
replicas: 3
# If you raise it, make persistence.size four times as large.
maxMemory: 1GiB

# The chart's access file lets applications use all keys, but not act as nodes or operators.
# To give each application keys of its own, set tls.accessSecret (docs/operations/security.md).
tls:
  enabled: true

persistence:
  enabled: true
  size: 4Gi

metrics:
  enabled: true

# Database 1 is for caches, 2 for sessions, and 15 for jobs. Database 0 has the keys of gRPC callers.
redis:
  enabled: true
  placement: spread
  # Each of these gets colocate = true, share = 0.2 and policy = "noeviction".
  queueDatabases: [15]

settings:
  # For Celery and most locks and rate limiters.
  redis_scripts: true
  namespaces:
    # Sessions and jobs cannot be loaded again. With a journal, they survive a crash of all pods. With a share
    # too, the default policy is noeviction: a full database refuses writes, and evicts nothing.
    "@db2": {journal: write, share: 0.2}
    "@db15": {journal: write}
