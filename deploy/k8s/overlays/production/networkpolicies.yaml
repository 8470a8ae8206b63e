# Allows traffic between nodes, and DNS.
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
    # Any destination, because a node-local DNS cache is not a pod. OpenShift's DNS pods listen on 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
---
# Admits all pods of this namespace as clients. Policies are additive, so an overlay can replace this one without
# affecting traffic between nodes.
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
# Admits Prometheus, in this namespace or in "monitoring", to the metrics and the status page. It avoids
# matchLabels, to which `includeSelectors` would add the cache's labels.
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
