# Made by deploy/k8s/size.sh 64MiB
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: cacheservice
    behavior: merge
    literals:
      - CACHESERVICE_MAX_MEMORY=64MiB
      - CACHESERVICE_DRAIN_SECONDS=40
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
            terminationGracePeriodSeconds: 70
            containers:
              - name: cacheservice
                resources:
                  requests:
                    memory: 384Mi
                  limits:
                    memory: 384Mi
