# For a parent chart whose dependency has `condition: cacheservice.enabled`.
enabled: true

# Number of pods; run three or more. With null, the StatefulSet starts with one pod, and `kubectl scale` or an
# autoscaler sets the number; no upgrade or rollback changes it. Give a number only if you scale through this value
# alone: Helm 4 refuses to overwrite a number that something else has set (docs/operations/kubernetes.md).
# With volumes and journal=write or strict namespaces, a new release needs 3 or more, or settings.initial_pods.
replicas: null

# The memory of one pod, such as 512Mi or 4Gi: its request and its limit. Evictable entries get what the process leaves
# of it: with the production values about 74 % of 2304Mi, or 41 % of 512Mi (docs/operations/memory.md). The handoff
# timeouts are derived from it, for 2 MiB a second: a stop may take 800 seconds with this default, and at most an hour.
memory: 1664Mi

# Instead of `memory`: a fixed limit for entries alone. The pod then gets enough for these and for all of max_connections.
maxMemory: null

# As in a container. A memory limit here, in Mi or Gi, replaces `memory`, and so does a higher request.
# A node uses one core at most. A CPU limit would cost latency.
resources:
  requests:
    cpu: 500m

# All other settings, by their names in docs/reference/settings.md in lower case. Pods are replaced one by one after a change.
#   settings:
#     policy: adaptive
#     default_ttl_seconds: 3600
#     namespaces:
#       session: {max_ttl_seconds: 86400}
# With a default or maximum time to live at the top, each journaled, strict or noeviction namespace must state its own (0 for none).
settings:
  policy: lru
  replication_factor: 2
  # How many loads your database bears at a time. Without it, a cold start can overload the database. `cacheservice stats`
  # suggests a number. Callers beyond it may use expired values (docs/guides/protecting-the-database.md).
  # max_concurrent_loads: 24
  # stale_if_error_seconds: 3600
  # Pods that are cut off from most others, or start without them, serve possibly outdated values after some seconds.
  # To refuse all calls instead, give a majority of the pods here (docs/operations/runbook.md).
  # min_members: 2
  # With persistence: how long the others delay rebalancing for a pod that restarts; by default 120, plus 180 for each GiB of
  # max_memory, or of the entries if they take more. With 0, a stopping pod hands over all its entries instead
  # (docs/operations/restarts.md).
  # restart_seconds: 300
  # Stampede protection for Redis clients, here or for a namespace (docs/reference/redis-protocol.md).
  # redis_load_wait_seconds: 0.5
  # The longest lag of your database replicas, here or for a namespace (docs/guides/follow.md#loading-from-database-replicas).
  # settle_seconds: 5
  # The share of hits that are compared with the database, here or for a namespace (docs/guides/hit-ratio-and-staleness.md).
  # verify: 0.001
  # The gRPC server: builtin or grpcio (docs/design/transports.md).
  # transport: builtin

# A volume for each pod, with snapshots of its entries: the cache has them again after all pods were gone
# (docs/operations/persistence.md). To turn this on for a release that exists, see docs/operations/kubernetes.md#volumes.
persistence:
  enabled: false
  # 2.5 times `memory`, or 3 times with a journal, lets entries have all unused memory: a node holds no more than its
  # volume can snapshot twice, with a share that stays free. Like the class, the size counts when the volumes are
  # created; an upgrade that changes it is refused.
  size: 4Gi
  # Refuses a size below the minimum: 2.5 times max_memory, or 3.5 times with a journal. Turn it off if you have expanded
  # the volume claims of an existing release (kubectl edit pvc), whose `size` cannot change.
  checkSize: true
  # Empty for global.storageClass, or else the cluster's default.
  storageClass: ""

# As in a StatefulSet: Retain or Delete. With Delete, uninstalling or scaling to 0 deletes the only copies of all entries.
persistentVolumeClaimRetentionPolicy:
  whenDeleted: Retain
  whenScaled: Retain

