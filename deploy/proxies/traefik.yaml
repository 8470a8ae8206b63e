# Dynamic configuration for Traefik 3.7. Start it with --entryPoints.cacheservice.address=:7700.
http:
  routers:
    cacheservice:
      rule: PathPrefix(`/`)
      service: nodes
      middlewares: [again]
  middlewares:
    again:
      retry: {attempts: 3}
  services:
    nodes:
      loadBalancer:
        healthCheck: {mode: grpc, interval: 500ms, timeout: 1s}
        servers:
          - url: h2c://10.0.0.1:7700
          - url: h2c://10.0.0.2:7700
          - url: h2c://10.0.0.3:7700
