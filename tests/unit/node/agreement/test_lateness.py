"""The verdicts on slow nodes. tests/simulation/scenarios shows their effect on a cluster."""

from collections.abc import Collection

import pytest

from cacheservice.node.agreement.lateness import FIRST_BACKOFF_MS, LATE_TICKS, WARMING_TICKS, Lateness

TICK_MS = 250


def judge(lateness: Lateness, members: str, silent: Collection[str], now: int = 0, ticks: int = 0) -> int:
    """Runs heartbeats, by default enough for a verdict. Returns the time of the last."""
    for _ in range(ticks or LATE_TICKS + 1):
        for node_id in members.replace("a", ""):
            if node_id in silent:
                lateness.missed(node_id)
            else:
                lateness.answered(node_id, is_late=False)
        now += TICK_MS
        lateness.tick(dict.fromkeys(members, 1), now)
    return now


@pytest.mark.parametrize(
    ("members", "silent", "accused"),
    [("abc", "", ""), ("abc", "c", "c"), ("ab", "b", ""), ("abc", "bc", "a"), ("bc", "bc", "")],
    ids=["healthy", "one is late", "one of two", "own fault", "own fault while excluded"],
)
def test_a_node_accuses_only_the_expected_silent_members(members: str, silent: str, accused: str) -> None:
    lateness = Lateness("a")
    judge(lateness, members, silent)
    assert lateness.accused == set(accused)


def test_an_accusation_lasts_twice_as_long_after_a_relapse() -> None:
    lateness, now, backoff = Lateness("a"), 0, FIRST_BACKOFF_MS // TICK_MS
    for is_still_accused in (False, True):
        now = judge(lateness, "abc", "c", now)
        assert lateness.accused == {"c"}
        now = judge(lateness, "ab", "", now, backoff)
        assert bool(lateness.accused) is is_still_accused


@pytest.mark.parametrize(("process", "accused"), [(1, "c"), (2, "")], ids=["same process", "restarted"])
def test_an_accusation_ends_with_the_term_that_admits_a_new_process(process: int, accused: str) -> None:
    lateness = Lateness("a")
    now = judge(lateness, "abc", "c")
    lateness.term_began({"a": 1, "b": 1, "c": process})
    assert lateness.accused == set(accused)
    judge(lateness, "ab", "", now, ticks=1)
    assert lateness.accused == set(accused)


@pytest.mark.parametrize(
    ("batches", "ticks", "accused"),
    [
        ([True], WARMING_TICKS, ""),
        ([True], WARMING_TICKS + LATE_TICKS, "c"),
        ([True, False], LATE_TICKS + 1, "c"),
        ([], LATE_TICKS + 1, "c"),
    ],
    ids=["it takes entries", "it has stopped taking them", "a batch has failed", "it never got any"],
)
def test_a_warming_node_is_excused_while_it_takes_entries(
    batches: list[bool], ticks: int, accused: str
) -> None:
    lateness = Lateness("a")
    now = judge(lateness, "abc", "", ticks=1)
    for is_taken in batches:
        lateness.handed_off("c", is_taken)
    for _ in range(ticks):
        lateness.answered("b", is_late=False)
        lateness.missed("c")
        lateness.excuse_warming("c")
        now += TICK_MS
        lateness.tick(dict.fromkeys("abc", 1), now)
    assert lateness.accused == set(accused)


def test_a_warming_node_does_not_accuse_itself() -> None:
    lateness, now = Lateness("a"), 0
    for _ in range(2 * LATE_TICKS):
        lateness.excuse_warming("a")
        now = judge(lateness, "abc", "bc", now, ticks=1)
    assert not lateness.accused
