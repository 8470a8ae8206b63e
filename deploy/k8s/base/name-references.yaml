# Makes kustomize apply name prefixes to the headless Service's name where the pods read it.
nameReference:
  - kind: Service
    version: v1
    fieldSpecs:
      - kind: StatefulSet
        group: apps
        path: spec/template/metadata/annotations/headless-service
