"""Damaged values are refused, whatever the damage."""

from math import nan
from struct import pack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import InvalidArgument
from cacheservice.node.collections.checks import check
from cacheservice.node.collections.encoding import ENCODING_VERSION, HASH, LIST, SET, SORTED_SET
from cacheservice.node.collections.hashes import NEVER, PackedHash
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.collections.sets import PackedSet
from cacheservice.node.collections.sorted_sets import PackedSortedSet, fingerprint_of
from tests.unit.node.collections.edits import made
from tests.unit.node.collections.packed_strings import packed as strings

NAMES = st.one_of(st.text("abcäö", min_size=1, max_size=3), st.text("ab", min_size=2, max_size=2)).map(
    str.encode
)
SCORES = st.one_of(st.just(0.0), st.floats(allow_nan=False))
TIMES = st.sampled_from([0, 5, NEVER, NEVER, NEVER])


def hash_of(contents: dict[bytes, tuple[bytes, int]]) -> bytes:
    value = b""
    for field, (content, expires) in contents.items():
        value = made(PackedHash(value, now=-1).set({field: (content, expires)})[0], value)
    return value


VALUES = st.one_of(
    st.dictionaries(NAMES, SCORES, min_size=1).map(lambda scores: made(PackedSortedSet().add(scores)[0])),
    st.lists(st.binary(max_size=3), min_size=1).map(lambda elements: made(PackedList().push_back(elements))),
    st.sets(NAMES, min_size=1).map(lambda members: made(PackedSet().add(members)[0])),
    st.dictionaries(NAMES, st.tuples(st.binary(max_size=3), TIMES), min_size=1).map(hash_of),
)
"""Whatever the classes write."""


def written_anew(value: bytes) -> bytes:
    """What the classes write if they get what they read in the value."""
    if value[0] == SORTED_SET:
        members, scores = PackedSortedSet(value).by_rank()
        return made(PackedSortedSet().add(dict(zip(members, scores, strict=True)))[0])
    if value[0] == SET:
        return made(PackedSet().add(PackedSet(value).page())[0])
    if value[0] == LIST:
        return made(PackedList().push_back(PackedList(value).elements()))
    return hash_of(dict(PackedHash(value, now=-1).items()))


def is_accepted(value: bytes) -> bool:
    try:
        check(value)
    except InvalidArgument:
        return False
    return True


@given(VALUES, st.data())
def test_a_damaged_value_that_passes_the_check_is_well_formed(value: bytes, data: st.DataObject) -> None:
    assert is_accepted(value)
    place = data.draw(st.integers(0, len(value) - 1))
    damaged = value[:place] + data.draw(st.binary(max_size=4)) + value[place + data.draw(st.integers(0, 4)) :]
    if is_accepted(damaged):
        assert written_anew(damaged) == damaged


@given(st.sampled_from([SORTED_SET, HASH, LIST, SET]), st.binary())
def test_arbitrary_bytes_are_refused_or_canonical(kind: int, columns: bytes) -> None:
    value = bytes([kind, ENCODING_VERSION, 0, 0]) + columns
    assert not is_accepted(value) or written_anew(value) == value


def value_of(
    kind: int, *columns: bytes, count: int = 2, flags: int = 0, form: int = ENCODING_VERSION
) -> bytes:
    return pack("=BBHI", kind, form, flags, count) + b"".join(columns)


def sorted_set(scores: tuple[float, float], *members: bytes) -> bytes:
    return value_of(
        SORTED_SET, pack("=2d", *scores), bytes(map(fingerprint_of, members)), strings([*members])
    )


def offsets(*numbers: int) -> bytes:
    return pack(f"={1 + len(numbers)}I", 0, *numbers)


SOUND = {
    "sorted set": sorted_set((1.0, 2.0), b"b", b"a"),
    "hash": value_of(HASH, strings([b"a", b"b"]), strings([b"", b""])),
    "expiring hash": value_of(
        HASH, pack("=2Q", NEVER, 5), strings([b"a", b"b"]), strings([b"", b""]), flags=1
    ),
    "list": value_of(LIST, strings([b"b", b"a"])),
    "offsets": value_of(LIST, offsets(0, 1, 3), b"abc"),
    "set": value_of(SET, strings([b"a", b"b"])),
}
DAMAGED = {
    "nothing": b"",
    "another kind": value_of(SET + 1, strings([b"a", b"b"])),
    "another form": value_of(SET, strings([b"a", b"b"]), form=ENCODING_VERSION + 1),
    "no rows": value_of(SET, offsets(0), count=0),
    "a column of times in a set": value_of(SET, pack("=2Q", 5, 5), strings([b"a", b"b"]), flags=1),
    "cut off": SOUND["list"][:-1],
    "something behind it": SOUND["list"] + b"x",
    "more rows than bytes": value_of(LIST, strings([b"b", b"a"]), count=2**32 - 1),
    "more offsets than bytes": value_of(LIST, offsets(0, 1, 3), b"abc", count=2**32 - 1),
    "offsets that go back": value_of(LIST, offsets(0, 3, 2), b"abc"),
    "a first string that does not start at 0": value_of(LIST, pack("=4I", 0, 1, 2, 3), b"abc"),
    "offsets without need": value_of(LIST, offsets(0, 1, 2), b"ab"),
    "scores that fall": sorted_set((2.0, 1.0), b"a", b"b"),
    "equal scores, members that fall": sorted_set((1.0, 1.0), b"b", b"a"),
    "a member twice": sorted_set((1.0, 2.0), b"a", b"a"),
    "no number": sorted_set((1.0, nan), b"a", b"b"),
    "no number alone": value_of(
        SORTED_SET, pack("=d", nan), bytes([fingerprint_of(b"a")]), strings([b"a"]), count=1
    ),
    "no numbers": sorted_set((nan, nan), b"a", b"b"),
    "minus zero": sorted_set((-0.0, 1.0), b"a", b"b"),
    "wrong fingerprints": value_of(SORTED_SET, pack("=2d", 1.0, 2.0), b"\0\0", strings([b"a", b"b"])),
    "members of a set that fall": value_of(SET, strings([b"b", b"a"])),
    "fields that fall": value_of(HASH, strings([b"b", b"a"]), strings([b"", b""])),
    "times without need": value_of(HASH, b"\xff" * 16, strings([b"a", b"b"]), strings([b"", b""]), flags=1),
    "an empty member": value_of(SET, strings([b"", b"a"])),
    "a long member": value_of(SET, strings([b"a", b"b" * 3_073])),
    "a member that is not UTF-8": value_of(SET, strings([b"a", b"\xc3"])),
}


@pytest.mark.parametrize("name", SOUND)
def test_sound_values_are_accepted(name: str) -> None:
    assert is_accepted(SOUND[name])
    assert written_anew(SOUND[name]) == SOUND[name]


@pytest.mark.parametrize("name", DAMAGED)
def test_damaged_values_are_refused(name: str) -> None:
    assert not is_accepted(DAMAGED[name])
