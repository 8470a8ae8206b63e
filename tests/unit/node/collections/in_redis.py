"""Collections in a real Redis, with the methods of the naive ones."""

from typing import Any

from redis import ResponseError

from cacheservice.node.collections.hashes import NEVER
from cacheservice.node.collections.sorted_sets import AddRule, Scored, ScoreRange

KEY = "collection"
SECOND = "second"


class RedisSortedSet:
    def __init__(self, client: Any) -> None:
        self._client = client
        client.delete(KEY)

    def add(self, scores: dict[bytes, float], rule: AddRule, keep: int) -> tuple[int, int]:
        changed, before = 0, self._client.zcard(KEY)
        if scores:
            changed = self._client.zadd(
                KEY,
                scores,
                ch=True,
                nx=rule == AddRule.IF_ABSENT,
                xx=rule == AddRule.IF_PRESENT,
                gt=rule == AddRule.IF_GREATER,
                lt=rule == AddRule.IF_LESS,
            )
        added = self._client.zcard(KEY) - before
        self._keep(keep)
        return added, changed - added

    def increment(self, deltas: dict[bytes, float], keep: int) -> list[float]:
        sums = [self._client.zincrby(KEY, delta, member) for member, delta in deltas.items()]
        self._keep(keep)
        return sums

    def remove(self, members: list[bytes]) -> int:
        return int(self._client.zrem(KEY, *members)) if members else 0

    def remove_ranks(self, start: int, stop: int | None, descending: bool) -> int:
        if stop == 0:
            return 0
        first, last = start, _last(stop)
        if descending:
            first, last = -1 - last, -1 - first
        return int(self._client.zremrangebyrank(KEY, first, last))

    def remove_scores(self, scores: ScoreRange) -> int:
        return int(self._client.zremrangebyscore(KEY, *_bounds(scores)))

    def scores_of(self, members: list[bytes]) -> list[float | None]:
        return self._client.zmscore(KEY, members) if members else []

    def ranks_of(self, members: list[bytes], descending: bool) -> list[int | None]:
        rank = self._client.zrevrank if descending else self._client.zrank
        return [rank(KEY, member) for member in members]

    def by_rank(self, start: int, stop: int | None, descending: bool) -> Scored:
        if stop == 0:
            return [], []
        return _scored(self._client.zrange(KEY, start, _last(stop), desc=descending, withscores=True))

    def by_score(self, scores: ScoreRange, offset: int, limit: int | None, descending: bool) -> Scored:
        low, high = _bounds(scores)
        page = {"start": offset, "num": -1 if limit is None else limit, "withscores": True}
        if descending:
            return _scored(self._client.zrevrangebyscore(KEY, high, low, **page))
        return _scored(self._client.zrangebyscore(KEY, low, high, **page))

    def count(self, scores: ScoreRange) -> int:
        return int(self._client.zcount(KEY, *_bounds(scores)))

    def _keep(self, keep: int) -> None:
        if keep > 0:
            self._client.zremrangebyrank(KEY, 0, -keep - 1)
        elif keep < 0:
            self._client.zremrangebyrank(KEY, -keep, -1)


def _last(stop: int | None) -> int:
    """Redis includes the end of a range. So it has no way to say that a range ends before position 0."""
    return -1 if stop is None else stop - 1


def _bounds(scores: ScoreRange) -> tuple[str, str]:
    low, high, without_low, without_high = scores
    return f"{'(' * without_low}{low}", f"{'(' * without_high}{high}"


def _scored(rows: list[tuple[bytes, float]]) -> Scored:
    return [member for member, _ in rows], [score for _, score in rows]


class RedisHash:
    """Without expiry of fields, which Redis has from 7.4 on."""

    def __init__(self, client: Any) -> None:
        self.now = 0
        self._client = client
        client.delete(KEY)

    def set(self, values: dict[bytes, bytes], if_absent: bool, expires: int) -> int:
        assert expires == NEVER
        if if_absent:
            return sum(self._client.hsetnx(KEY, field, value) for field, value in values.items())
        return self._client.hset(KEY, mapping=values) if values else 0

    def increment(self, field: bytes, delta: int) -> int | None:
        try:
            return int(self._client.hincrby(KEY, field, delta))
        except ResponseError:
            return None

    def expires_of(self, fields: list[bytes]) -> list[int | None]:
        raise NotImplementedError

    def remove(self, fields: list[bytes]) -> int:
        return self._client.hdel(KEY, *fields) if fields else 0

    def get(self, fields: list[bytes]) -> list[bytes | None]:
        return self._client.hmget(KEY, fields) if fields else []

    def items(self) -> dict[bytes, bytes]:
        return dict(self._client.hgetall(KEY))


class RedisList:
    def __init__(self, client: Any) -> None:
        self._client = client
        client.delete(KEY)

    def push_back(self, elements: list[bytes], keep: int) -> None:
        if elements:
            self._client.rpush(KEY, *elements)
        if keep:
            self._client.ltrim(KEY, -keep, -1)

    def push_front(self, elements: list[bytes], keep: int) -> None:
        if elements:
            self._client.lpush(KEY, *elements)
        if keep:
            self._client.ltrim(KEY, 0, keep - 1)

    def pop_back(self, count: int) -> list[bytes]:
        return self._client.rpop(KEY, count) or []

    def pop_front(self, count: int) -> list[bytes]:
        return self._client.lpop(KEY, count) or []

    def elements(self, start: int, stop: int | None) -> list[bytes]:
        return [] if stop == 0 else self._client.lrange(KEY, start, _last(stop))


class RedisSet:
    def __init__(self, client: Any) -> None:
        self._client = client
        client.delete(KEY)

    def add(self, members: list[bytes]) -> int:
        return self._client.sadd(KEY, *members) if members else 0

    def remove(self, members: list[bytes]) -> int:
        return self._client.srem(KEY, *members) if members else 0

    def contains(self, members: list[bytes]) -> list[bool]:
        return list(map(bool, self._client.smismember(KEY, members))) if members else []

    def members(self) -> set[bytes]:
        return set(self._client.smembers(KEY))

    def union(self, members: list[bytes]) -> set[bytes]:
        self._fill_second(members)
        return set(self._client.sunion(KEY, SECOND))

    def intersection(self, members: list[bytes]) -> set[bytes]:
        self._fill_second(members)
        return set(self._client.sinter(KEY, SECOND))

    def _fill_second(self, members: list[bytes]) -> None:
        self._client.delete(SECOND)
        if members:
            self._client.sadd(SECOND, *members)
