"""The near cache of a client that cannot reach the primaries. Its node tracks its reads; see server/tracking."""
