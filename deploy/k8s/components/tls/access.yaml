# Access rules; see docs/operations/security.md. Nodes reload them without a restart.
apiVersion: v1
kind: Secret
metadata:
  name: cacheservice-access
stringData:
  access.toml: |
    [nodes]
    certificates = ["cacheservice"]

    # All other callers with a certificate of the CA may use all keys, but are neither nodes nor operators.
    [applications."*"]
    read = [""]
    write = [""]
    invalidate = [""]
