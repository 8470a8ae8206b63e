"""Hashes beside naive ones."""

import pytest
from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test

from cacheservice.errors import NotACounter
from cacheservice.node.collections.hashes import NEVER, PackedHash
from tests.effort import examples
from tests.unit.node.collections.edits import expiring, made
from tests.unit.node.collections.hash_machine import HashMachine


@pytest.mark.slow
def test_a_hash_behaves_like_a_dict() -> None:
    run_state_machine_as_test(
        HashMachine, settings=settings(max_examples=examples(100), stateful_step_count=30)
    )


def test_increments_are_made_together_or_not_at_all() -> None:
    value = made(PackedHash(now=0).set(expiring({b"a": b"1", b"b": b"text"}))[0])
    with pytest.raises(NotACounter, match="'b'"):
        PackedHash(value, now=0).increment({b"a": 1, b"b": 1})
    edit, sums = PackedHash(value, now=0).increment({b"c": 5, b"a": -3})
    assert sums == [5, -2]
    expected = {b"a": b"-2", b"b": b"text", b"c": b"5"}
    assert dict(PackedHash(made(edit, value), now=0).items()) == expiring(expected)


def test_a_field_is_absent_from_the_moment_at_which_it_expires() -> None:
    value = made(PackedHash(now=0).set({b"a": (b"1", 10)})[0])
    assert PackedHash(value, now=9).get([b"a"]) == {b"a": (b"1", 10)}
    assert PackedHash(value, now=10).get([b"a"]) == {}
    assert PackedHash(value, now=10).set({b"a": (b"2", NEVER)}, if_absent=True)[1] == 1


def test_the_shortest_time_to_live_is_of_fields_that_are_still_there() -> None:
    value = made(PackedHash(now=0).set({b"a": (b"", 30), b"b": (b"", 10), b"c": (b"", NEVER)})[0])
    assert [PackedHash(value, now=now).shortest_ttl_ms() for now in (9, 10, 30)] == [1, 20, 0]


def test_an_increment_does_not_change_when_a_field_expires() -> None:
    value = made(PackedHash(now=0).set({b"a": (b"1", 10)})[0])
    edit, sums = PackedHash(value, now=9).increment({b"a": 1})
    assert sums == [2]
    assert PackedHash(made(edit, value), now=9).get([b"a"]) == {b"a": (b"2", 10)}


def test_removing_an_expired_field_holds_for_a_clock_that_is_behind() -> None:
    edit, _ = PackedHash(now=0).set({b"field": (b"old", 10)})
    assert edit is not None
    edit, removed = PackedHash(edit.value(b""), now=20).remove([b"field"])
    assert edit is not None
    assert (removed, edit.value(b"")) == (0, b"")
