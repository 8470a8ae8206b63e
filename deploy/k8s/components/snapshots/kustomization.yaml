# A volume for each pod, from which the cache starts again after all pods were
# gone (docs/operations/persistence.md). With your own overlay:
#   resources: [../production]
#   components: [../../components/snapshots]
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  - path: statefulset.yaml

configMapGenerator:
  - name: cacheservice
    behavior: merge
    literals: [CACHESERVICE_DATA_DIR=/data]
