"""Caches the responses of a gRPC service as its proto files declare. See docs/guides/grpc-services.md."""

from cacheservice.contrib.grpc.interceptors import AsyncCacheInterceptor, CacheInterceptor
from cacheservice.v1.options_pb2 import CachePolicy, InvalidationPolicy

__all__ = ["AsyncCacheInterceptor", "CacheInterceptor", "CachePolicy", "InvalidationPolicy"]
