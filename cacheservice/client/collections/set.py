"""Sets of unique members, such as followers or items that a user has seen."""

from collections import abc
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Generic, Unpack

from cacheservice.client.collections.collection import (
    PAGE_SIZE,
    Collection,
    LoadOptions,
    Member,
    Members,
    MembersWrite,
    Unencodable,
    WriteOptions,
    added_by,
    checked_count,
    removed_by,
)
from cacheservice.client.host import CollectionHost
from cacheservice.client.values.arguments import check_iterable
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.keys import checked_key
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CollectionTooLarge
from cacheservice.v1 import collections_pb2 as pb


class UnsortedSet(Collection[Value], Generic[Member, Value]):
    """An unordered set of unique members.

        followers = cache.unsorted_set("followers:1", member=int)
        await followers.add(17, 18)
        print(await followers.contains(17))

    Writes take the options of WriteOptions.
    """

    __slots__ = ("_members",)

    def __init__(self, client: CollectionHost[Value], key: str, member: type[Member]) -> None:
        super().__init__(client, key)
        self._members = Members(key, member)

    async def __aiter__(self) -> AsyncIterator[Member]:
        """Yields the members in the order of their text. It reads a page at a time.

        Every member that stays in the set meanwhile comes once.
        """
        after = ""
        while True:
            page = await self._page(after=after, limit=PAGE_SIZE)
            for member in self._members.read(page.members[:]):
                yield member
            if not page.has_more:
                return
            after = page.members[-1]

    async def add(self, *members: Member, **options: Unpack[WriteOptions]) -> MembersWrite:
        """Adds members."""
        return added_by(await self._write(self._add_request(members), options))

    async def remove(self, *members: Member, **options: Unpack[WriteOptions]) -> MembersWrite:
        """Removes members."""
        request = pb.SetRemoveRequest(key=self.key, members=self._members.texts(members))
        return removed_by(await self._write(request, options))

    async def contains(self, member: Member) -> bool:
        """Whether the member is in the set."""
        request = driver_pb2.SetContainsRequest(key=self.key, members=(self._members.text(member),))
        return bool((await self._read(request)).found[0])

    async def contains_many(self, members: Iterable[Member]) -> set[Member]:
        """Returns the given members that are in the set."""
        self._check_several("members", members)
        wanted = list(members)
        if not wanted:
            return set()
        request = driver_pb2.SetContainsRequest(key=self.key, members=self._members.texts(wanted))
        found = (await self._read(request)).found[:]
        return {member for member, is_found in zip(wanted, found, strict=True) if is_found}

    async def members(self) -> set[Member]:
        """Returns all members, however many, read in pages of up to 10,000.

        Members that are added or removed between two pages may be missing, or included.
        """
        return set(self._members.read(await self._texts_from(await self._page())))

    async def get_or_load(
        self,
        loader: Callable[[str], Awaitable[abc.Collection[Member] | None]],
        **options: Unpack[LoadOptions],
    ) -> set[Member]:
        """Reads the set like `members`. On a miss, calls `loader(key)` for all its members, and caches them.

        One caller loads the set, while all others, in any process, wait for it. The limit is 10,000 members.
        """
        request = driver_pb2.SetMembersRequest(key=self.key)
        found = await self._read_or_load(request, loader, self._add_request, options)
        if isinstance(found, Unencodable):
            return set(found.contents)
        return set(self._members.read(found.members))

    async def random(self, count: int = 1) -> list[Member]:
        """Returns up to `count` different members, chosen at random."""
        return self._members.read((await self._page(limit=checked_count(count), at_random=True)).members)

    async def union(self, *keys: str) -> set[Member]:
        """Returns the members that are in this set or in any of the sets at `keys`.

        All keys need the same hash tag, such as `{user:1}:liked` and `{user:1}:read`, so that one node has
        them. The limit is 100 keys. Large sets are combined here, from their pages, and not at one moment.
        """
        return await self._combined(keys, pb.SET_COMBINATION_ANY)

    async def intersection(self, *keys: str) -> set[Member]:
        """Returns the members that are in this set and in all the sets at `keys`; see `union`."""
        return await self._combined(keys, pb.SET_COMBINATION_ALL)

    async def size(self) -> int:
        """Returns the number of members."""
        return int((await self._page(limit=1)).size)

    def _check_several(self, name: str, members: Iterable[Member]) -> None:
        check_iterable(name, members, self._members.kind.__name__)

    def _add_request(self, members: Iterable[Member], name: str = "members") -> pb.SetAddRequest:
        self._check_several(name, members)
        return pb.SetAddRequest(key=self.key, members=self._members.texts(members))

    async def _find(self, request: Any) -> Any:
        """Joins all pages, so that the set is loaded if it or its nodes disappear between two of them."""
        whole = page = await super()._find(request)
        while page is not None and page.has_more:
            page = await super()._find(driver_pb2.SetMembersRequest(key=self.key, after=page.members[-1]))
            if page is None or not page.size:
                return page
            whole.members.extend(page.members)
        return whole

    def _page(self, **options: Any) -> Awaitable[Any]:
        return self._read(driver_pb2.SetMembersRequest(key=self.key, **options))

    async def _texts_from(self, page: Any) -> list[str]:
        """Returns the members of this page and all later ones; none if the set disappears meanwhile."""
        texts: list[str] = page.members[:]
        while page.has_more:
            page = await self._page(after=texts[-1])
            texts += page.members[:]
        return texts if page.size else []

    async def _combined(self, keys: Iterable[str], how: pb.SetCombination.ValueType) -> set[Member]:
        wanted = [self.key, *map(checked_key, keys)]
        with suppress(CollectionTooLarge):
            found = await self._read(pb.SetCombineRequest(keys=wanted, combination=how))
            if not found.has_more:
                return set(self._members.read(found.members))
        sets: list[UnsortedSet[str, Value]] = [UnsortedSet(self._client, key, str) for key in wanted]
        if how == pb.SET_COMBINATION_ANY:
            return set(self._members.read([text for each in sets for text in await each.members()]))
        sizes = {each: await each.size() for each in sets}
        smallest, *others = sorted(sets, key=sizes.__getitem__)
        texts = list(await smallest.members())
        for other in others:
            slices = [texts[start : start + PAGE_SIZE] for start in range(0, len(texts), PAGE_SIZE)]
            texts = [text for each in slices for text in await other.contains_many(each)]
        return set(self._members.read(texts))
