# Made by deploy/k8s/size.sh 1GiB
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: cacheservice
    behavior: merge
    literals:
      - CACHESERVICE_MAX_MEMORY=1GiB
      - CACHESERVICE_DRAIN_SECONDS=520
      - CACHESERVICE_WARMUP_TIMEOUT_SECONDS=1560
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: cacheservice
      spec:
        template:
          spec:
            terminationGracePeriodSeconds: 550
            containers:
              - name: cacheservice
                resources:
                  requests:
                    memory: 1664Mi
                  limits:
                    memory: 1664Mi
