"""The default gRPC server, on top of http2/. It adds memory budgets, fair queueing and load shedding.

All unary calls take one way through `builtin`, so flow control, resets, deadlines and draining have one
implementation. For a method on one key, that way is compiled code from the frame to the gateway and back, and
has no task or timer of its own, even if the call is forwarded. A call whose trace is exported runs in a task.
Work that calls have in common is done once:

- Headers. Our decoder of HPACK, the compression of headers, remembers the last value of each name on a
  connection. It decodes only what differs, such as `grpc-timeout`, `traceparent` and `x-request-id`. A
  `traceparent` is parsed only for a span or a line in the log.
- Dispatch. A few headers decide whether a call is served: its method, encoding and credentials. Once a
  connection has had them accepted, they lead straight to the method, until the access file changes. The
  gateway still checks each call's credentials, keys and rate.
- Scheduling. The fair queue begins calls for 2 ms in each turn of the event loop. A call that is small and
  alone on its connection counts with the time that it takes, and any other with the average. They then travel
  together.

A call with accepted headers, whose request of up to 16 KiB arrives in the same read, begins without a stream,
and borrows its method's call object. It opens the stream and keeps the object only if it has to queue, waits
for another node, fails, or has a response that cannot leave at once in one frame.
"""
