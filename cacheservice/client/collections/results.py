"""Results of writes to collections. Another version than `if_version` is a result, not an exception."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Generic

from typing_extensions import TypeVar

from cacheservice.client.values.codecs import Value
from cacheservice.v1 import collections_pb2 as pb

Number = TypeVar("Number", int, float)

_DONE = (pb.COLLECTION_OUTCOME_DONE, pb.COLLECTION_OUTCOME_ALREADY_DONE)


@dataclass(frozen=True, slots=True)
class CollectionWrite:
    """The result of a write. It is true if the write took place."""

    done: bool
    """False only if `if_version` or `if_present` was not met."""
    version: int
    """The collection's version now; 0 if it does not exist, because it is empty."""
    size: int
    """Number of its members, fields or elements now."""
    replicas: int
    """Number of nodes that held it when the write was acknowledged, including its owner."""

    def __bool__(self) -> bool:
        return self.done


@dataclass(frozen=True, slots=True)
class MembersWrite(CollectionWrite):
    """The result of adding or removing members or fields.

    The numbers are 0 if the answer to the write was lost and a second attempt found that it had taken place.
    """

    added: int = 0
    """Number of those that are new."""
    changed: int = 0
    """Number of members whose scores changed."""
    removed: int = 0
    """Number of those that are gone."""


@dataclass(frozen=True, slots=True)
class Incremented(CollectionWrite, Generic[Number]):
    """The result of an addition."""

    value: Number
    """The sum; or what there is, if the addition did not take place."""


@dataclass(frozen=True, slots=True)
class Popped(CollectionWrite, Generic[Value]):
    """What was taken from a list. It is true if that is anything."""

    elements: list[Value]
    """The elements, the one that stood outermost first."""

    def __bool__(self) -> bool:
        return bool(self.elements)


def state_of(response: Any) -> tuple[bool, int, int, int]:
    """Returns the fields of a CollectionWrite."""
    state = response.state
    return state.outcome in _DONE, state.version, state.size, state.replicas


def members_write(response: Any) -> MembersWrite:
    """Returns the result in a response that counts what was added, changed or removed."""
    counts = (getattr(response, name, 0) for name in ("added", "changed", "removed"))
    return MembersWrite(*state_of(response), *counts)
