"""Asynchronous replication between clusters, called regions; arrival.py has the rules for conflicts.

A *record* names a change, and waits in the *outbox* until each other region (*peer*) has acknowledged it. Two
changes *cross* if each was made before the other had arrived. A *gap* stands for records that were lost. The
*leader* is the member with the lowest id, and does the work that belongs to no key.

A write passes these modules in turn:

    outbox.recorder      makes its record on the primary, and adds it to the outbox
    outbox.backups       keeps a copy of the record on each replica
    sender, batch        take committed records from the outbox, read their values, and call the other region
    regions, parts       accept the call on any node there, and pass the records to their primaries
    arrival              decides conflicts, and changes the entries
    outbox_replication   tells the replicas at the origin to drop their copies

Tags, prefixes and gaps pass through `invalidations`. `comparison` and `warming` repair a gap.

The core does not import this package. `Regions` observes a node, and `modes` adapts the namespaces' policies.

One invariant holds for every change that travels and every other region: that region has acknowledged the
change, or a record for it is in an outbox, or a gap covers it.

A record goes to the replicas with its write. When a term begins, a new primary adopts its copies and commits
them to its new replicas, and no handoff or drain ends before that. A record may be sent twice after a
failover, which can cause a miss.

A record that arrived just before a partition may have reached only one side. If it is sent again, a side
without a majority therefore applies it once more, and lists its key for the merge, before it acknowledges it.

Rule 3 of arrival.py treats a cluster as one sender, so a node that has missed a removal must send no value:

- After a failover, the cluster waits for the old primary's read lease to end before it sends or acknowledges
  a record.
- While a cluster lacks a majority, no region can warm itself from it, and for the first minute its records
  travel without values. At a merge, it sends a removal for each key that the losing side has written, and
  repeats that side's invalidations.
"""
