"""The conditional writes of Django's backend, as work for a `SharedClient`."""

from collections.abc import Mapping
from typing import Final

from cacheservice.client.cluster.placement import is_among
from cacheservice.client.commands import Commands, delete_unstored
from cacheservice.client.values.values import STORED
from cacheservice.contrib.django.values import StoredValues
from cacheservice.contrib.shared.client import REFUSED, Work, is_stored_readable, remove_unreadable
from cacheservice.contrib.shared.retention import retained_keys
from cacheservice.errors import CounterOverflow, FailedPrecondition, InvalidArgument, NotACounter, format_key
from cacheservice.limits import MAX_TTL_SECONDS

_MOVE_ATTEMPTS: Final = 100
"""How often `incr_version` reads an entry that others keep changing."""


def add(key: str, data: bytes, ttl: float, values: StoredValues, tags: tuple[str, ...] = ()) -> Work[bool]:
    """Returns a call that stores the value unless the key has a readable one, or a lock."""

    async def work(cache: Commands[bytes]) -> bool:
        if not ttl:
            return not values.is_present(key, await cache.get(key))
        if await cache.set(key, data, ttl, if_absent=True, tags=tags):
            return True
        # Of the callers that find the same unreadable entry, one removes it, and one adds the next.
        is_free = await remove_unreadable(cache, key, values.is_present)
        return is_free and bool(await cache.set(key, data, ttl, if_absent=True, tags=tags))

    return work


def touch(key: str, ttl: float, values: StoredValues) -> Work[bool]:
    async def work(cache: Commands[bytes]) -> bool:
        data = await cache._view(STORED).get(key)  # noqa: SLF001
        # A near copy may lack a new entry, so only the node can tell a miss.
        is_unreadable = data is not None and not is_stored_readable(key, data, values.is_present)
        return not is_unreadable and await cache.touch(key, ttl)

    return work


def remove(entries: Mapping[str, bytes]) -> Work[int]:
    """Returns a call that deletes the keys that still have these values, and counts them."""

    async def work(cache: Commands[bytes]) -> int:
        removed = 0
        for key, data in entries.items():
            if (found := await cache.lookup(key)).value == data:
                removed += await cache.delete(key, if_version=found.version)
        return removed

    return work


def move(source: str, target: str, values: StoredValues) -> Work[bool]:
    """Returns a call that renames an entry, and returns False if the entry is missing.

    The conditional delete comes first, so a value that others have deleted or replaced is never copied. A
    retained value is copied first instead, so that no failure loses it.
    """

    async def work(cache: Commands[bytes]) -> bool:
        is_retained = is_among(source, await retained_keys(cache))
        for _ in range(_MOVE_ATTEMPTS):
            found = await cache.lookup(source)
            if found.value is None or found.stale or not values.is_present(source, found.value):
                return False
            if source == target:
                return True
            data, ttl = values.moved(source, target, found.value), found.ttl or MAX_TTL_SECONDS
            if is_retained:
                if not (created := await cache.set(target, data, ttl, if_absent=True)):
                    await cache.set(target, data, ttl)
                if await cache.delete(source, if_version=found.version):
                    return True
                if created:  # A concurrent move that has succeeded has given the copy a new version.
                    await cache.delete(target, if_version=created.version)
            elif await cache.delete(source, if_version=found.version):
                try:
                    await cache.set(target, data, ttl)
                except REFUSED as error:
                    await delete_unstored(cache, {target: error})
                    raise
                return True
        raise FailedPrecondition(
            f"{format_key(source)} changed during each of {_MOVE_ATTEMPTS} attempts to move it"
        )

    return work


def incr(key: str, delta: int, values: StoredValues) -> Work[int | None]:
    """Returns a call that increments an existing counter, and returns None if it is missing."""

    async def work(cache: Commands[bytes]) -> int | None:
        try:
            return await cache.incr(key, delta, if_present=True)
        except NotACounter as error:
            if not values.is_present(key, await cache.get(key)):
                return None
            raise TypeError("only an int of at most 64 bits can be incremented") from error
        except (CounterOverflow, InvalidArgument) as error:
            raise OverflowError(error.message) from error

    return work
