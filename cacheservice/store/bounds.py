"""Limits on the work that the store does in one step, and on the free space that it keeps."""

MAX_EVICTIONS = 500
"""Maximum number of entries that one large write evicts: compiled, it takes a millisecond."""
MAX_RECLAIMING_EVICTIONS = 16_000
"""The same for a write of megabytes that takes back lent memory."""
MIN_EVICTIONS = 4
BYTES_PER_EVICTION = 48
"""A write may evict one additional entry for each multiple of this many bytes that it stores.

This is more than the write itself needs, so it also pays off the overdraft of earlier large writes, but
gradually, because a batch may contain many writes.
"""
MAX_EXTRA_EVICTIONS = 32
"""A write that must evict also makes room for up to this many entries of its size; bulk eviction is cheaper.
"""
SPARE_SHIFT = 9
"""Limits the space freed by eviction ahead of need to 1/512 of the store."""
EARLY_MERGE_SHIFT = 3
"""Evictions merge a segment themselves once it has an eighth of the most entries, because they can empty it
faster than `Store.maintain` comes round."""
MAX_OVERDRAFT = 32 << 20
"""Maximum number of bytes by which large entries may exceed the limit until `maintain` has made room.

The bound is an eighth of the store's size if that is less. Beyond it, a write evicts its own size, however
many entries that takes.
"""
BATCHES_PER_USE = 4
"""While the store is less than half full, LRU records accesses for only one in this many batches of reads.

That still ranks entries well enough for handoff, and saves a tenth of the time of a large read.
"""
REMOVALS_PER_STEP = 32
"""Maximum number of entries that one step of an invalidation or a flush removes.

It is small because the store's caller spends several times as long on each entry as the store does.
"""
BYTES_PER_STEP = 256 << 10
"""A step ends early once it has removed entries of this many bytes."""
SLOTS_PER_STEP = 160
"""Slots of a segment whose keys one step looks at."""
TAG_LOOKUPS_PER_STEP = 64
"""Number of look-ups, one for each tag in each segment, after which a step of an invalidation ends."""
ROOM_BYTES = 1_024
"""Upper estimate of the overhead of a new entry, in bytes."""
MIN_ENTRY_BYTES = 80
"""Approximate minimum cost of an entry, in bytes."""
MOVED_PER_WRITE = 4
"""Entries per write that segment splits requested by `Store.reserve` may move; normal growth moves two."""
RETRY_MS = 100
EXPIRATIONS_PER_STEP = 40
EVICTIONS_PER_STEP = 50
SEGMENTS_PER_STEP = 128
"""Maximum number of segments without expired entries that one call of `Store.maintain` checks."""
EARLY_SPLIT_SHIFT = 4
"""`Store.maintain` splits a segment that is within a sixteenth of the size at which a write would have to."""
MAX_LENT = 0.75
"""Fraction of their memory that partitions which evict may have to lend to those which do not."""

HEADROOM = 0.25
"""Fraction of a store without eviction that is reserved for entries from other nodes. It lets three nodes
take over the entries of a fourth."""
GRACE = 1 / 16
"""Fraction by which the workers of a full queue may exceed the limit for clients; see `Store.grace_limit`."""
MAX_SPARED = 256
"""Maximum number of entries that one write passes over, because clients have copies of them."""
