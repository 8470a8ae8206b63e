"""What a primary knows about the growth of namespaces that never evict."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

MAX_GROWING: Final = 1_000
"""Maximum number of keys that `Growth` remembers. A key is needed only while its write is in flight."""


class Growth:
    """Remembers which recent writes needed more memory, and tells whether the replicas have any left."""

    def __init__(self) -> None:
        self._keys: OrderedDict[str, None] = OrderedDict()
        """Keys whose latest write needed more memory, the most recent last."""
        self._find_full: Callable[[str], str] | None = None

    def check_replicas(self, find_full: Callable[[str], str]) -> None:
        """Has `find_full` answer `full_replica` from now on."""
        self._find_full = find_full

    def full_replica(self, key: str) -> str:
        """Returns a replica of the key that has said that the key's namespace is full there; "" if none."""
        return "" if self._find_full is None else self._find_full(key)

    def add(self, key: str) -> None:
        """Notes that the key's latest write needs more memory."""
        self._keys[key] = None
        if len(self._keys) > MAX_GROWING:
            self._keys.popitem(last=False)

    def discard(self, key: str) -> None:
        """Notes that the key's latest write needs no more memory."""
        self._keys.pop(key, None)

    def has_grown(self, key: str) -> bool:
        """Whether the key's latest write needed more memory."""
        return key in self._keys
