# The base with TLS: kubectl apply -k deploy/k8s/tls
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
components:
  - ../components/tls
