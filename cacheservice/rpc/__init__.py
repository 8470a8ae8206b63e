"""gRPC for servers and callers. Nothing here is specific to caches.

server.py and channel.py are the interface. builtin/ and grpcio.py are the two servers. http2/ is private.
"""
