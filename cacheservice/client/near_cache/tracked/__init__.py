"""The near cache of a client that cannot reach the primaries; see server/tracking for its node."""
