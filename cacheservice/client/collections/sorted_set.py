"""Sorted sets: members ordered by a numeric score, for feeds and leaderboards."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final, Generic, Literal, Unpack, get_args

from cacheservice.client.collections.collection import (
    PAGE_SIZE,
    Collection,
    Incremented,
    LoadOptions,
    Member,
    Members,
    MembersWrite,
    Unencodable,
    WriteOptions,
    checked_count,
    removed_by,
    state_of,
)
from cacheservice.client.host import CollectionHost
from cacheservice.client.values.arguments import (
    check_mapping,
    checked_bound,
    checked_score,
    checked_text,
    checked_uint32,
)
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.keys import valid_keys
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CollectionTooLarge
from cacheservice.v1 import collections_pb2 as pb

OnlyIf = Literal["absent", "present", "greater", "less"]
"""The condition under which `SortedSet.add` writes a score.

"absent" only adds members, and "present" only updates them. "greater" and "less" add members, and update a
score only if the new one is greater, or less.
"""

_MAX_RANKS: Final = 2**32 - 1
_RULES: Final = {
    None: pb.SCORE_RULE_UNSPECIFIED,
    "absent": pb.SCORE_RULE_IF_ABSENT,
    "present": pb.SCORE_RULE_IF_PRESENT,
    "greater": pb.SCORE_RULE_IF_GREATER,
    "less": pb.SCORE_RULE_IF_LESS,
}


class SortedSet(Collection[Value], Generic[Member, Value]):
    """A set whose members are ordered by score, and by their text if scores are equal.

        feed = cache.sorted_set("feed:1")
        await feed.add({"post:7": time.time()}, keep_highest=800, ttl=3600)
        newest = await feed.range(count=20, highest_first=True)

    Ranks count from 0, from the lowest score, or with `highest_first` from the highest.

    Scores are doubles. A number that a double would round, such as most ints above 2**53, raises
    InvalidArgument.

    Writes take the options of WriteOptions.
    """

    __slots__ = ("_members",)

    def __init__(self, client: CollectionHost[Value], key: str, member: type[Member]) -> None:
        super().__init__(client, key)
        self._members = Members(key, member)

    async def __aiter__(self) -> AsyncIterator[tuple[Member, float]]:
        """Yields each member with its score, in the order of the members' text. It reads a page at a time.

        Every member that stays in the set meanwhile comes once, however its score changes.
        """
        after = ""
        while True:
            page = await self._read(
                driver_pb2.SortedSetRangeRequest(key=self.key, after=after, limit=PAGE_SIZE)
            )
            for pair in self._pairs(page):
                yield pair
            if not page.has_more:
                return
            after = page.members[-1]

    async def add(
        self,
        scores: Mapping[Member, float],
        *,
        only_if: OnlyIf | None = None,
        keep_highest: int = 0,
        keep_lowest: int = 0,
        **options: Unpack[WriteOptions],
    ) -> MembersWrite:
        """Adds members with their scores, and updates the scores of existing members.

        With `keep_highest`, the set is then trimmed to that many members with the highest scores; with
        `keep_lowest`, with the lowest.
        """
        if only_if not in _RULES:
            raise ValueError(f"only_if must be one of {get_args(OnlyIf)}, not {only_if!r}")
        request = self._add_request(scores)
        request.rule = _RULES[only_if]
        request.keep_highest = checked_uint32("keep_highest", keep_highest)
        request.keep_lowest = checked_uint32("keep_lowest", keep_lowest)
        response = await self._write(request, options)
        return MembersWrite(*state_of(response), response.added, response.changed)

    async def incr(
        self,
        member: Member,
        delta: float = 1,
        *,
        keep_highest: int = 0,
        keep_lowest: int = 0,
        **options: Unpack[WriteOptions],
    ) -> Incremented[float]:
        """Adds `delta` to the score of a member. A new member starts at 0."""
        request = pb.SortedSetIncrementRequest(
            key=self.key,
            member=self._members.text(member),
            delta=checked_score("delta", delta),
            keep_highest=checked_uint32("keep_highest", keep_highest),
            keep_lowest=checked_uint32("keep_lowest", keep_lowest),
        )
        response = await self._write(request, options)
        return Incremented(*state_of(response), response.score)

    async def remove(self, *members: Member, **options: Unpack[WriteOptions]) -> MembersWrite:
        """Removes members."""
        names = pb.Names(names=self._members.texts(members))
        request = pb.SortedSetRemoveRequest(key=self.key, members=names)
        return removed_by(await self._write(request, options))

    async def remove_ranks(
        self, first: int, count: int, *, highest_first: bool = False, **options: Unpack[WriteOptions]
    ) -> MembersWrite:
        """Removes `count` members from the rank `first` on. A long range goes as in `remove_scores`."""
        ranks = pb.RankRange(
            first=checked_uint32("first", first), count=checked_count(count, limit=_MAX_RANKS)
        )
        request = pb.SortedSetRemoveRequest(key=self.key, ranks=ranks, highest_first=bool(highest_first))
        return await self._remove_range(request, options)

    async def remove_scores(
        self, low: float = -math.inf, high: float = math.inf, **options: Unpack[WriteOptions]
    ) -> MembersWrite:
        """Removes the members with scores from `low` to `high`, both included.

        More than 10,000 may take several writes, of which an error leaves the earlier ones done. With
        `if_version` or `idempotency_key`, such a range raises CollectionTooLarge instead.
        """
        scores = _between(low, high)
        request = pb.SortedSetRemoveRequest(key=self.key, scores=scores)
        return await self._remove_range(request, options)

    async def range(
        self, first: int = 0, count: int | None = None, *, highest_first: bool = False
    ) -> list[tuple[Member, float]]:
        """Returns members with their scores from the rank `first` on: all, or `count` (1 to 10,000).

        Raises CollectionTooLarge above 100,000 members or the nodes' max_message_bytes; iterate instead.
        """
        request = self._ranks(first, count, highest_first)
        return self._pairs(await self._read(request))

    async def range_by_score(
        self,
        low: float = -math.inf,
        high: float = math.inf,
        *,
        offset: int = 0,
        count: int | None = None,
        highest_first: bool = False,
    ) -> list[tuple[Member, float]]:
        """Returns the members with scores from `low` to `high`, both included.

        It leaves out the first `offset`, and returns all others or up to `count`, within the limits of
        `range`. `math.nextafter(low, math.inf)` is the least score above `low`.
        """
        request = driver_pb2.SortedSetRangeRequest(
            key=self.key,
            scores=_between(low, high),
            highest_first=bool(highest_first),
            offset=checked_uint32("offset", offset),
            limit=0 if count is None else checked_count(count),
            unlimited=True,
        )
        return self._pairs(await self._read(request))

    async def entries(
        self, prefix: str, first: int = 0, count: int = 20, *, highest_first: bool = True
    ) -> list[tuple[Member, Value | None]]:
        """Returns a range of members, each with the cached value at the key `prefix + member`.

        The value is None if there is none. The node that is asked collects them, so this is a single call.
        But if the near cache keeps this key, the members come from there, and the values from `get_many`.
        """
        request = self._ranks(first, checked_count(count), highest_first)
        if self.key.startswith(self._client.cached_prefixes):
            return await self._near_cached_entries(request, checked_text("prefix", prefix))
        request.values_under = checked_text("prefix", prefix)
        request.without_scores = True
        found = await self._read(request)
        texts = found.members[:]  # Slices are faster than to iterate over the fields.
        failed = {error.index: prefix + texts[error.index] for error in found.errors[:]}
        missing = {*found.missing[:], *failed}
        values: list[Value | None] = self._client.values.read_all(texts, found.values[:], missing)
        if failed:
            # Ask for these again. Usually they did not fit into the response for all callers.
            again = await self._client.get_many(failed.values())
            for row, key in failed.items():
                values[row] = again.get(key)
        return list(zip(self._members.read(texts), values, strict=True))

    async def get_or_load(
        self,
        loader: Callable[[str], Awaitable[Mapping[Member, float] | None]],
        first: int = 0,
        count: int | None = None,
        *,
        highest_first: bool = False,
        **options: Unpack[LoadOptions],
    ) -> list[tuple[Member, float]]:
        """Reads the set like `range`. On a miss, calls `loader(key)` for all its members, and caches them.

            newest = await feed.get_or_load(load_feed, count=20, highest_first=True, ttl=3600)

        One caller loads the set, while all others, in any process, wait for it. The limit is 10,000 members.
        """
        request = self._ranks(first, count, highest_first)
        found = await self._read_or_load(request, loader, self._add_request, options)
        if isinstance(found, Unencodable):
            pairs = sorted(
                found.contents.items(),
                key=lambda pair: (-math.inf if pair[1] is None else pair[1], str(pair[0])),
                reverse=highest_first,
            )
            return pairs[first:][:count]
        if not isinstance(found, pb.SortedSetAddRequest):
            return self._pairs(found)
        ranked = sorted((each.score, each.member.encode(), each.member) for each in found.members)
        chosen = (ranked[::-1] if highest_first else ranked)[first:][:count]
        members = self._members.read([text for _, _, text in chosen])
        return [(member, score) for member, (score, _, _) in zip(members, chosen, strict=True)]

    async def scores(self, *members: Member) -> dict[Member, float]:
        """Returns the scores of the given members that are in the set."""
        found = (await self._scores(members)).scores[:]
        return {member: each.score for member, each in zip(members, found, strict=True) if each.found}

    async def rank(self, member: Member, *, highest_first: bool = False) -> int | None:
        """Returns how many members are before this one; None if it is not in the set."""
        found = await self._scores((member,))
        place = found.scores[0]
        if not place.found:
            return None
        return found.size - 1 - place.rank if highest_first else int(place.rank)

    async def count(self, low: float = -math.inf, high: float = math.inf) -> int:
        """Returns how many members have scores from `low` to `high`, both included."""
        request = driver_pb2.SortedSetRangeRequest(key=self.key, scores=_between(low, high), limit=1)
        return int((await self._read(request)).matching)

    async def size(self) -> int:
        """Returns the number of members."""
        return int((await self._read(self._ranks(0, 1, highest_first=False))).size)

    async def _remove_range(self, request: pb.SortedSetRemoveRequest, options: WriteOptions) -> MembersWrite:
        """Removes a range with one write if the node accepts that, and otherwise in slices."""
        try:
            return removed_by(await self._write(_sliced(request, 0, 0), options))
        except CollectionTooLarge:
            if options.get("if_version") is not None or options.get("idempotency_key") is not None:
                raise
        removed = 0
        while True:
            last = removed_by(await self._write(_sliced(request, PAGE_SIZE, removed), options))
            removed += last.removed
            if last.removed < PAGE_SIZE or removed == request.ranks.count:
                return replace(last, done=last.done or removed > 0, removed=removed)

    async def _near_cached_entries(
        self, request: driver_pb2.SortedSetRangeRequest, prefix: str
    ) -> list[tuple[Member, Value | None]]:
        texts = (await self._read(request)).members
        keys = [prefix + text for text in texts]
        values = await self._client.get_many(valid_keys(keys, {}))  # Too long a key has no value.
        return list(zip(self._members.read(texts), map(values.get, keys), strict=True))

    def _add_request(self, scores: Mapping[Member, float], name: str = "scores") -> pb.SortedSetAddRequest:
        check_mapping(name, scores, "members to scores")
        request = pb.SortedSetAddRequest(key=self.key)
        add = request.members.add
        for text, score in zip(self._members.texts(scores), scores.values(), strict=True):
            scored = add()
            scored.member, scored.score = text, checked_score("a score", score)
        return request

    def _scores(self, members: Iterable[Member]) -> Awaitable[Any]:
        request = driver_pb2.SortedSetScoresRequest(key=self.key, members=self._members.texts(members))
        return self._read(request)

    def _ranks(self, first: int, count: int | None, highest_first: bool) -> driver_pb2.SortedSetRangeRequest:
        request = driver_pb2.SortedSetRangeRequest(
            key=self.key, highest_first=bool(highest_first), unlimited=True
        )
        if count is not None:
            request.limit = checked_count(count)
        if first or type(first) is not int:
            request.ranks.first = checked_uint32("first", first)
        return request

    def _pairs(self, found: Any) -> list[tuple[Member, float]]:
        return list(zip(self._members.read(found.members[:]), found.scores[:], strict=True))


def _sliced(request: pb.SortedSetRemoveRequest, limit: int, removed: int) -> pb.SortedSetRemoveRequest:
    """Returns a new request for the next `limit` members of a range, of which `removed` are gone."""
    rest = pb.SortedSetRemoveRequest(limit=limit)
    rest.MergeFrom(request)
    if rest.HasField("ranks"):
        rest.ranks.count -= removed
    return rest


def _between(low: float | None, high: float | None) -> pb.ScoreRange:
    """Returns the range of scores from `low` to `high`. None leaves that end unbounded."""
    return pb.ScoreRange(
        min=None if low is None else checked_bound("low", low, math.inf),
        max=None if high is None else checked_bound("high", high, -math.inf),
    )
