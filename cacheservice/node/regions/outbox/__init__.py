"""Records, on the path of a write, the changes that other regions have yet to receive.

A record names a change and contains no value. A later record of the same kind and name replaces it, so an
outbox grows with the number of keys, not of writes.

A *value* is made by a write or load in a `copy` namespace. A *removal* is made by a deletion, a write in an
`invalidate` namespace, or a write that found no entry to change. The key's holders keep both. All nodes keep
the records of tags, prefixes and gaps.

A key's primary sends its records, and the member with the lowest id sends the others. The value is read when
the record is sent, and only a committed value travels. The other region stores it under a version of its own,
commits it like a client's write, and then acknowledges it. A transaction is atomic only in its own region.

With three or more regions, a received record travels on without its value, to the regions that it has not
passed. So a change arrives even if its region is lost. Removals in `invalidate` namespaces are not relayed.
"""
