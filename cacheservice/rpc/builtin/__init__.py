"""The default gRPC server, on top of http2/. It adds memory budgets, fair queueing and load shedding."""
