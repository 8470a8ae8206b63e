"""The times that the parts of the agreement share."""

HEARTBEAT_MS = 250
"""Interval at which a node pings one member, in turn, and all nodes that it could not reach."""
READ_LEASE_MS = 1_000
"""How long a member serves after another has confirmed its term. It bounds the age of a default read."""
STALL_MS = 100
"""A timer that fires this much too late shows that the node's own process has paused."""
MAX_PAUSE_MS = READ_LEASE_MS // 2
"""Longest pause after a poll. A node that misses a member needs the next term before its read lease ends."""
QUORUM_RETRY_TICKS = 8
"""Heartbeats between two attempts to regain the quorum of journaled or strict keys, or missing seeds."""
INFINITE_MS = 1 << 61
