"""Hashes: objects whose fields are read and written one by one, such as sessions and profiles."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, Unpack

from cacheservice.client.batching.operations import HashGet, HashSet
from cacheservice.client.collections.collection import (
    PAGE_SIZE,
    Collection,
    Incremented,
    LoadOptions,
    MembersWrite,
    Unencodable,
    WriteOptions,
    added_by,
    removed_by,
    state_of,
)
from cacheservice.client.loading.load import in_loader
from cacheservice.client.values.arguments import (
    Duration,
    check_mapping,
    checked_int64,
    checked_text,
    checked_texts,
    checked_ttl,
)
from cacheservice.client.values.codecs import Value
from cacheservice.driver.v1 import driver_pb2
from cacheservice.v1 import collections_pb2 as pb

_ANY_NAME: Final = "size"
"""A field name for requests that need only the hash's size. The field need not exist."""


class Hash(Collection[Value]):
    """A map from field names to values, which the client's codec encodes.

        session = cache.hash("session:4f1e")
        await session.set({"user": b"17", "theme": b"dark"}, ttl=1800, renew=True)
        print(await session.get("user"))

    Writes take the options of WriteOptions.
    """

    __slots__ = ()

    async def __aiter__(self) -> AsyncIterator[tuple[str, Value]]:
        """Yields each name with its value, in the order of the names. It reads a page at a time.

        Every field that stays in the hash meanwhile comes once. Raises UndecodableValue like `all`.
        """
        after = ""
        while True:
            page = await self._read(driver_pb2.HashGetRequest(key=self.key, after=after, limit=PAGE_SIZE))
            for field in page.fields[:]:
                yield field.name, self._client.values.decode(self.key, field.value)
            if not (after := page.next):
                return

    async def set(
        self,
        fields: Mapping[str, Value],
        *,
        field_ttl: Duration = None,
        if_absent: bool = False,
        **options: Unpack[WriteOptions],
    ) -> MembersWrite:
        """Writes fields; with `if_absent`, only fields that the hash lacks.

        With `field_ttl`, these fields alone are removed after that many seconds. `ttl` applies to the whole
        hash. In a strict namespace, `field_ttl` raises InvalidArgument.
        """
        write = self._set(fields, "fields", checked_ttl("field_ttl", field_ttl), if_absent)
        if options:
            if not options.keys() <= {"ttl", "renew"}:
                return added_by(await self._write(write.request, options))
            write.expire(options.get("ttl"), options.get("renew"))
        return MembersWrite(*await self._client.perform(write))

    async def get(self, name: str) -> Value | None:
        """Returns the value of a field, or None."""
        if in_loader():
            return (await self.get_many([name])).get(name)
        data = await self._client.perform(HashGet(self.key, name))
        return None if data is None else self._client.values.read(name, data, None)

    async def get_many(self, names: Iterable[str]) -> dict[str, Value]:
        """Returns the values of the given fields that exist."""
        wanted = checked_texts("names", names, "name")
        return self._fields(await self._get(wanted)) if wanted else {}

    async def all(self) -> dict[str, Value]:
        """Returns all fields as they are at one moment, in the order of their names.

        Raises CollectionTooLarge above 100,000 fields or the nodes' max_message_bytes; iterate instead.
        Raises UndecodableValue if the codec cannot decode one. For `get` and `get_many`, it is a miss.
        """
        return self._all_fields(await self._get(()))

    async def get_or_load(
        self,
        loader: Callable[[str], Awaitable[Mapping[str, Value] | None]],
        **options: Unpack[LoadOptions],
    ) -> dict[str, Value]:
        """Reads the hash like `all`. On a miss, calls `loader(key)` for all its fields, and caches them.

        One caller loads the hash, while all others, in any process, wait for it. The limit is 10,000 fields.
        """
        found = await self._read_or_load(
            driver_pb2.HashGetRequest(key=self.key), loader, self._set_request, options
        )
        return dict(found.contents) if isinstance(found, Unencodable) else self._all_fields(found)

    async def incr(
        self, name: str, delta: int = 1, *, initial: int = 0, **options: Unpack[WriteOptions]
    ) -> Incremented[int]:
        """Adds `delta` to a counter, which starts at `initial` if it is missing."""
        request = pb.HashIncrementRequest(
            key=self.key,
            name=checked_text("name", name),
            delta=checked_int64("delta", delta),
            initial=checked_int64("initial", initial),
        )
        response = await self._write(request, options)
        return Incremented(*state_of(response), response.value)

    async def remove(self, *names: str, **options: Unpack[WriteOptions]) -> MembersWrite:
        """Removes fields."""
        request = pb.HashRemoveRequest(key=self.key, names=checked_texts("names", names, "name"))
        return removed_by(await self._write(request, options))

    async def size(self) -> int:
        """Returns the number of fields."""
        return int((await self._get((_ANY_NAME,))).size)

    def _set(self, fields: Mapping[str, Value], argument: str, field_ttl_ms: int, if_absent: bool) -> HashSet:
        check_mapping(argument, fields, "names to values")
        return HashSet(self.key, fields, self._client.values.encode, field_ttl_ms, if_absent)

    def _set_request(self, fields: Mapping[str, Value], argument: str) -> Any:
        return self._set(fields, argument, 0, False).request

    def _get(self, names: Iterable[str]) -> Awaitable[Any]:
        return self._read(driver_pb2.HashGetRequest(key=self.key, names=names))

    def _all_fields(self, found: Any) -> dict[str, Value]:
        fields = found.fields[:]
        values = self._client.values.decode_all(self.key, [field.value for field in fields])
        return {field.name: value for field, value in zip(fields, values, strict=True)}

    def _fields(self, found: Any) -> dict[str, Value]:
        return self._client.values.read_many({field.name: field.value for field in found.fields[:]})
