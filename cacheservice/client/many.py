"""Operations on many keys at a time."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Literal, TypeVar, overload

from cacheservice.client.batching.batch import Times
from cacheservice.client.connection import MAX_ON_STREAM, ClusterConnection, ReadPreference
from cacheservice.client.values.arguments import Duration, check_mapping, checked_milliseconds, is_nearest
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.keys import checked_keys, valid_keys
from cacheservice.client.values.results import SetResult
from cacheservice.errors import CacheServiceError, DeadlineExceeded, InvalidArgument, Unavailable
from cacheservice.v1 import cache_pb2 as pb

AT_A_TIME = 20_000
"""Maximum number of keys of one call that are in flight at a time."""

Item = TypeVar("Item")
ErrorsByKey = dict[str, CacheServiceError]

_log = logging.getLogger(__name__)


class ManyKeys(ClusterConnection[Value]):
    """The methods of a client that take many keys.

    With `return_errors`, a key that fails costs no other key its result: the methods return an outcome for
    each key, which is an instance of CacheServiceError for those that failed, and raise only for arguments or
    keys of a wrong type. A value of a wrong type is an InvalidArgument of its key.
    """

    @overload
    async def get_many(
        self,
        keys: Iterable[str],
        *,
        read_preference: ReadPreference | None = None,
        return_errors: Literal[False] = False,
    ) -> dict[str, Value]: ...
    @overload
    async def get_many(
        self,
        keys: Iterable[str],
        *,
        read_preference: ReadPreference | None = None,
        return_errors: Literal[True],
    ) -> dict[str, Value | CacheServiceError]: ...
    async def get_many(
        self,
        keys: Iterable[str],
        *,
        read_preference: ReadPreference | None = None,
        return_errors: bool = False,
    ) -> Any:
        """Returns the values of the keys that have one; with `return_errors`, also the errors of others.

        Otherwise, if some nodes do not answer, their keys are missing from the result, and a warning is
        logged. Raises Unavailable or DeadlineExceeded only if no key has a value.
        """
        errors: ErrorsByKey = {}
        wanted = valid_keys(keys, errors) if return_errors else checked_keys(keys)
        nearest = self._nearest if read_preference is None else is_nearest(read_preference)
        found: dict[str, Value] = {}
        router = self._router()
        times = router.times()
        for part in parts(wanted, AT_A_TIME):
            try:
                if self._near is None:
                    read = await router.read_many(part, times, nearest=nearest)
                else:
                    read = await self._near.read_many(router, part, times, nearest=nearest)
            except CacheServiceError as error:
                read = error.found
                if return_errors:
                    errors |= error.failed or dict.fromkeys(part, error)
                elif isinstance(error, Unavailable | DeadlineExceeded) and (read or found):
                    level = logging.DEBUG if self._lacks_some else logging.WARNING
                    self._lacks_some = True
                    _log.log(level, "%d of %d keys were read: %s", len(read), len(part), error)
                else:
                    raise
            else:
                self._lacks_some = False
            found |= self._values.read_many(read)
        return found | errors if errors else found

    @overload
    async def set_many(
        self, values: Mapping[str, Value], ttl: Duration = 0, *, return_errors: Literal[False] = False
    ) -> None: ...
    @overload
    async def set_many(
        self, values: Mapping[str, Value], ttl: Duration = 0, *, return_errors: Literal[True]
    ) -> dict[str, SetResult | CacheServiceError]: ...
    async def set_many(
        self, values: Mapping[str, Value], ttl: Duration = 0, *, return_errors: bool = False
    ) -> Any:
        """Writes the values. Tries all of them, while there is time, before it raises the first error.

        With `return_errors`, raises none and returns each key's SetResult or error.
        """
        check_mapping("values", values, "keys to values")
        errors: ErrorsByKey = {}
        contents: dict[str, bytes] = {}
        if return_errors:
            for key in valid_keys(values, errors):
                try:
                    contents[key] = self._values.encode(key, values[key])
                except InvalidArgument as error:
                    errors[key] = error
                except TypeError as error:
                    errors[key] = InvalidArgument(str(error), field="value", bound="bytes")
        else:
            keys = checked_keys(values)
            contents = dict(zip(keys, map(self._values.encode, keys, values.values()), strict=True))
        ttl_ms = checked_milliseconds("ttl", ttl)
        router = self._router()
        times = router.times()

        async def write(part: list[str]) -> dict[str, SetResult]:
            data = [contents[key] for key in part]
            if len(data[0]) <= MAX_ON_STREAM:
                return await router.write_many(part, data, ttl_ms, times)
            request = pb.SetRequest(key=part[0], value=data[0], ttl_seconds=ttl_ms / 1_000)
            longer = router.seconds_left(times) - self._timeout
            return {part[0]: await self._set(request, len(data[0]), longer=longer)}

        alone = [key for key, data in contents.items() if len(data) > MAX_ON_STREAM]
        together = [key for key in contents if len(contents[key]) <= MAX_ON_STREAM] if alone else [*contents]
        with self._writing(values):
            written = await self._by_parts(
                [*parts(together, AT_A_TIME), *parts(alone, 1)], write, times, errors
            )
        return written | errors if return_errors else _raise_first(errors)

    @overload
    async def delete_many(self, keys: Iterable[str], *, return_errors: Literal[False] = False) -> int: ...
    @overload
    async def delete_many(
        self, keys: Iterable[str], *, return_errors: Literal[True]
    ) -> dict[str, bool | CacheServiceError]: ...
    async def delete_many(self, keys: Iterable[str], *, return_errors: bool = False) -> Any:
        """Deletes the entries and returns how many there were.

        If some fail, deletes the others while there is time, then raises the first error. With
        `return_errors`, raises none and returns for each key whether there was an entry, or its error.
        """
        errors: ErrorsByKey = {}
        doomed = valid_keys(keys, errors) if return_errors else checked_keys(keys)
        router = self._router()
        times = router.times()
        with self._writing(doomed):
            removed = await self._by_parts(
                parts(doomed, AT_A_TIME), lambda part: router.remove_many(part, times), times, errors
            )
        if return_errors:
            return removed | errors
        _raise_first(errors)
        return sum(removed.values())

    async def _by_parts(
        self,
        some: list[list[str]],
        work: Callable[[list[str]], Awaitable[dict[str, Any]]],
        times: Times,
        errors: ErrorsByKey,
    ) -> dict[str, Any]:
        """Processes one part of the keys after the other, while there is time. Returns the results, and adds
        the errors of the others to `errors`."""
        results: dict[str, Any] = {}
        late: CacheServiceError = DeadlineExceeded("the timeout passed before these keys were sent")
        for part in some:
            if self._router().seconds_left(times) <= 0:
                errors |= dict.fromkeys(part, late)
                continue
            try:
                results |= await work(part)
            except CacheServiceError as error:
                results |= error.found
                errors |= error.failed or dict.fromkeys(part, error)
                late = error if self._router().seconds_left(times) <= 0 else late
        return results


def parts(items: list[Item], size: int) -> list[list[Item]]:
    """Cuts the list into parts of at most `size` elements."""
    return [items[start : start + size] for start in range(0, len(items), size)]


def _raise_first(errors: ErrorsByKey) -> None:
    if errors:
        raise next(iter(errors.values()))
