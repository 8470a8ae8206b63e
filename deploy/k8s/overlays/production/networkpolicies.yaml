# What nodes need: each other, and DNS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cacheservice-nodes
spec:
  podSelector:
    matchLabels: &selector
      app.kubernetes.io/name: cacheservice
      app.kubernetes.io/instance: cacheservice
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: *selector
      ports:
        - {port: 7700, protocol: TCP}
  egress:
    - to:
        - podSelector:
            matchLabels: *selector
      ports:
        - {port: 7700, protocol: TCP}
    # At any address: a DNS cache on the machine is no pod. OpenShift's pods
    # listen on 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
---
# Who else may call: all pods of this namespace. Policies add up, so an overlay
# can replace this one without regard to the nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cacheservice-clients
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: cacheservice
      app.kubernetes.io/instance: cacheservice
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - {port: 7700, protocol: TCP}
---
# Who may read the metrics and the page: Prometheus, in this namespace or in
# "monitoring". Not by matchLabels, to which `includeSelectors` would add the
# labels of the cache.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cacheservice-metrics
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: cacheservice
      app.kubernetes.io/instance: cacheservice
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: &prometheus
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [prometheus]}
        - podSelector: *prometheus
          namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: 7710, protocol: TCP}
