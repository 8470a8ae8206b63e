"""The rights that an operation needs. They follow from what its result reveals, not from its name.

A caller without the right to read a key may learn whether the key has an entry, and that entry's kind,
version and size. An operation whose result or error can depend on anything else needs the right to read. An
operation that changes an entry, or can make other callers wait, needs the right to write.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import assert_never

from cacheservice.node import operations as ops
from cacheservice.node.operations import Operation, Result
from cacheservice.server.auth.rules import Action
from cacheservice.v1.collections_pb2 import ListPushRequest


def required_rights(operation: Operation) -> Sequence[tuple[Action, str]]:
    """Returns each right that the operation needs, with the key or the prefix of keys that it is for."""
    key = operation.key
    match operation:
        case ops.Get():
            return (("read", key), ("write", key)) if operation.lease else (("read", key),)
        case ops.ReadCollection():
            joined = () if operation.join is None else (operation.join.prefix,)
            return [("read", name) for name in (key, *operation.others, *joined)]
        case ops.Set() | ops.Delete() | ops.Touch():
            return (("write", key),)
        case ops.WriteCollection() if isinstance(operation.request, ListPushRequest):
            return (("write", key),)
        case ops.Increment() | ops.Release() | ops.Renew() | ops.WriteCollection():
            # Leaving the counts out of a response would not do for collections: the version, the removal of
            # the last member, and the error of a full collection also tell whether a member was there.
            return (("write", key), ("read", key))
        case _:
            assert_never(operation)


def hide_compressed_sizes(answers: Sequence[Result]) -> None:
    """Clears `held_bytes`, for a caller that may not read all keys.

    Dictionaries have excerpts of other callers' values. A caller could write guesses under its own keys, and
    find those values by how well the guesses compress (as in CRIME, Rizzo and Duong, 2012).
    """
    for answer in answers:
        if isinstance(answer, ops.GetResult):
            answer.held_bytes = 0
