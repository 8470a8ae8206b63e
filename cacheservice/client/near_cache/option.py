"""The option of a client that configures its near cache."""

import logging
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias

from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.util.patterns import prefix_warning

_log = logging.getLogger(__name__)

MAX_PREFIXES = 100


@dataclass(frozen=True, slots=True)
class NearCache:
    """Configures a near cache: copies of the entries that are read again, in the client's own process.

    Keys under `prefixes` are kept (at most 100 prefixes; if there are none, all keys). Two seconds after a
    write was acknowledged, no other client serves the old value from its near cache any more, whatever fails.
    Usually it takes only as long as a message (docs/guides/near-cache.md).

    Keys of namespaces with `near_cache = true` are kept in any case, and are never old. With `exact_only`, no
    others are, so that the option only sets the size. The copies take at most `max_bytes`, with their keys
    and 500 bytes each; the least recently used go first.

    A copy lives no longer than its entry. For a collection, the response to each read is a copy of its own;
    `random`, `union` and `intersection` always ask a node.

    With `routing="proxy"`, no copy is exact, and a missing key has none. Each write under the prefixes is a
    message to each node, the client's own invalidations empty the near cache, and a SyncClient passes all
    calls but hits through another thread.
    """

    max_bytes: int = 64 << 20
    prefixes: tuple[str, ...] = ()
    exact_only: bool = False

    def __post_init__(self) -> None:
        if self.max_bytes < 1:
            raise ValueError(f"max_bytes must be at least 1, not {self.max_bytes}")
        if isinstance(self.prefixes, str):
            raise TypeError("prefixes must be a sequence of str, not a single str")
        if len(self.prefixes) > MAX_PREFIXES:
            raise ValueError(f"prefixes must be at most {MAX_PREFIXES}, not {len(self.prefixes)}")
        if self.exact_only and self.prefixes:
            raise ValueError("exact_only keeps the keys that the nodes name, so it takes no prefixes")
        for prefix in self.prefixes:
            if not 1 <= len(prefix.encode()) <= MAX_KEY_BYTES:
                raise ValueError(f"each of prefixes must have 1 to {MAX_KEY_BYTES} bytes, not {prefix!r}")
            if warning := prefix_warning(prefix):
                _log.warning("NearCache: %s", warning)


NearCacheOption: TypeAlias = NearCache | Literal[False] | None
"""None keeps the copies that namespaces ask for, and False declines them."""


class NearCacheStats(NamedTuple):
    """The state of a client's near cache."""

    hits: int
    """Number of reads that copies have served."""
    copies: int
    bytes: int
    """What the copies count towards the limit."""


def cached_prefixes(option: NearCacheOption) -> tuple[str, ...]:
    """Returns the key prefixes that the option itself asks for."""
    return tuple(option.prefixes) or ("",) if option and not option.exact_only else ()
