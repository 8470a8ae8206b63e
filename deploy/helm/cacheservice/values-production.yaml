# The recommended setting (docs/operations/kubernetes.md), which `make soak` tests. It needs cert-manager and three machines:
#   helm install cacheservice deploy/helm/cacheservice -f .../values-production.yaml
#   kubectl scale statefulset/cacheservice --replicas 3
# The number of pods is not in these values, so that no upgrade or rollback undoes what you or an autoscaler have set.

# Of each pod, which then holds about 1,700 MiB of entries. If you raise it, make persistence.size three times as much.
memory: 2304Mi

# The chart's access file lets applications use all keys, but not act as nodes or operators.
# To give each application keys of its own, set tls.accessSecret (docs/operations/security.md).
tls:
  enabled: true

persistence:
  enabled: true
  size: 6Gi

# Kubernetes never moves a pod back, so a drained one waits for a machine instead of joining another pod for good.
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: DoNotSchedule
    # Otherwise a tainted machine, such as the control plane, counts as empty, and no other may get a second pod.
    nodeTaintsPolicy: Honor
    # Two machines are not enough while the third is drained or replaced.
    minDomains: 3
  - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway}

metrics:
  enabled: true

# Database 1 is for caches, 2 for sessions, and 15 for jobs. Database 0 has the keys of gRPC callers.
redis:
  enabled: true
  placement: spread
  # Each of these gets colocate = true, share = 0.2 and policy = "noeviction".
  queueDatabases: [15]

settings:
  # A new cluster becomes ready once these pods run.
  initial_pods: [0, 1, 2]
  # How many loads your database bears at a time. Without it, a cold start can overload the database. `cacheservice stats`
  # suggests a number. Callers beyond it may use expired values (docs/guides/protecting-the-database.md).
  # max_concurrent_loads: 24
  # stale_if_error_seconds: 3600
  # For Celery and most locks and rate limiters.
  redis_scripts: true
  namespaces:
    # Sessions and jobs cannot be loaded again. With a journal, they survive a crash of all pods. With a share
    # too, the default policy is noeviction: a full database refuses writes, and evicts nothing.
    # The zeros keep times to live that you set for caches away from them.
    "@db2": {journal: write, share: 0.2, default_ttl_seconds: 0, max_ttl_seconds: 0}
    "@db15": {journal: write, default_ttl_seconds: 0, max_ttl_seconds: 0}
