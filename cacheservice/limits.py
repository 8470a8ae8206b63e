"""Size limits of the API and of batched messages, shared by nodes and clients."""

from typing import Final

MAX_KEY_BYTES: Final = 3 * 1024
"""Maximum size of a key in UTF-8. The offsets in store/table.py allow little more."""
MAX_TAG_BYTES: Final = 128
MAX_TAGS: Final = 16
MAX_INVALIDATED_TAGS: Final = 1_000
"""Maximum number of tags in one invalidation."""
SHORT_LEASE_MS: Final = 1_000
"""Maximum length of a lease that was requested with `short_first`, until it is renewed."""
PERMIT_MS: Final = 2_500
"""How long the load of a client library keeps its permit without a renewal."""
MAX_FLUSH_SECONDS: Final = 3_600
"""Maximum duration of a gradual flush. The minimum is one second."""
MAX_BATCH: Final = 10_000
"""Maximum number of keys in a request."""
MAX_MEMBER_BYTES: Final = MAX_KEY_BYTES
"""Maximum size of a member of a set, and of a field of a hash. Either may name a key."""
BULK_BYTES: Final = 4 * 1024 * 1024
"""Size from which a write takes ways that are slower, but keep fewer copies of it in memory."""
MAX_PAGE_BYTES: Final = 2 * 1024 * 1024
"""Maximum size of a page of a collection, unless it has a single element."""
MAX_POP_BYTES: Final = 1024 * 1024
"""Maximum size of the elements that one pop returns, unless it is a single one."""
POP_HEADROOM_BYTES: Final = 512 * 1024
"""By how much a caller's receive limit must exceed the `max_bytes` of its pops."""
DEFAULT_POP_BYTES: Final = 4 * 1024 * 1024 - POP_HEADROOM_BYTES
"""Default `max_bytes` of a pop: gRPC's default receive limit, less room for the rest of a batch."""
MAX_ELEMENTS_AT_ONCE: Final = 250_000
"""Maximum number of a collection's elements that one operation reads, or builds a new collection from."""
MAX_WHOLE_READ: Final = 100_000
"""The same for a read through gRPC, whose response takes longer to build."""
MAX_EDITED_ELEMENTS: Final = MAX_BATCH
"""Maximum number of scattered elements that one operation changes in a large collection."""
PIECE_ELEMENTS: Final = 1_000
"""Number of elements in which scans and imports move a large collection."""
PIECE_BYTES: Final = 32 * 1024
"""Maximum size of these elements, unless it is a single one. A piece fits any `max_message_bytes`."""
UPLOAD_ID_BYTES: Final = 16
MAX_EXPORT_PARTITIONS: Final = 4_096
MAX_COLOCATED: Final = 32
"""Maximum number of namespaces that a node colocates."""
MAX_MASTER_NAME_LENGTH: Final = 256
"""Maximum length of the name by which a client asks a Sentinel for its master."""
MAX_TTL_SECONDS: Final = 315_360_000.0
"""Maximum time to live: ten years."""
MIN_PERIOD_SECONDS: Final = 0.001
"""Shortest period of a rate limit."""
MIN_LEASE_SECONDS: Final = 0.1
MAX_LEASE_SECONDS: Final = 3_600
THREAD_QUEUED_SECONDS: Final = 2.0
"""How long a thread stays in a queue of loads once that is backed up. All of a server's may be in it."""
MAX_ATTEMPT_SECONDS: Final = 10.0
"""Time after which an attempt to write expires. A node keeps the record of its retry for at least as long."""
FETCH_WINDOW_SECONDS: Final = 86_400
"""A retry whose window is longer is a fetch: it returns the recorded result, and never executes the write."""
KEPT_RESULT_SECONDS: Final = 600
"""For how long nodes keep a pop's result that is not acknowledged. Its sender fetches it for as long."""

MAX_COMBINED: Final = 1_000
"""Maximum number of rows in a message that combines the requests of several callers."""
MAX_COMBINED_BYTES: Final = 1024 * 1024
"""Maximum payload in bytes of a message that combines requests; its last request may exceed it."""
BYTES_PER_TURN: Final = 1024 * 1024
"""Size of the replies after which further ones wait for the next iteration of a node's event loop."""
MAX_TRACES: Final = 16
"""Maximum number of traced calls in one batch for which a node records spans."""
MAX_TRACE_STATE_BYTES: Final = 512
"""Maximum size of a W3C `tracestate` that is recorded and passed on."""
SLOW_SECONDS = 0.05
"""Time after which a batch in flight no longer delays the next one: its node probably awaits a peer."""
TTL_FACTOR: Final = 10
"""Multiple of the time to live for which nodes count the misses that it would avoid."""

HANDSHAKE_SECONDS = 20.0
"""Time for the handshakes on a TCP connection, like gRPC's MIN_CONNECT_TIMEOUT. A second try is no faster."""

BIG_KEYS_SECONDS: Final = 900.0
"""Timeout of a search for big keys. It takes up to 4 s for a million entries, and 12 s on a busy node."""


def big_keys_pause(search_seconds: float) -> float:
    """Returns the seconds until a search for big keys is repeated, so that nodes are not always searching."""
    return max(60.0, 10 * search_seconds)
