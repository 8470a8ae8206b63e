"""The ids of the last writes beside a list of them."""

from random import Random
from struct import pack, unpack_from

from hypothesis import given
from hypothesis import strategies as st

from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.stored import (
    ID_SECONDS,
    MAX_IDS,
    MAX_IDS_BYTES,
    StoredCollection,
    find_id,
    start_of,
)

HEAD = b"the entry's header"
IDS = st.integers(0, 5).map(lambda number: b"%d" % number)


def after(value: bytes, now: int, request_id: bytes) -> bytes:
    held = StoredCollection(HEAD + value, len(HEAD), 1, now, Random(0))
    return Edit(held.packed, held.ids_with(request_id)).value()


@given(st.lists(st.tuples(st.one_of(st.just(b""), IDS), st.integers(0, ID_SECONDS)), max_size=20), IDS)
def test_an_id_counts_for_its_time(writes: list[tuple[bytes, int]], wanted: bytes) -> None:
    value, now, noted = b"", 1_700_000_000, dict[bytes, int]()
    for request_id, seconds in writes:
        now += seconds
        value = after(value, 1_000 * now, request_id)
        if request_id:
            noted[request_id] = now
        held = StoredCollection(HEAD + value, len(HEAD), 1, 1_000 * now, Random(0))
        is_noted = wanted in noted and noted[wanted] > now - ID_SECONDS
        assert held.is_duplicate(wanted) is is_noted
        assert held.version == 0
        assert start_of(HEAD + value, len(HEAD)) == len(HEAD + value)


def test_the_latest_are_kept() -> None:
    value, now = b"", 1_700_000_000_000
    for number in range(MAX_IDS + 10):
        value = after(value, now, b"%d" % number)
    assert len(value) == MAX_IDS_BYTES
    held = StoredCollection(value, 0, 1, now, Random(0))
    assert [held.is_duplicate(b"%d" % number) for number in (9, 10, MAX_IDS + 9)] == [False, True, True]


def test_an_id_is_not_found_across_two_others() -> None:
    ids = pack("=QIQI", 1, 2, 3, 4)
    [across] = unpack_from("=Q", ids, 4)
    assert [find_id(ids, 0, len(ids), digest) for digest in (1, across, 3)] == [0, -1, 12]
