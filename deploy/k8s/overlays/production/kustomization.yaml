# The base, closed to other namespaces: kubectl apply -k
# deploy/k8s/overlays/production. The Helm chart makes the same by default.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
  - networkpolicies.yaml
components:
  - ../../components/metrics

# The base's labels, for the resources added here. Only pods have the label "version".
labels:
  - pairs:
      app.kubernetes.io/name: cacheservice
      app.kubernetes.io/instance: cacheservice
      app.kubernetes.io/component: cache
      app.kubernetes.io/part-of: cacheservice