# Runs `cacheservice backup` on a schedule (docs/operations/kubernetes.md).
backup:
  enabled: false
  # Number of files to keep. Older ones are deleted only after a backup has succeeded.
  keep: 7
  # Age of the latest backup at which the alert CacheserviceBackupOld fires. Change it with the schedule.
  maxAgeHours: 26
  cronjob:
    # As in a CronJob and its Job.
    schedule: "@daily"
    timeZone: ""
    activeDeadlineSeconds: 7200
    # Added to those at the top level. In a service mesh, ask for a native sidecar here: a classic one never exits,
    # so the job would never finish.
    podAnnotations: {}
    podLabels: {}
    resources:
      requests: {cpu: 100m, memory: 512Mi}
      limits: {memory: 512Mi}
    storage:
      # By default the chart creates a claim, which stays after `helm uninstall`, but not if the namespace is deleted.
      existingClaim: ""
      # Room for keep + 1 files. Each has all entries once, compressed.
      size: 16Gi
      storageClass: ""

# The nodes' PodDisruptionBudget. Give one of the two limits. The default is maxUnavailable: 1, because two pods that are
# drained at once could hold both copies of an entry.
pdb:
  create: true
  minAvailable: ""
  maxUnavailable: ""

image:
  repository: cacheservice
  # By default the chart's appVersion. Quote tags such as "1.0", "1.10" or "007", which YAML would change.
  tag: ""
  # Such as sha256:0123... It replaces the tag.
  digest: ""
  pullPolicy: IfNotPresent

# The Service that applications call, on port 7700. Callers outside the cluster need an ipBlock in
# networkPolicy.clients, and should use TLS.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  annotations: {}
  # As in a Service. Empty values and 0 leave the choice to Kubernetes.
  clusterIP: ""
  nodePort: 0
  externalTrafficPolicy: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

# With TLS, callers need a certificate. A running cluster cannot be switched: install a second one.
tls:
  enabled: false
  # A secret with ca.crt, tls.crt and tls.key. By default cert-manager creates one, with a CA for this release alone.
  # Two releases accept each other's certificates only if they share a secret or an issuer.
  secretName: ""
  # Name that the nodes' certificate contains.
  serverName: cacheservice
  # Further names in it, such as that of a load balancer. It always has those of the Service.
  serverAltDNSNames: []
  # An issuer of your own instead of the release's CA, as in a Certificate: {name: cache-ca, kind: ClusterIssuer}.
  # Whoever can get a certificate for serverName from it can act as a node.
  issuerRef: {}
  # The CAs that pods trust, instead of the ca.crt beside their certificate: an existing Secret or ConfigMap, and the key in it.
  caBundle:
    secretName: ""
    configMapName: ""
    key: ca.crt
  # A secret with access.toml, which says who may do what (docs/operations/security.md). Without one, callers may use all keys,
  # and only a certificate for serverName makes a node or an operator.
  accessSecret: ""

# Replication between regions, each of which is a release (docs/operations/regions.md). What is replicated is set by
# settings.namespaces.NAME.regions.
regions:
  # This region's name.
  name: ""
  # All other regions, by name.
  #   peers:
  #     us:
  #       address: cache.us.example.com:7700
  #       # For TLS, a secret with that region's ca.crt, and with the credentials that it accepts from this one.
  #       secretName: cache-us
  #       # certificate (tls.crt and tls.key in the secret), token (token), or both.
  #       credentials: [certificate]
  #       # That region's tls.serverName; by default the same as here.
  #       serverName: cacheservice
  peers: {}
  # The Service NAME-regions, which the other regions call. It has the same fields as `service`.
  service:
    type: ClusterIP

# Restricts who can connect, if the cluster's network plugin supports that.
networkPolicy:
  enabled: true
  # Callers, as in a NetworkPolicy. By default all pods of the same namespace. For all pods of the cluster:
  #   clients:
  #     - namespaceSelector: {}
  clients:
    - podSelector: {}
  # The pods and load balancers of regions.peers, as in a NetworkPolicy:
  #   regions:
  #     - ipBlock: {cidr: 10.2.0.0/16}
  regions: []
  # Allowed destinations besides other nodes and DNS, as rules of a NetworkPolicy. For a collector:
  #   extraEgress:
  #     - to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  #       ports: [{port: 4318, protocol: TCP}]
  extraEgress: []

