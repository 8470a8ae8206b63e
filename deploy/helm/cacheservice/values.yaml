# Number of pods. With null, the StatefulSet starts with one pod, and `kubectl scale` or an autoscaler sets the number;
# no upgrade or rollback changes it. Give a number only if you scale through this value alone: Helm 4 refuses to
# overwrite a number that something else has set (docs/operations/kubernetes.md).
replicas: null

# Memory for the entries of one pod, in MiB or GiB. The container's memory limit and the handoff timeouts are
# derived from it.
maxMemory: 1GiB

# CPU that is reserved for each pod. A node uses one core at most. There is no limit, which would cost latency.
cpu: 500m

# All other settings, by their names in docs/reference/settings.md in lower case. Pods are replaced one by one after a change.
#   settings:
#     policy: adaptive
#     default_ttl_seconds: 3600
#     namespaces:
#       session: {max_ttl_seconds: 86400}
settings:
  policy: lru
  replication_factor: 2
  # The gRPC server: builtin or grpcio (docs/design/transports.md).
  # transport: builtin

# A volume for each pod, with snapshots of its entries: the cache has them again after all pods were gone
# (docs/operations/persistence.md, which also says how to turn this on for a release that exists).
persistence:
  enabled: false
  # Four times maxMemory: two snapshots, the next one, and a share of the volume that stays free. Like the class, it
  # counts when the volumes are created; an upgrade that changes it is refused.
  size: 4Gi
  # Empty for the cluster's default storage class.
  storageClass: ""

image:
  repository: cacheservice
  # By default the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent

# With TLS, callers need a certificate. A running cluster cannot be switched: install a second one.
tls:
  enabled: false
  # A secret with ca.crt, tls.crt and tls.key. By default cert-manager creates one, with a CA for this release alone.
  secretName: ""
  # Name that the nodes' certificate contains.
  serverName: cacheservice
  # A secret with access.toml, which says who may do what (docs/operations/security.md). Without one, callers may use all keys;
  # with a secretName of your own, they may then do everything that a node may.
  accessSecret: ""

# Restricts who can connect, if the cluster's network plugin supports that.
networkPolicy:
  enabled: true
  # Callers, as in a NetworkPolicy. By default all pods of the same namespace. For all pods of the cluster:
  #   clients:
  #     - namespaceSelector: {}
  clients:
    - podSelector: {}
  # Allowed destinations besides other nodes and DNS, as rules of a NetworkPolicy. For a collector:
  #   extraEgress:
  #     - to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  #       ports: [{port: 4318, protocol: TCP}]
  extraEgress: []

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

# Further variables, as in a container. To push metrics and traces (the collector needs networkPolicy.extraEgress, too):
#   extraEnv:
#     - {name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://collector.monitoring:4318"}
extraEnv: []

# Only for clusters that already run with another id: pods with a new one would not join them. By default
# NAMESPACE.HEADLESS-SERVICE, which is unique.
clusterId: ""

# Replaces the names that are made of release and chart.
fullnameOverride: ""

# As in a pod.
imagePullSecrets: []
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
podAnnotations: {}
podLabels: {}
