"""Runs a node that stops itself once it has recorded a range tombstone whose tag is the path of a file.

It deletes the file, so only the first coordinator stops, before any other node has the range tombstone.
"""

import signal
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from cacheservice.__main__ import main
from cacheservice.node.invalidation.sweeper import Sweeper
from cacheservice.node.tombstones.tombstones import RangeTombstone

_begin = Sweeper.begin


def _stop_and_begin(self: Sweeper, tombstones: list[RangeTombstone], *others: Any) -> Any:
    if tombstones[0].pattern.endswith(".stall"):
        with suppress(FileNotFoundError):
            Path(tombstones[0].pattern).unlink()
            signal.raise_signal(signal.SIGSTOP)
    return _begin(self, tombstones, *others)


if __name__ == "__main__":
    with patch.object(Sweeper, "begin", _stop_and_begin):
        main()
