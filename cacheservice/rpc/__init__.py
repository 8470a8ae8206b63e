"""gRPC for servers and callers. Nothing here is specific to caches.

server.py and channel.py are the interface. builtin/ and grpcio.py are the two servers. http2/ is private.

Work that is repeated faster than it can finish never ends, so no caller gives up a handshake in order to
begin another:

- A caller waits a second for a TCP connection, and then 20 seconds for TLS and HTTP/2, as in gRPC's backoff
  protocol. The attempt outlives the calls that wait for it.
- A late response usually moves calls to a new connection, since a proxy may have lost the old one. But if the
  old one took over a quarter of a second to open, the peer is busy. It may then be silent for four times as
  long as that, up to five seconds.
- After a failed attempt, a node pauses for ten times as long as that took, between 0.1 and 1 s, with jitter.
- Nodes offer `cacheservice-peer` beside `h2` in ALPN. The acceptor finds that in the ClientHello before it
  does any cryptography, and lets them go first. It proves nothing, and gives no rights.
- The acceptor runs one step of one handshake in each iteration of the event loop. The loop's own TLS cannot
  be paced so, and is replaced on all connections.
"""
