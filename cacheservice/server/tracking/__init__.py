"""Tells clients that read through any node when the keys that they have read change.

These are near caches with `routing="proxy"`, and the Redis port's `CLIENT TRACKING`. Other near caches have
leases; see node/near_cache. Before a read, the `Tracker` notes the connection as a reader of the key. It
reports the key's next change on that connection, and then forgets the key. Keys that change while a message
waits travel in that message. Each near cache also gets two heartbeats a second.

1. A read that a report overtakes is not kept, whatever its version: the report may have ended its tracking.
2. A copy goes with its entry. The store reports each entry that it invalidates, evicts or drops. So clients
   know nothing of tags, and an invalidation cannot miss the copy of an evicted entry. A copy has its entry's
   time to live, so only feeds report expiry: for `BCAST` clients, which read on other connections.
3. A node vouches only for what it hears. Its `ClusterFeed` watches all nodes of the ring and of the term,
   since a node that drains has left the ring but is still a primary. Twice a second it tells near caches up
   to which moment it has heard all of them, with its own ring and no later term. They serve copies for two
   seconds from that moment.
4. In doubt, all copies go: after a lost event, a new ring or term, a silent node, a change of the caller's
   rights, or if 1 MiB of keys waits for a client.
5. A full table reports its oldest keys as changed. It has 64 MiB; a key takes about 400 bytes, and 2 more for
   each reader.

A node does not see the hits of a copy. So when it is about to evict an entry that has readers, it counts a
use instead, and reports the key as changed. A client that still needs the key reads it again. If none does,
the entry goes in its next turn. One write passes over at most 256 entries in this way.

A node may confirm an invalidation before it has found all entries. All copies then go from the clients whose
prefixes it may cover.
"""
