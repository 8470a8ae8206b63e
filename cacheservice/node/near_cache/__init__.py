"""Lets clients keep copies of this node's entries, under volume leases (Yin, Alvisi, Dahlin and Lin, 1999).

A *holder* is a client's stream to this node. It keeps copies for long, and serves them only while it has a
short *near-cache lease*. Each change of a held key sends it a *recall*, which it confirms. A copy is *exact*
if its namespace has `near_cache = true`. clients/conformance/PROTOCOL.md has the client's rules.

1. A node grants a lease only while it serves, and only behind all recalls that wait for the holder.
2. The recall of an exact copy is *open* until the holder has confirmed it or has released its lease, or until
   that lease has ended. Later leases do not prolong it. The loss of the stream does not end it, because the
   holder may not have noticed.
3. A client's write waits for the open recalls of its keys, even if it changes nothing. An invalidation waits
   for those of all keys that it may cover. Gradual flushes, merges and other regions recall, but do not wait.
4. A key's former primary may have granted leases. So for one lease after a term has begun, a node delays
   invalidations, and the writes of the exact keys that it has gained. It grants exact copies only of keys for
   which all members would do that.
5. Where changes are not reported key by key, the node *reviews* its table, and grants no lease meanwhile.
   That follows a new term, and an invalidation that is confirmed before its sweep has ended.

A wait is shorter than `MIN_FAILURE_WAIT_MS`, so that it cannot get this node excluded.

A copy lives no longer than its entry, and stale values get none. A client whose copies are dropped before
they were used asks for few.
"""
