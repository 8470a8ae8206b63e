# Port 7710, with /metrics for Prometheus and a page about the cluster
# (docs/operations/monitoring.md). It has no TLS and asks for no password: the production
# overlay has a NetworkPolicy for it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  - path: statefulset.yaml