# Port 6379, which speaks the Redis protocol (docs/reference/redis-protocol.md), with the same TLS, access rules and
# networkPolicy.clients as gRPC.
redis:
  enabled: false
  # Required with the port. With `colocated`, each database behaves like one Redis, and has the memory and the core of one pod:
  # for a cluster that only replaces a Redis. With `spread`, keys use all pods, but most transactions and scripts need keys with
  # one hash tag: for gRPC callers, whose keys are in database 0, and for caches. Scripts also need settings.redis_scripts=true.
  placement: ""
  # The HOST:PORT that clients for Redis Cluster and Sentinel are told; by default that of the Service. Set it if they are
  # outside Kubernetes, and with TLS add the host to tls.serverAltDNSNames.
  advertise: ""
  # Databases that are colocated although the placement is `spread`. For the reverse, set settings.namespaces.@db1.colocate=false.
  colocatedDatabases: []
  # Colocated databases for job queues. Each has a fifth of max_memory, and refuses writes instead of evicting jobs.
  # They inherit no default or maximum time to live.
  # To change that fraction, set settings.namespaces.@db15.share.
  queueDatabases: [15]
  # A password for this port without TLS, as inside a service mesh: the name of an existing Secret, and the key in it
  # (docs/operations/security.md). The gRPC port asks for none, so networkPolicy.clients then reach only port 6379.
  passwordSecret:
    name: ""
    key: password
  # With a password: lets clients reach the gRPC port all the same, where they have full access without it.
  openGrpc: false

# Port 7710, with /metrics for Prometheus and a page about the cluster (docs/operations/monitoring.md). It has no TLS and asks for no
# password. It shows the names of namespaces and callers, and keys only with settings.http_keys=shown.
metrics:
  enabled: true
  # Who may connect, as in a NetworkPolicy; without networkPolicy.enabled everybody may. By default Prometheus, in the
  # same namespace or in "monitoring". With [] only `kubectl port-forward` reaches the port.
  scrapers:
    - podSelector: &prometheus
        matchExpressions:
          - {key: app.kubernetes.io/name, operator: In, values: [prometheus]}
    - podSelector: *prometheus
      namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}
  # The label `job` of this release's metrics, which no other cluster may share. By default NAMESPACE/STATEFULSET.
  job: ""
  # For the Prometheus operator. Enable either this or serviceMonitor.
  podMonitor: &monitor
    enabled: false
    # By default the release's.
    namespace: ""
    # Labels by which Prometheus selects the object. kube-prometheus-stack expects `release: ITS-RELEASE-NAME`.
    additionalLabels: {}
    annotations: {}
    # As in an endpoint of a PodMonitor. The alerts expect an interval of at most 30s.
    interval: 30s
    scrapeTimeout: ""
    relabelings: []
    metricRelabelings: []
  serviceMonitor: *monitor
  # The alerts of monitoring/alerts.yaml, for this release alone.
  prometheusRule:
    enabled: false
    namespace: ""
    additionalLabels: {}
    annotations: {}
    # Labels for each of these alerts, such as `team: shop`.
    additionalRuleLabels: {}
    # The address at which your team reads docs/operations/runbook.md, such as in your copy of the repository. Each
    # alert's `runbook_url` adds the anchor of its entry. Without an address, it has that path.
    runbookUrl: ""
    # Names of alerts to leave out, such as CacheserviceNodesGone.
    disabled: []
    # Further rules, as in a PrometheusRule. Helm does not expand templates in them.
    rules: []
  # monitoring/dashboard.json as a ConfigMap, with the label that the sidecar of Grafana's chart looks for. That sidecar
  # must watch the namespace.
  dashboard:
    enabled: false
    namespace: ""
    additionalLabels:
      grafana_dashboard: "1"
    annotations: {}

