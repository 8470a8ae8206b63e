"""Lists entries for exports and scans, in an order that is the same on every node."""
