"""Reads through the copies of a `Holder`. What they cannot serve takes the ordinary way."""

from collections.abc import Awaitable, Callable, Collection
from typing import Any

from cacheservice.client.batching.batch import Deadlines, LeasedRead
from cacheservice.client.batching.router import Operations
from cacheservice.client.cluster.placement import Placement
from cacheservice.client.near_cache.copies import Absent
from cacheservice.client.near_cache.holder import Holder, Plan
from cacheservice.client.near_cache.reads import SendRead, as_read, name_of_read
from cacheservice.client.near_cache.stream import Wanted
from cacheservice.errors import CacheServiceError
from cacheservice.wire.flat import RPC_BY_REQUEST


class HeldReads:
    """Implements `NearReads`. `ask` has `Holder.ask` run, and the router's preference is `nearest`."""

    def __init__(
        self,
        holder: Holder,
        placement: Callable[[], Placement | None],
        ask: Callable[[Plan], Awaitable[None]],
        *,
        nearest: bool,
    ) -> None:
        self.copies, self.covers, self.invalidated = holder.copies, holder.covers, holder.invalidated
        self._holder = holder
        self._placement = placement
        self._ask = ask
        self._nearest = nearest

    async def read(self, router: Operations, key: str, nearest: bool) -> bytes | None:
        if await self._fetch([Wanted(key)]) and (value := self.copies.get(key)) is not None:
            return value if isinstance(value, bytes) else None
        if nearest is self._nearest:
            return await router.read(key)
        return (await router.read_many([key], router.deadlines(), nearest)).get(key)

    async def read_many(
        self, router: Operations, keys: list[str], deadlines: Deadlines, *, nearest: bool
    ) -> dict[str, bytes]:
        served, rest = await self._serve(keys, may_load=False)
        found = {key: value for key, value in served.items() if isinstance(value, bytes)}
        return await _with_rest(found, router.read_many(rest, deadlines, nearest)) if rest else found

    def read_leased(self, router: Operations, key: str) -> Awaitable[LeasedRead]:
        return self._read_leased(router, key) if self.covers(key) else router.read_leased(key)

    async def _read_leased(self, router: Operations, key: str) -> LeasedRead:
        value = self.copies.get(key, may_load=True)
        if value is None and await self._fetch([Wanted(key, may_load=True)]):
            value = self.copies.get(key, may_load=True)
        return await router.read_leased(key) if value is None else as_read(value)

    async def read_many_leased(self, router: Operations, keys: list[str]) -> dict[str, LeasedRead]:
        served, rest = await self._serve(keys, may_load=True)
        found = {key: as_read(value) for key, value in served.items()}
        return await _with_rest(found, router.read_many_leased(rest, None)) if rest else found

    async def read_collection(self, key: str, request: Any, send: SendRead) -> Any:
        name = name_of_read(request)
        kept = self.copies.get_response(key, name)
        if kept is None and name and await self._fetch([Wanted(key, False, name, request)]):
            kept = self.copies.get_response(key, name)
        return (
            await send(key, request) if kept is None else RPC_BY_REQUEST[type(request)].parse_response(kept)
        )

    def writing(self, keys: Collection[str]) -> _Writing:
        return _Writing(self._holder, [key for key in keys if self.covers(key)])

    async def _serve(self, keys: list[str], *, may_load: bool) -> tuple[dict[str, bytes | Absent], list[str]]:
        """Returns the values that copies have, if need be after asking for them, and the other keys."""
        served: dict[str, bytes | Absent] = {}

        def unserved(keys: list[str]) -> list[str]:
            served.update(
                {key: value for key in keys if (value := self.copies.get(key, may_load)) is not None}
            )
            return [key for key in keys if key not in served]

        rest = unserved(keys)
        if await self._fetch([Wanted(key, may_load) for key in rest if self.covers(key)]):
            rest = unserved(rest)
        return served, rest

    async def _fetch(self, reads: list[Wanted]) -> bool:
        """Returns whether it has asked for anything."""
        plan = self._holder.plan(reads, self._placement())
        if plan:
            await self._ask(plan)
        return bool(plan)


class _Writing:
    def __init__(self, holder: Holder, keys: list[str]) -> None:
        self._holder, self._keys = holder, keys

    def __enter__(self) -> None:
        for key in self._keys:
            self._holder.written(key)

    def __exit__(self, *_: object) -> None:
        self.__enter__()


async def _with_rest(found: dict[str, Any], rest: Awaitable[dict[str, Any]]) -> dict[str, Any]:
    try:
        return found | await rest
    except CacheServiceError as error:
        raise error.with_results(found | error.found, error.failed) from None
