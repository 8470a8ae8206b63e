from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.rebalancing.hints import HINT_BYTES, Hints, hint_budget
from cacheservice.store import Store
from cacheservice.store.account import MemoryAccount


def test_each_key_is_kept_once() -> None:
    hints = Hints(hint_budget(Budgets(), "hints"))
    for key in "abca":
        hints.add(key)
    assert (len(hints), sorted(hints)) == (3, ["a", "b", "c"])


def test_keys_may_come_and_go_during_an_iteration() -> None:
    hints, keys, seen = (
        Hints(hint_budget(Budgets(), "hints")),
        [f"old{number}" for number in range(3_000)],
        [],
    )
    for key in keys:
        hints.add(key)
    for key in hints:
        if key.startswith("old"):
            seen.append(key)
            hints.remove([key])
            hints.add(f"new{key}")
    assert (sorted(seen), len(hints)) == (sorted(keys), len(keys))


def test_hints_grow_with_the_memory_and_take_it_from_the_entries() -> None:
    budgets, store = Budgets(), Store(8 << 30)
    budgets.memory = MemoryAccount([store])
    Hints(hint_budget(budgets, "hints")).add("a")
    assert budgets.by_resource["hints"].limit == 1 << 30
    assert store.limit == store.max_bytes - HINT_BYTES - 1


def test_an_overflow_leaves_a_gap_until_the_hints_are_cleared() -> None:
    hints = Hints(hint_budget(budgets := Budgets(), "hints"))
    budgets.by_resource["hints"].limit = 2 * (HINT_BYTES + 1)
    for key in "abc":
        hints.add(key)
    hints.remove("a")
    hints.add("d")
    assert (sorted(hints), hints.dropped, hints.has_gap) == (["b", "d"], 1, True)
    hints.clear()
    assert (len(hints), hints.has_gap) == (0, False)


def test_an_iteration_does_not_chase_the_keys_that_are_added_meanwhile() -> None:
    hints, keys, seen = Hints(hint_budget(Budgets(), "hints")), [str(number) for number in range(2_000)], []
    for key in keys:
        hints.add(key)
    for key in hints:
        seen.append(key)
        hints.add(f"after {key}")
    assert sorted(seen) == sorted(keys)
