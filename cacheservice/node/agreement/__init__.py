"""The protocol by which nodes agree on each term: heartbeats, proposals and votes."""
