"""Runs a node that stops itself once it has recorded a fence whose tag is the path of a file.

It deletes the file, so only the first coordinator stops, before any other node has the fence.
"""

from __future__ import annotations

import signal
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from cacheservice.__main__ import main
from cacheservice.node.invalidation.coordination import Invalidations
from cacheservice.node.shard.tombstones import Fence

_remove = Invalidations._remove


def _stop_and_remove(self: Invalidations, fences: list[Fence]) -> Any:
    if fences[0].pattern.endswith(".stall"):
        with suppress(FileNotFoundError):
            Path(fences[0].pattern).unlink()
            signal.raise_signal(signal.SIGSTOP)
    return _remove(self, fences)


if __name__ == "__main__":
    with patch.object(Invalidations, "_remove", _stop_and_remove):
        main()
