"""Near cache: copies of entries in the client's own process.

A client that routes by the ring gets its copies from their primaries, under leases: `Holder` decides what to
ask for, and a `HoldStream` to each node applies the grants and recalls. clients/conformance/PROTOCOL.md has
the rules. A client with `routing="proxy"` has tracked/ instead. Both keep their copies in `Copies`, and the
commands see either as `NearReads`.
"""
