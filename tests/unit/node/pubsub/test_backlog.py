"""Queues of deliveries, beside a plain account of what a reader can know."""

from hypothesis import given
from hypothesis import strategies as st

from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.pubsub.backlog import (
    MESSAGE_OVERHEAD,
    NO_POSITION,
    Delivery,
    DeliveryMemory,
    DeliveryQueue,
    MessagePosition,
    lost_since,
)

LIMIT = 10 * (MESSAGE_OVERHEAD + len("a"))

steps = st.lists(
    st.one_of(
        st.tuples(st.just("message"), st.sampled_from("ab"), st.integers(0, LIMIT // 2)),
        st.tuples(st.just("gap"), st.sampled_from("ab"), st.integers(0, 3)),
        st.tuples(st.just("take"), st.just(""), st.integers(1, LIMIT)),
    ),
    max_size=60,
)


@given(steps)
def test_each_message_is_taken_or_counted_as_lost(steps: list[tuple[str, str, int]]) -> None:
    """Also if other gaps are among what is dropped."""
    memory = DeliveryMemory(Budgets(), LIMIT)
    queue = DeliveryQueue(lambda: None, memory)
    numbers = {"a": 0, "b": 0}
    known = {"a": 0, "b": 0}
    unknown = {"a": False, "b": False}
    """Whether a gap of unknown size was added."""

    def take(most_bytes: int) -> None:
        for topic, (_, sequence), value, lost, _ in queue.take(most_bytes):
            assert isinstance(topic, str)
            if value is not None:
                assert sequence == known[topic] + 1
            elif lost == 0:
                assert unknown[topic]
            elif lost is not None:
                assert sequence - known[topic] == lost
            known[topic] = sequence

    for kind, topic, size in steps:
        if kind == "take":
            take(size)
        elif kind == "message":
            numbers[topic] += 1
            queue.add(Delivery(topic, MessagePosition(1, numbers[topic]), bytes(size)))
        else:
            numbers[topic] += size
            unknown[topic] |= not size
            queue.add(Delivery(topic, MessagePosition(1, numbers[topic]), None, size))
        assert 0 <= memory.budget.room("") <= LIMIT
    take(1 << 30)
    assert known == numbers
    assert memory.budget.room("") == LIMIT


def test_a_slow_reader_leaves_half_to_others() -> None:
    memory = DeliveryMemory(Budgets(), LIMIT)
    slow, quick = DeliveryQueue(lambda: None, memory), DeliveryQueue(lambda: None, memory)
    for number in range(1, 21):
        slow.add(Delivery("a", MessagePosition(1, number), b""))
    assert memory.budget.room("") == LIMIT // 2
    quick.add(Delivery("a", MessagePosition(1, 20), b""))
    assert [delivery.lost for delivery in quick.take(1 << 30)] == [None]
    taken = slow.take(1 << 30)
    assert [(taken[0].position.sequence, taken[0].lost), len(taken)] == [(15, 15), 6]


def test_a_returning_subscriber_learns_of_lost_messages() -> None:
    now = MessagePosition(5, 10)
    assert lost_since(NO_POSITION, now) is None
    assert lost_since(now, now) is None
    assert lost_since(MessagePosition(5, 7), now) == 3
    assert lost_since(MessagePosition(5, 11), now) is None
    assert lost_since(MessagePosition(4, 10), now) == 0
