# One small pod, for kind, minikube and the like: kubectl apply -k
# deploy/k8s/overlays/dev
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
components:
  - size
  - ../../components/metrics
patches:
  - path: statefulset.yaml
