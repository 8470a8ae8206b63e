"""Asynchronous replication between clusters, called regions; docs/design/regions.md has the rules.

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
"""
