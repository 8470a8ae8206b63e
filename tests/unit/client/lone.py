"""Makes a blocking caller take the short way, which otherwise depends on the time since its last call."""

from math import inf
from time import monotonic
from typing import Any

from cacheservice.client import SyncClient
from cacheservice.client.sync.multiplexer import Multiplexer

MANY_KEYS = [f"ready:{number}" for number in range(30)]
"""So many keys that each node of a small cluster is the primary of one."""


def prepare_lone_call(cache: SyncClient[Any], *, is_handed_over: bool = False) -> Multiplexer:
    """Reads until this thread's next calls bypass the router. Returns their multiplexer.

    With `is_handed_over`, the router takes the next one over, as if another thread had arrived meanwhile.
    """
    multiplexer = cache._multiplexers.current()
    deadline = monotonic() + 20
    while monotonic() < deadline:
        placement = cache._commands.placement
        cache.get_many(MANY_KEYS)  # A lone call needs an open connection.
        if multiplexer._quiet_until and placement is cache._commands.placement:
            multiplexer._quiet_until = inf
            if is_handed_over:
                multiplexer._wakeup[1].send(b"!")
            return multiplexer
    raise AssertionError("the router does not become quiet")
