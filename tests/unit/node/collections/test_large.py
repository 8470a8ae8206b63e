"""Large collections with tiny leaves beside the naive ones, by the same rules as the small ones."""

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import rule, run_state_machine_as_test

from cacheservice.errors import CollectionTooLarge, WrongKind
from cacheservice.limits import MAX_EDITED_ELEMENTS, MAX_ELEMENTS_AT_ONCE
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.encoding import HASH, LIST, SET, SORTED_SET
from cacheservice.node.collections.forms import UNLIMITED, fitted, to_large, to_packed
from cacheservice.node.collections.hashes import NEVER, LargeHash, PackedHash
from cacheservice.node.collections.large import Large, follow
from cacheservice.node.collections.lists import LargeList, PackedList
from cacheservice.node.collections.sets import LargeSet, PackedSet
from cacheservice.node.collections.sorted_sets import LargeSortedSet, PackedSortedSet
from cacheservice.node.collections.tree import encode_row, rows_between
from tests.effort import examples
from tests.unit.node.collections.edits import made
from tests.unit.node.collections.hash_machine import HashMachine
from tests.unit.node.collections.list_machine import ListMachine
from tests.unit.node.collections.set_machine import SetMachine
from tests.unit.node.collections.sorted_set_machine import SortedSetMachine
from tests.unit.node.collections.tiny import tiny_sizes


@pytest.fixture
def tiny() -> Iterator[None]:
    with tiny_sizes():
        yield


def trees_of(large: Large) -> list[bytes]:
    return [rows_between(tree, 0, tree.count) for tree in (large.rows, large.order)]


class Trees:
    """Keeps a machine's collection large, and shows the machine each edit as that of a small one."""

    large: Large

    def as_packed(self, edit: Edit | None) -> Edit | None:
        if edit is None:
            return None
        after = edit.large or Large(self.large.kind)
        if edit.large is not None:
            assert trees_of(follow(self.large, after.pending())) == trees_of(after)
        self.large = after.committed()
        packed = to_packed(after, 0, after.rows.count)
        if packed:
            assert trees_of(to_large(packed)) == trees_of(after)  # So the two trees agree.
        return Edit(b"", [packed] if packed else [])


class LargeSetMachine(Trees, SetMachine):
    large = Large(SET)

    @property
    def held(self) -> Any:
        return LargeSet(self.large, UNLIMITED)

    def write(self, written: tuple[Edit | None, int], expected: int) -> None:
        super().write((self.as_packed(written[0]), written[1]), expected)


class LargeListMachine(Trees, ListMachine):
    large = Large(LIST)

    @property
    def held(self) -> Any:
        return LargeList(self.large, UNLIMITED)

    def write(self, edit: Edit | None) -> None:
        super().write(self.as_packed(edit))


class LargeSortedSetMachine(Trees, SortedSetMachine):
    large = Large(SORTED_SET)

    @property
    def held(self) -> Any:
        return LargeSortedSet(self.large, UNLIMITED)

    def write(self, edit: Edit | None) -> None:
        super().write(self.as_packed(edit))

    @rule(limit=st.integers(1, 20))
    def read_by_pages(self, limit: int) -> None:
        for view in (self.held, PackedSortedSet(self.value)):
            found: list[tuple[bytes, float]] = []
            while page := list(zip(*view.page(found[-1][0] if found else b"", limit), strict=True)):
                found += page
            assert found == sorted(zip(*self.other.by_rank(0, None, False), strict=True))


class LargeHashMachine(Trees, HashMachine):
    large = Large(HASH)

    @property
    def held(self) -> Any:
        return LargeHash(self.large, UNLIMITED, now=self.now)

    def write(self, written: tuple[Edit | None, int], expected: int) -> None:
        expired = self.held.rows - self.held.size
        super().write((self.as_packed(written[0]), written[1]), expected)
        assert written[0] is None or self.held.rows - self.held.size <= max(0, expired - 2)

    def without_leftovers(self) -> bytes:
        return made(PackedHash(now=self.now).set(dict(self.held.items()))[0], b"")

    @rule(limit=st.integers(1, 20), max_bytes=st.integers(1, 200))
    def read_by_pages(self, limit: int, max_bytes: int) -> None:
        packed = PackedHash(self.value, now=self.now)
        for view in (self.held, packed):
            found, after = view.page(b"", limit, max_bytes)
            while after:
                page, after = view.page(after, limit, max_bytes)
                found += page
            assert found == packed.items()
        assert self.held.shortest_ttl_ms() == packed.shortest_ttl_ms()
        assert not self.value or self.held.longest_ttl_ms() == packed.longest_ttl_ms()


