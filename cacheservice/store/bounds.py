"""How much work the store does in one step, and how much room it keeps."""

MAX_EVICTIONS = 500
"""Maximum number of entries that one step evicts: compiled, it takes a millisecond or two."""
LEAST_EVICTIONS = 4
BYTES_PER_EVICTION = 48
"""Number of written bytes for which a write evicts one more entry.

That is more than the write itself needs, so that it also makes room for earlier large ones; but not for all
of them at once, because a batch may contain many writes.
"""
MOST_SPARE = 32
"""Maximum number of further entries of that size that an eviction makes room for: it costs less for each."""
SPARE_SHIFT = 9
"""Limits that additional room to 1/512 of the store."""
FROM_ONE_SEGMENT = 32
"""Maximum number of entries evicted from a segment before another one is considered."""
MAX_OVERDRAFT = 32 << 20
"""Maximum number of bytes by which large entries may exceed the limit until `maintain` has made room.

An eighth of the store's size if that is less. Beyond it, further large entries are refused.
"""
BATCHES_PER_USE = 4
"""LRU notes the uses of one batch of reads in this number while the store is less than half full.

That is enough to copy what is used most to other nodes first, and saves a tenth of the time of a large read.
"""
REMOVALS_AT_A_TIME = 500
ROOM_BYTES = 1_024
"""Estimate for the overhead of a new entry; more than an entry without a value costs."""
LEAST_ENTRY_BYTES = 80
"""About the least that an entry costs."""
MOVED_PER_WRITE = 4
"""Number of entries that early splits may move for each write; growing alone moves two."""
RETRY_MS = 100
EXPIRED_AT_A_TIME = 40
LOOKED_AT_AT_A_TIME = 512
"""Maximum number of segments without any work due that one step of `maintain` checks."""
