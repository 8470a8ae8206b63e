"""DEL and EXISTS of any number of keys, which are executed in slices while they arrive."""

import marshal
import zlib
from collections.abc import Iterator
from typing import Final

from cacheservice.resp.protocol import Error, Reply

DELETIONS: Final = (b"del", b"unlink")
SLICED: Final = (*DELETIONS, b"exists", b"touch")
"""The commands whose reply is a number of keys."""


class Tally:
    """Combines the replies to a command's slices. An error takes precedence, but stops no other slice."""

    def __init__(self) -> None:
        self.reply: Reply = None
        """None until the first slice has its reply."""
        self.is_last = False
        """Whether the slice in progress ends the command."""

    def add(self, reply: Reply) -> None:
        if isinstance(self.reply, int) and isinstance(reply, int):
            self.reply += reply
        elif not isinstance(self.reply, Error):
            self.reply = reply


class QueuedSlices(list[bytes]):
    """A sliced command between MULTI and EXEC. As a list, it has only the name and the first key."""

    def __init__(self, args: list[bytes]) -> None:
        super().__init__(args[:2])
        self._packed: list[bytes] = []

    def add(self, args: list[bytes]) -> int:
        """Keeps a slice, compressed, and returns its size in bytes."""
        self._packed.append(zlib.compress(marshal.dumps(args), 1))
        return len(self._packed[-1])

    def slices(self) -> Iterator[list[bytes]]:
        return (marshal.loads(zlib.decompress(packed)) for packed in self._packed)
