"""The logic of a node, without I/O and without a clock of its own. ARCHITECTURE.md lists its folders.

The modules use the field's words where there are any. These have no standard term:

- member: a node that takes part in writes in the present term.
- participant: a node that becomes a member if a proposed term begins.
- excluded: said of a node that is no member, because it has failed or is late.
- lagging: said of a node from its exclusion until it has caught up. Any other member is well.
- in sync: said of an owner that has all acknowledged writes of a key. The first one is its primary.
- hint: a key, without its value, that an owner may have missed a write of.
- stall: a pause of a node's process that is long enough for the node itself to notice.
- holders: the members that receive a key's writes: its owners, and a fallback for each excluded owner.
- target ring: the ring that a handoff moves the entries to, after nodes have joined or left.
- retained: said of an entry that may exist nowhere else: a journaled, strict or `noeviction` one.
- partial handoff: one that moves only the retained entries, while rebalancing is delayed.
- stray: a copy on a node that does not receive its key's writes.
- volatile: said of a key that is neither journaled nor strict; see `Guarantee`.
- side: the nodes that can reach each other during a network partition. A minority lists the keys it writes.
- final snapshot: one that follows the last write of its node's side, because no member stays.
- offer: a write that the losing side sends to the winning one afterwards (replication/reconciliation.py).
- change: a write as replicas get it. It can also carry a key's entry, tombstone or absence.
- plain write: an unconditional write of a value.
- settle window: the time after a deletion in which a load may still return the old value.
- sweep: the removal of the entries that a range tombstone covers.
- together: said of keys that always have the same owners, by their hash tag or a colocated namespace.
- partition of the store: the memory of a namespace that has its own share, or that of all the others.
- account: the application that is charged for a piece of memory.
"""
