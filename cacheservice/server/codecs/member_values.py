"""The values of a sorted set's members, in the response to a range: a feed with its posts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from cacheservice.errors import CacheServiceError
from cacheservice.node.operations import GetOutcome
from cacheservice.v1 import collections_pb2 as pb
from cacheservice.wire import to_status

_MISSING: Final = (GetOutcome.MISS, GetOutcome.ABSENT)


class MemberValues:
    """See ValueJoin."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix

    def keys(self, response: pb.SortedSetRangeResponse) -> list[str]:
        prefix = self.prefix
        members: list[str] = response.members[:]  # Faster than to iterate over the field.
        return [prefix + member for member in members]

    def mark_lacking(
        self,
        response: pb.SortedSetRangeResponse,
        outcomes: Sequence[int],
        errors: Mapping[int, CacheServiceError],
    ) -> None:
        response.missing.extend([row for row, outcome in enumerate(outcomes) if outcome in _MISSING])
        for row, error in errors.items():
            response.errors.add(index=row, status=to_status(error))