# The pod of `helm test`, which runs `cacheservice ping`, and its NetworkPolicy rules. Leave it off with
# `helm template | kubectl apply`, which would start it at once.
tests:
  enabled: false
  # Added to those at the top level.
  podAnnotations: {}
  podLabels: {}

# Pause of a rolling update after each pod is ready, so that a pod that crashes at once stops the update. It need not
# grow with `memory`: a pod is ready only when it has its entries. Kubernetes 1.31.4 ignores it; 1.34.3 does not.
minReadySeconds: 10

# Timing of the probes, as in a container. They call the gRPC health service.
startupProbe:
  enabled: true
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 30
livenessProbe:
  enabled: true
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 3
readinessProbe:
  # Must stay on: otherwise a rolling update would stop pods while others still lack their entries.
  enabled: true
  periodSeconds: 5
  timeoutSeconds: 2
  failureThreshold: 2

# Of the pod and of its container. Both meet the Pod Security Standard "restricted". Remove a field with null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  # The group that may read the TLS key, and write to the volume.
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

global:
  # Replaces the registry in image.repository, or is put before a repository that names none.
  imageRegistry: ""
  # Names of secrets, in addition to imagePullSecrets.
  imagePullSecrets: []
  # The class of the volumes that name none. Parent charts use either name; the first counts.
  storageClass: ""
  defaultStorageClass: ""
  compatibility:
    openshift:
      # Omits runAsUser, runAsGroup and fsGroup, which OpenShift assigns: auto (on OpenShift), force or disabled.
      # Use force with `helm template`, which cannot ask the cluster.
      adaptSecurityContext: auto

# As in a pod. Without a labelSelector, a constraint counts the pods of this release. The defaults are preferences, so
# that a small or single-zone cluster can run all pods. After a drain, two pods may then stay on one machine.
topologySpreadConstraints:
  - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway}
  - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway}

# Invalidates entries when their rows change in PostgreSQL, MySQL or MariaDB (docs/guides/follow.md).
follow:
  enabled: false
  # With a single follower, the loss of its pod invalidates all mapped entries.
  replicas: 2
  # A Secret with postgres://USER:PASSWORD@HOST/DATABASE, or mysql://...
  urlSecret: {name: "", key: uri}
  # The content of the mapping file.
  mapping: ""
  # A Secret that is mounted at /database, for a URL with sslrootcert=/database/ca.crt or ssl-ca=/database/ca.crt.
  filesSecret: ""
  # The client certificate for the nodes. By default the one that the chart issues.
  tlsSecret: ""
  # Further flags of `cacheservice follow`, such as --max-wal=16GiB or --repeat-after=15s.
  extraArgs: []
  # Added to those at the top level.
  podAnnotations: {}
  podLabels: {}
  # Rules of a NetworkPolicy that lead to the database.
  egress:
    - ports: [{port: 5432, protocol: TCP}, {port: 3306, protocol: TCP}]
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 512Mi}

# Further variables, as in a container. To push metrics and traces (the collector needs networkPolicy.extraEgress, too):
#   extraEnv:
#     - {name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://collector.monitoring:4318"}
extraEnv: []

# Further containers and volumes of the nodes' pods, and further mounts of the node's container.
sidecars: []
extraVolumes: []
extraVolumeMounts: []

# Labels for all objects and pods. Selectors and claim templates, which cannot change, do not get them.
commonLabels: {}

serviceAccount:
  annotations: {}

# The cluster's DNS domain, for the Service's full name in the certificate and in redis.advertise.
clusterDomain: cluster.local

# Only for clusters that already run with another id: pods with a new one would not join them. By default
# NAMESPACE.HEADLESS-SERVICE, which is unique.
clusterId: ""

# Replaces the names that are made of release and chart.
fullnameOverride: ""

# As in a pod, for all pods of the chart. Only the nodes get affinity.podAntiAffinity.
imagePullSecrets: []
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
podAnnotations: {}
podLabels: {}
