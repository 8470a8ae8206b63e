# Port 6379, which speaks the Redis protocol (docs/reference/redis-protocol.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

configMapGenerator:
  - name: cacheservice-redis
    files: [settings.toml]

patches:
  - path: ports.yaml
  # Admits the same clients as the gRPC port, if the overlay has this policy.
  - target:
      kind: NetworkPolicy
      name: cacheservice-clients
    patch: |
      - op: add
        path: /spec/ingress/0/ports/-
        value: {port: 6379, protocol: TCP}
