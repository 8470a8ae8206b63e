"""gRPC over HTTP/2 without grpcio, for servers and clients. Only rpc/ may import this package.

grpcio passes each message between threads, which costs several times as much as executing a batch. This
package passes a message from the socket to its receiver within one callback. The peer may be any gRPC
implementation. A "turn" is one iteration of the event loop.

The layers, from the bottom: frames, connection, protocol, then channel and server.

gRPC's interoperability tests and h2spec check it; see tests/e2e/rpc.
"""
