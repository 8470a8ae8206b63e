from hypothesis import given
from hypothesis import strategies as st

from cacheservice.tools.follow.mapping import parse_mapping
from cacheservice.tools.follow.postgres.backlog import Snapshot
from cacheservice.tools.follow.transactions import MAX_BYTES, Transaction


@given(st.integers(2**32 - 8, 2**32 + 8), st.sets(st.integers(1, 9)))
def test_visibility_across_a_wraparound_is_that_of_64_bit_ids(xmax: int, ages: set[int]) -> None:
    running = [xmax - age for age in ages]
    snapshot = Snapshot.parse(f"{min(running, default=xmax)}:{xmax}:{','.join(map(str, running))}")
    for xid in range(xmax - 12, xmax + 12):
        assert snapshot.sees(xid % 2**32) == (xid < xmax and xid not in running)


def test_a_large_transaction_flushes_only_its_largest_table() -> None:
    large, small = parse_mapping(
        "\n".join(f"tables.{name} = {{tags = ['{{id}}'], tagged_prefixes = ['p']}}" for name in "ab")
    )
    transaction = Transaction()
    for number in range(16_400):
        transaction.add(large if number < 16_300 else small, [{"id": str(number)}])
        assert transaction.size <= MAX_BYTES
    assert list(transaction.flushes) == [large]
    assert len(transaction.names[small].tags) == 100
