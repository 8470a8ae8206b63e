# TLS on all connections, with certificates of cert-manager. Not for a cluster
# that runs without TLS, see docs/operations/security.md. With your own overlay:
#   resources: [../production]
#   components: [../../components/tls]
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources:
  - access.yaml
  - certificates.yaml

configurations:
  - name-references.yaml

patches:
  - path: statefulset.yaml
  - target:
      kind: Service
    patch: |
      - op: remove
        path: /spec/ports/0/appProtocol

# The base's labels, for the resources added here. Only pods have the label "version".
labels:
  - pairs:
      app.kubernetes.io/name: cacheservice
      app.kubernetes.io/instance: cacheservice
      app.kubernetes.io/component: cache
      app.kubernetes.io/part-of: cacheservice
