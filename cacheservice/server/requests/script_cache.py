"""The sources of the Lua scripts that Redis clients have sent to any node.

Behind a load balancer, the EVALSHA that follows a SCRIPT LOAD may arrive at another node, so every node keeps
all scripts. They are not entries: neither a flush nor eviction removes them. A node that has missed one
replies NOSCRIPT, upon which clients send it again.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from hashlib import sha1
from typing import Final

from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.memory.budgets import Budgets
from cacheservice.peer.v1.peer_pb2 import Script, ScriptsRequest, ScriptsResponse

SCRIPT_CACHE_BYTES: Final = 4 << 20
SCRIPT_BYTES: Final = 400
"""Approximate memory of a script without its source."""


class ScriptCache:
    """Keeps scripts by account and SHA-1 digest. When full, evicts from the largest account, in LRU order."""

    def __init__(
        self,
        budgets: Budgets,
        others: Callable[[], Iterable[str]],
        ask: Callable[[str, ScriptsRequest], Awaitable[ScriptsResponse]],
    ) -> None:
        """`others` returns the ids of the other nodes. `ask` calls one, and raises PeerUnreachable."""
        self._budget = budgets.add_held("scripts", SCRIPT_CACHE_BYTES)
        self._others = others
        self._ask = ask
        self._sources: dict[str, OrderedDict[bytes, bytes]] = {}

    def get(self, digest: bytes) -> bytes | None:
        """Returns the source, whichever account has sent it."""
        found = None
        for own in self._sources.values():
            if digest in own:
                own.move_to_end(digest)
                found = own[digest]
        return found

    async def add(self, account: str, source: bytes) -> None:
        """Keeps a script on all nodes that respond."""
        await self._tell_all(ScriptsRequest(add=[Script(account=account, source=source)]))

    async def flush(self) -> None:
        """Removes all scripts from all nodes that respond."""
        await self._tell_all(ScriptsRequest(flush=True))

    async def fetch(self) -> None:
        """Copies the scripts of the first other node that has any."""
        for node_id in self._others():
            if scripts := (await self._try(node_id, ScriptsRequest(wants_all=True))).scripts:
                self.handle(ScriptsRequest(add=scripts))
                return

    def handle(self, request: ScriptsRequest) -> ScriptsResponse:
        """Applies a request of this or another node."""
        if request.flush:
            self._sources.clear()
            for account, size in list(self._budget.held.items()):
                self._budget.charge(account, -size)
        for script in request.add:
            self._put(script.account, script.source)
        listed = self._sources.items() if request.wants_all else ()
        return ScriptsResponse(
            scripts=[Script(account=account, source=each) for account, own in listed for each in own.values()]
        )

    async def _tell_all(self, request: ScriptsRequest) -> None:
        self.handle(request)
        await asyncio.gather(*(self._try(node_id, request) for node_id in self._others()))

    async def _try(self, node_id: str, request: ScriptsRequest) -> ScriptsResponse:
        with suppress(PeerUnreachable):
            return await self._ask(node_id, request)
        return ScriptsResponse()

    def _put(self, account: str, source: bytes) -> None:
        own, digest = self._sources.setdefault(account, OrderedDict()), digest_of(source)
        if digest not in own:
            own[digest] = source
            self._budget.charge(account, SCRIPT_BYTES + len(source))
        own.move_to_end(digest)
        while self._budget.total > self._budget.limit:
            largest = self._budget.largest()
            _, evicted = self._sources[largest].popitem(last=False)
            self._budget.charge(largest, -SCRIPT_BYTES - len(evicted))


def digest_of(source: bytes) -> bytes:
    """Returns the name by which EVALSHA calls a script."""
    return sha1(source).hexdigest().encode()
