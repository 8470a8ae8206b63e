"""Makes a node's invalidations slow, or lets them fail."""

import asyncio
from typing import Any

from cacheservice.errors import CacheServiceError, NotReady
from cacheservice.testing import LocalCluster

NAMESPACES = {"cart": {"journal": "write"}}


class Coordinator:
    """Makes a node's invalidations take `seconds`, and then fail with `error`, if there is one."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.address = cluster.addresses[0]
        self.error: CacheServiceError | None = NotReady("n2 did not confirm the invalidation in time")
        self.seconds = 0.0
        self.calls = self.executed = 0
        self.attempts: list[tuple[float, float]] = []
        """The start and the timeout of each call, in seconds."""
        invalidations: Any = cluster.servers["n1"]._node.invalidations
        self._execute, invalidations.invalidate = invalidations.invalidate, self._invalidate

    async def _invalidate(self, *arguments: Any) -> Any:
        self.calls += 1
        self.attempts.append((asyncio.get_running_loop().time(), arguments[2] / 1_000))
        executing = self._execute(*arguments)  # Its deadline counts from here.
        try:
            await asyncio.sleep(self.seconds)
            if self.error is not None:
                raise self.error.copy()
            self.executed += 1
            return await executing
        finally:
            executing.close()
