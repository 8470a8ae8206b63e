# Made by deploy/k8s/size.sh 1664Mi
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: cacheservice
    behavior: merge
    literals:
      - CACHESERVICE_MEMORY_LIMIT=1664Mi
      - CACHESERVICE_DRAIN_SECONDS=800
      - CACHESERVICE_WARMUP_TIMEOUT_SECONDS=2400
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: cacheservice
      spec:
        template:
          spec:
            terminationGracePeriodSeconds: 830
            containers:
              - name: cacheservice
                resources:
                  requests:
                    memory: 1664Mi
                  limits:
                    memory: 1664Mi
