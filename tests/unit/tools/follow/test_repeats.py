from hypothesis import given
from hypothesis import strategies as st

from cacheservice.tools.follow.mapping import Table, parse_mapping
from cacheservice.tools.follow.repeats import Repeats
from cacheservice.tools.follow.transactions import Transaction

A, B = parse_mapping("tables.a.keys = ['a:{id}']\ntables.b.keys = ['b:{id}']")


def change(table: Table, number: int, kind: str = "row") -> list[Transaction]:
    transaction = Transaction()
    if kind == "row":
        transaction.add(table, [{"id": str(number)}])
    else:
        getattr(transaction, kind)[table] = "gap"
    return [transaction]


@given(
    st.lists(
        st.tuples(
            st.integers(0, 6), st.sampled_from([A, B]), st.sampled_from(["row", "flushes", "gradual_flushes"])
        )
    ),
    st.integers(0, 2_000),
)
def test_no_checkpoint_passes_a_change_before_its_repetition(
    steps: list[tuple[int, Table, str]], max_bytes: int
) -> None:
    repeats, now, owed = Repeats(5, max_bytes), 0, dict[int, tuple[int, Table]]()
    for number, (pause, table, kind) in enumerate([*steps, (60, A, ""), (60, A, "")]):
        now += pause
        due = repeats.take_due(now)
        for position, (at, each) in list(owed.items()):
            is_flushed = each in due.flushes or each in due.gradual_flushes
            if now >= at + 5 and (is_flushed or f"{each.name}:{position}" in due.names[each].keys):
                del owed[position]
        if kind:
            repeats.add(change(table, number, kind), number, now)
            owed[number] = now, table
        assert all(repeats.position(each, 10**9) <= position for position, (_, each) in owed.items())
    assert not owed
    assert repeats.next_due == float("inf")


def test_only_the_largest_table_is_flushed_for_lack_of_memory() -> None:
    repeats = Repeats(5, 2_000)
    repeats.add(change(B, 1), 0, 0)
    assert {table for number in range(99) for table in repeats.add(change(A, number), 0, 0)} == {A}
    due = repeats.take_due(5)
    assert (list(due.gradual_flushes), due.names[B].keys) == ([A], {"b:1"})


def test_constant_doubt_leaves_the_cluster_room_for_gradual_flushes() -> None:
    repeats, flushes = Repeats(5), 0
    for now in range(660):
        flushes += A not in repeats.flushing
        repeats.add(change(A, now, "gradual_flushes"), now, now)
        flushes += len(repeats.take_due(now).gradual_flushes)
    assert 11 <= flushes <= 16
