# For Envoy 1.40. Keep max_retries: by default Envoy repeats only three calls at a time, and fails the others.
static_resources:
  listeners:
    - address:
        socket_address: {address: 0.0.0.0, port_value: 7700}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: cacheservice
                codec_type: HTTP2
                stream_idle_timeout: 0s
                route_config:
                  virtual_hosts:
                    - name: cacheservice
                      domains: ["*"]
                      routes:
                        - match: {prefix: /}
                          route:
                            cluster: nodes
                            timeout: 0s
                            retry_policy:
                              retry_on: refused-stream,connect-failure
                              num_retries: 3
                              host_selection_retry_max_attempts: 3
                              retry_host_predicate:
                                - name: previous_hosts
                                  typed_config:
                                    "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
  clusters:
    - name: nodes
      type: STATIC
      connect_timeout: 1s
      circuit_breakers: {thresholds: [{max_retries: 1024}]}
      common_lb_config: {healthy_panic_threshold: {value: 0}}
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: {http2_protocol_options: {}}
      health_checks:
        - timeout: 1s
          interval: 0.5s
          no_traffic_interval: 0.5s
          healthy_threshold: 1
          unhealthy_threshold: 1
          grpc_health_check: {}
      load_assignment:
        cluster_name: nodes
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: 10.0.0.1, port_value: 7700}}}
              - endpoint: {address: {socket_address: {address: 10.0.0.2, port_value: 7700}}}
              - endpoint: {address: {socket_address: {address: 10.0.0.3, port_value: 7700}}}
