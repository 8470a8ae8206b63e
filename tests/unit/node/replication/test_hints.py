from __future__ import annotations

from cacheservice.node.budgets import Budgets
from cacheservice.node.rebalancing.hints import HINT_BYTES, Hints


def test_each_key_is_kept_once_and_the_oldest_comes_first() -> None:
    hints = Hints(Budgets(), "hints")
    for key in "abca":
        hints.add(key)
    assert (len(hints), hints.oldest(2)) == (3, ["a", "b"])


def test_an_overflow_leaves_a_gap_until_the_hints_are_cleared() -> None:
    hints = Hints(budgets := Budgets(), "hints")
    budgets.by_resource["hints"].limit = 2 * (HINT_BYTES + 1)
    for key in "abc":
        hints.add(key)
    hints.remove("a")
    hints.add("d")
    assert (hints.oldest(9), hints.dropped, hints.has_gap) == (["b", "d"], 1, True)
    hints.clear()
    assert (len(hints), hints.has_gap) == (0, False)
