"""Remembers at which nodes callers wait for a key, so that its primary can tell them when to read again."""

from collections.abc import Callable, Iterable
from typing import Final
from zlib import crc32

MAX_KEYS: Final = 4_096
"""Beyond it, the key that was asked for longest ago is forgotten. Its callers still poll."""


def key_hash(key: str) -> int:
    """Returns a key's name in a notice. A collision only causes an early poll."""
    return crc32(key.encode())


def _tell_nobody(_node_id: str, _name: int) -> bool:
    return False


class WaitingNodes:
    """Each `add` is good for one notice."""

    def __init__(self) -> None:
        self.notify: Callable[[str, int], bool] = _tell_nobody
        """Sends a key's hash to a node. Returns False if it is known that nobody waits there any more."""
        self.by_hash: dict[int, tuple[str, ...]] = {}
        """Read-only."""
        self._known: dict[str, str] = {}

    def set_nodes(self, node_ids: Iterable[str]) -> None:
        """Other names are ignored, since any caller can send one."""
        self._known = {each: each for each in node_ids}

    def add(self, name: int, node_id: str) -> None:
        if known := self._known.get(node_id):
            nodes = self.by_hash.pop(name, ())
            self.by_hash[name] = nodes if known in nodes else (*nodes, known)
            if len(self.by_hash) > MAX_KEYS:
                del self.by_hash[next(iter(self.by_hash))]

    def wake(self, name: int) -> bool:
        """Returns whether any caller may have been woken."""
        is_woken = False
        for node_id in self.by_hash.pop(name, ()):
            is_woken = self.notify(node_id, name) or is_woken
        return is_woken
