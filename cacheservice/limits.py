"""Limits of the API, which nodes and clients check, and of messages in which both combine requests."""

from __future__ import annotations

from typing import Final

MAX_KEY_BYTES: Final = 1024
MAX_TAG_BYTES: Final = 128
MAX_BATCH: Final = 10_000
"""Maximum number of keys in a request."""
MAX_MEMBER_BYTES: Final = 1024
"""Maximum size of a member of a set, and of a field of a hash."""
MAX_COLLECTION_BYTES: Final = 8 * 1024 * 1024
"""Maximum size of a collection that a node can be set to."""
DEFAULT_POP_BYTES: Final = (4096 - 512) * 1024
"""Default `max_bytes` of a pop: gRPC's default receive limit, less room for the rest of a batch."""
MAX_COLLECTION_ELEMENTS: Final = 100_000
"""Maximum number of members, fields or elements of a collection. Some operations look at each of them."""
MAX_TTL_SECONDS: Final = 315_360_000.0
"""Maximum time to live: ten years."""

MAX_COMBINED: Final = 1_000
"""Maximum number of rows in a message that combines the requests of several callers."""
MAX_COMBINED_BYTES: Final = 1024 * 1024
"""Maximum payload of such a message, in bytes; its last request may exceed it."""
MAX_TRACES: Final = 16
"""Maximum number of traced calls for which a node records what it did with such a message."""
SLOW_SECONDS = 0.05
"""Time after which an unanswered message no longer holds back others: the node waits for another one."""
