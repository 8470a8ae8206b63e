"""The logic of a node, without I/O and without a clock of its own.

The modules here use these words, in addition to those of ARCHITECTURE.md:

- member: a node that takes part in writes in the present term. A node that fails or is late is *excluded*.
- holders: the members that receive a key's writes: its owners, and a *fallback* for each excluded owner.
- in sync: said of an owner that has all acknowledged writes of a key. The first one is its primary.
- read lease: the time for which a member may serve after another member has confirmed its term.
  After a stall, it counts only once a majority has confirmed the term too.
- voters: the nodes among which a majority is counted. A proposed term's *participants* become its members.
- hint: a key that an owner may have missed a write of. Its state is sent again when that owner is back.
- lagging: said of a node from its exclusion until it has caught up. Any other member is *well*.
  Its hints are *owed* to it, and it is their *creditor*.
- handoff: the transfer of entries to their owners in the *target ring*, after nodes have joined or left.
- reservation: keeps the places of *absentees*, which are silent or restart. *Stand-ins* get their writes, and
  handoffs are *partial*: they move only *retained* entries, which may exist nowhere else.
- stray: a copy on a node that does not receive its key's writes. See `Ownership.stray_below`.
- volatile, durable, strict: the `Guarantee` of default keys, of keys with `journal = "write"`, and of strict
  keys.
- side: the nodes that can reach each other during a network partition. A side without a majority *lists* the
  keys that it writes, and *offers* them to the winning side afterwards (replication/reconciliation.py).
- final snapshot: one that follows the last write of its node's side, because no member stays.
- change: a write as replicas get it. A key's *state* is its entry, its tombstone or its absence, as a change.
- attempt: one sending of a request. A *retry* is an attempt after one that may have been executed. It may
  *overtake* that one. A *completion record* keeps a write's result for its other attempts
  (shard/completions.py).
- plain write: an unconditional write of a value. A *row* is a position in a batch.
- load: a caller's query of the *origin*, such as a database, for a missing value.
- settle window: the time after a deletion in which a load may still return the old value
  (loading/settling.py).
- negative entry: an entry which says that the origin has no such value.
- range tombstone: the record of an invalidation by tag or prefix. A *sweep* removes the entries that it
  covers.
- gradual flush: an invalidation that removes each key at its own *moment* (invalidation/flusher.py).
- together: said of keys that always have the same owners, by their hash tag or a colocated namespace.
- group: transactions that share keys and that a replica may still lack (shard/unconfirmed.py).
- revision: one state of a large collection. A *delta* leads from one revision, its *base*, to the next.
- partition of the store (`Shard.part`): the memory of a namespace that has its own share, or of all the
  others.
- segment: one of the small hash tables that a partition consists of. Long jobs take one segment at a time.
- account: the application that is charged for a piece of memory (budgets.py).
"""
