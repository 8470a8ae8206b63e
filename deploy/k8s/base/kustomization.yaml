apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - serviceaccount.yaml
  - services.yaml
  - statefulset.yaml
  - pdb.yaml

# The name gets a checksum of the contents, so that pods are replaced after a
# change. An overlay changes single settings with `behavior: merge`.
configMapGenerator:
  - name: cacheservice
    envs: [settings.env]

# The pod's memory, and the times that follow from it: see ../size.sh.
components:
  - size

configurations:
  - name-references.yaml

# Selectors are written out in the resources and immutable on a live
# StatefulSet, so these labels stay out of them.
labels:
  - pairs:
      app.kubernetes.io/name: cacheservice
      app.kubernetes.io/instance: cacheservice
      app.kubernetes.io/version: "0.3.0"  # change together with the image tag
      app.kubernetes.io/component: cache
      app.kubernetes.io/part-of: cacheservice
    includeSelectors: false
    includeTemplates: true
