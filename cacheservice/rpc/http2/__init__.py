"""gRPC over HTTP/2 without grpcio: a node's server, and the calls of clients and nodes.

grpcio passes each message from thread to thread on both sides. That costs several times as much as answering
a batch, and an empty call takes twice as long as here. This package passes a message from the socket to its
receiver within one callback. Either end may be other software that speaks gRPC.

    frames <- stream <- connection <- protocol <- channel, server
"""
