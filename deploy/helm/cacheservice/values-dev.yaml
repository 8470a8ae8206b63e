# One small pod, for kind, minikube and the like: helm install cache deploy/helm/cacheservice -f .../values-dev.yaml
memory: 256Mi
settings:
  # Remove this if you add pods, or the loss of pod 0's volume can begin journaled keys anew.
  initial_pods: [0]
resources:
  requests:
    cpu: 50m
networkPolicy:
  enabled: false
