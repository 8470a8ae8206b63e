"""Asynchronous replication between clusters; docs/design/regions.md has the rules and defines the words.

A write passes these modules in turn:

    outbox.recorder      makes its record on the primary, and adds it to the outbox
    outbox.backups       keeps a copy of the record on each replica
    sender, batch        take committed records from the outbox, read their values, and call the other region
    regions, parts       accept the call on any node there, and pass the records to their primaries
    arrival              decides conflicts, and changes the entries
    outbox_replication   tells the replicas at the origin to drop their copies

Tags, prefixes and gaps pass through `invalidations`. `comparison` and `warming` repair a gap.
"""
