# One small pod, for kind, minikube and the like: helm install cache deploy/helm/cacheservice -f .../values-dev.yaml
maxMemory: 64MiB
settings:
  initial_pods: [0]
resources:
  requests:
    cpu: 50m
networkPolicy:
  enabled: false