@pytest.mark.slow
@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize(
    "machine", [LargeSetMachine, LargeListMachine, LargeSortedSetMachine, LargeHashMachine]
)
def test_large_collections_behave_like_naive_ones(machine: Any) -> None:
    run_state_machine_as_test(machine, settings=settings(max_examples=examples(40), stateful_step_count=30))


@pytest.mark.usefixtures("tiny")
def test_a_write_leaves_further_expired_fields_to_later_ones() -> None:
    state = LargeHashMachine()
    state.set(dict.fromkeys([b"0", b"1", b"a", b"b"], b"7"), if_absent=False, expires=1)
    state.wait(1)
    for rows in (2, 1):
        state.increment(b"a", 1)
        state.both_hold_the_same()
        assert state.held.rows == rows


@pytest.mark.usefixtures("tiny")
def test_the_form_changes_both_ways_and_not_back_at_once() -> None:
    grown = fitted(Edit(b"", [made(PackedList().push_back([b"element"] * 10))]))
    assert grown.large is not None
    shrunk = LargeList(grown.large, UNLIMITED).pop_back(5)[0]
    assert shrunk is not None
    assert fitted(shrunk).large is not None
    shrunk = LargeList(grown.large, UNLIMITED).pop_back(9)[0]
    assert shrunk is not None
    assert fitted(shrunk).value() == made(PackedList().push_back([b"element"]))


def test_another_kind_is_refused() -> None:
    with pytest.raises(WrongKind, match="holds a set, not a list"):
        LargeList(to_large(made(PackedSet().add([b"a"])[0])), UNLIMITED)


def test_reads_beyond_the_bounds_are_refused_and_name_the_paged_commands() -> None:
    large = Large(LIST).edited([(0, 0, encode_row(b"", b"x") * (MAX_ELEMENTS_AT_ONCE + 1))], [])
    with pytest.raises(CollectionTooLarge, match=r"250,001 elements.*LRANGE"):
        LargeList(large, UNLIMITED).elements()
    with pytest.raises(CollectionTooLarge, match="3,000 bytes"):
        LargeList(large, 2_999).elements(0, 1_000)
    assert LargeList(large, 3_000).elements(0, 1_000) == [b"x"] * 1_000


@pytest.mark.slow
def test_a_long_range_of_a_sorted_set_is_removed_only_if_few_members_remain() -> None:
    size = 2 * MAX_EDITED_ELEMENTS + 2
    scores = {b"%d" % number: float(number) for number in range(size)}
    ranking = LargeSortedSet(to_large(made(PackedSortedSet().add(scores)[0])), UNLIMITED)
    with pytest.raises(CollectionTooLarge, match="10,001 elements"):
        ranking.remove_ranks(0, size // 2)
    edit, _ = ranking.remove_ranks(1, size - 1)
    assert edit is not None
    assert PackedSortedSet(fitted(edit).value()).by_rank() == ([b"0", b"%d" % (size - 1)], [0.0, size - 1])


def test_writes_remove_expired_fields_faster_than_they_add() -> None:
    large = to_large(made(PackedHash(now=0).set({b"%d" % number: (b"", 10) for number in range(100)})[0]))
    for number in range(50):
        edit, _ = LargeHash(large, UNLIMITED, now=10).set({b"new %d" % number: (b"", NEVER)})
        assert edit is not None
        assert edit.large is not None
        large = edit.large
    assert (large.rows.count, large.order.count) == (50, 0)


def test_adding_only_members_that_are_trimmed_changes_nothing():
    machine = LargeSortedSetMachine()
    machine.increment(deltas={b"a": -1.0}, keep=0)
    machine.add_many(keep=-1, score=0.0, start=0)
