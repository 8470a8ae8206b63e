# One small pod, for kind, minikube and the like: kubectl apply -k
# deploy/k8s/overlays/dev
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
components:
  - size
  - ../../components/metrics
configMapGenerator:
  - name: cacheservice
    behavior: merge
    literals: [CACHESERVICE_INITIAL_PODS=0]
patches:
  - path: statefulset.yaml
