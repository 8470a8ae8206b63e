"""gRPC methods on top of http2/. Nothing here is specific to caches."""
