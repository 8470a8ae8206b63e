"""The protocol by which nodes agree on each term: heartbeats, proposals and votes.

One cluster is built for up to 200 members, where each worker counts as one.

A term takes four messages from its proposer to each member, and all writes wait from the second to the last.
The proposal is encoded once, has about 30 bytes for each member, and is not sent back. Proposers take turns
by their ids, and pause for up to half a second after another's poll. One that has a late node does not pause
for routine polls.

Both the length and the number of terms grow with the members, so the time in which writes wait grows with
their square. A stall takes three terms. Moreover, almost all pairs of members share keys, so any two lost
machines lose some entries. For more members, run several clusters.
"""
