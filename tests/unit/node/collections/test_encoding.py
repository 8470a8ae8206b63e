"""What opens as a collection, and what is refused."""

from collections.abc import Callable
from typing import Any

import pytest

from cacheservice.errors import WrongKind
from cacheservice.node.collections.encoding import ENCODING_VERSION
from cacheservice.node.collections.hashes import NEVER, PackedHash
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.collections.sets import PackedSet
from cacheservice.node.collections.sorted_sets import PackedSortedSet
from tests.unit.node.collections.edits import made

PACKED = {
    "a sorted set": made(PackedSortedSet().add({b"a": 1.0})[0]),
    "a hash": made(PackedHash(now=0).set({b"a": (b"", NEVER)})[0]),
    "a list": made(PackedList().push_back([b"a"])),
    "a set": made(PackedSet().add([b"a"])[0]),
    "a plain value": b"some text of a client",
    "a plain value ": b"x",
}
OPEN: dict[str, Callable[[bytes], Any]] = {
    "a sorted set": PackedSortedSet,
    "a hash": lambda packed: PackedHash(packed, now=0),
    "a list": PackedList,
    "a set": PackedSet,
}


@pytest.mark.parametrize("found", PACKED)
@pytest.mark.parametrize("wanted", OPEN)
def test_another_kind_is_refused_with_the_kind_found(found: str, wanted: str) -> None:
    packed = PACKED[found]
    if found == wanted:
        assert OPEN[wanted](packed).size == 1
    else:
        with pytest.raises(WrongKind, match=f"^the key holds {found.strip()}, not {wanted}$"):
            OPEN[wanted](packed)


def test_a_later_form_is_refused() -> None:
    packed = PACKED["a set"]
    with pytest.raises(
        WrongKind,
        match=f"a set in encoding {ENCODING_VERSION + 1}, but this node supports only {ENCODING_VERSION}",
    ):
        PackedSet(packed[:1] + bytes([ENCODING_VERSION + 1]) + packed[2:])
