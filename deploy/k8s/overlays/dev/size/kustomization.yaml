# Made by deploy/k8s/size.sh 256Mi
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: cacheservice
    behavior: merge
    literals:
      - CACHESERVICE_MEMORY_LIMIT=256Mi
      - CACHESERVICE_DRAIN_SECONDS=100
      - CACHESERVICE_WARMUP_TIMEOUT_SECONDS=600
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: cacheservice
      spec:
        template:
          spec:
            terminationGracePeriodSeconds: 130
            containers:
              - name: cacheservice
                resources:
                  requests:
                    memory: 256Mi
                  limits:
                    memory: 256Mi
