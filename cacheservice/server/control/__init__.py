"""The gRPC services for operators and other nodes. Unlike front ends, they expose the node's internals."""
