"""Combines concurrent operations into batches, and sends them to the nodes that own the keys.

An operation that meets others joins the next batch on the `Exchange` stream. A batch leaves once everything
that was ready in the event loop has run. There is no timer, so batches grow with the load.

Plain reads, writes and deletions travel as columns. All else travels as a list of operations, which take two
to three times as long each. A message can carry several batches. Reads and writes go into separate ones, so
reads do not wait for replicas. Values above 1 MiB, reads that wait for another caller's load, and requests to
all nodes are calls of their own.

Single operations on one key reach its primary in the order in which they were made, as long as the ring stays
the same and the called node owns all keys of their batches. That does not hold with `routing="proxy"` or
`read_preference="nearest"`, before a new client has learned the ring, during a handoff or failover, or
between a call with many keys and a single one. If the order matters, wait for the first operation before you
start the second.

Equal reads that wait for the same message are sent as one row, and each caller gets its own result. Clients
do so for `get` and `get_many`. Nodes do so for the reads of values that they forward for one application,
after checking each caller's rights. Reads with a lease, a ticket or a loader's mark are not joined, and
neither are reads of collections. Only the Python client also lets the callers of `get_or_load` share a row,
and gives its lease to one of them.

A read never joins a message that was sent, so it sees every write that was acknowledged before it began.
Between nodes, any other operation in the message separates the reads before it from those after it. A write
of the same key always does.
"""
