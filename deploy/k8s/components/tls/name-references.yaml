# Declares the name references in cert-manager's objects for kustomize. Each secret is named after its certificate,
# so that it gets the same prefix.
nameReference:
  - kind: Issuer
    group: cert-manager.io
    fieldSpecs:
      - kind: Certificate
        group: cert-manager.io
        path: spec/issuerRef/name
  - kind: Certificate
    group: cert-manager.io
    fieldSpecs:
      - kind: Certificate
        group: cert-manager.io
        path: spec/secretName
      - kind: Issuer
        group: cert-manager.io
        path: spec/ca/secretName
      - kind: StatefulSet
        group: apps
        path: spec/template/spec/volumes/secret/secretName
