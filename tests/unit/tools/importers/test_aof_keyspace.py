"""The keys of an AOF replay, between memory and their temporary file."""

from __future__ import annotations

import pickle
from collections import deque
from contextlib import closing
from unittest.mock import Mock, patch

from cacheservice.tools.importers import aof


def test_a_large_collection_is_not_loaded_for_each_command() -> None:
    elements = [b"%020d" % number for number in range(300)]
    with (
        patch.multiple(aof, _CACHED_BYTES=200, MAX_SPILLED_BYTES=100),
        patch.object(pickle, "loads", wraps=pickle.loads) as loads,
        closing(aof.Keyspace(Mock())) as keys,
    ):
        replay = aof.AofReplay(keys)
        for element in elements:
            replay.apply([b"rpush", b"list", element])
        replay.apply([b"rename", b"list", b"new"])
        replay.apply([b"set", b"other", bytes(300)])
        assert loads.call_count == 1
        found = {name: stored.value for _, name, stored in keys.items()}
    assert found == {b"new": deque(elements), b"other": bytes(300)}
