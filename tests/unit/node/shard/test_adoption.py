"""Nodes take over each other's dictionaries with the entries that need them."""

from collections.abc import Callable
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import Delete, Get, Set
from cacheservice.node.shard import merging, reading, writing
from cacheservice.node.shard.compression import MAX_NAMESPACES, TrainingJob
from cacheservice.persistence.snapshot import capture
from cacheservice.store import Dictionary
from cacheservice.store.compressed import MAX_DICTIONARIES
from tests.effort import examples
from tests.unit.node.shard.compressing import Fixture, after_training, dictionary_of, record
from tests.unit.store.books import check_books


def copy(key: str, sender: Fixture, receiver: Fixture) -> None:
    if change := sender.shard.change(key):
        merging.merge(receiver.shard, change)


def test_a_new_node_holds_its_first_entry_as_the_sender_has_compressed_it() -> None:
    sender, receiver = after_training(), Fixture()
    receiver.write("b", range(20))
    copy("a:19", sender, receiver)
    sent, own = dictionary_of(sender), dictionary_of(receiver)
    assert (own.data, own.rank) == (sent.data, sent.rank)
    assert own.number != sent.number
    assert own._compressor is None
    assert receiver.is_held_compressed("a:19")
    assert reading.get(receiver.shard, Get("a:19")).value == record(19)


def test_nodes_that_have_trained_at_the_same_time_agree_on_one_dictionary() -> None:
    nodes = [after_training(kind) for kind in ("person", "place", "thing")]
    best = max(dictionary_of(at).rank for at in nodes)
    for number, sender in enumerate(nodes, 100):
        sender.write("a", range(number, number + 1))
        for receiver in nodes:
            copy(f"a:{number}", sender, receiver)
    assert {dictionary_of(at).rank for at in nodes} == {best}


def test_a_dictionary_for_other_values_replaces_the_first_everywhere() -> None:
    sender, receiver = after_training(), Fixture()
    copy("a:19", sender, receiver)
    sender.write("a", range(100, 500), "animal")
    for key in ("a:499", "a:18"):
        copy(key, sender, receiver)
    assert dictionary_of(receiver).rank == dictionary_of(sender).rank > (2, 0)
    assert [reading.get(receiver.shard, Get(key)).value for key in ("a:18", "a:19")] == [
        record(18),
        record(19),
    ]


def test_a_node_without_compression_holds_the_value_as_it_was_written() -> None:
    receiver = Fixture(Namespaces())
    copy("a:19", after_training(), receiver)
    assert not receiver.is_held_compressed("a:19")
    assert reading.get(receiver.shard, Get("a:19")).value == record(19)


def test_excerpts_of_one_namespace_never_get_into_the_dictionary_of_another() -> None:
    sender, receiver = Fixture(), Fixture()
    for number in range(MAX_NAMESPACES):
        sender.write(f"tenant{number}", range(1))
    for number in range(100):
        sender.write(f"other{number}", range(number, number + 1))
    sender.write("a", range(99, 100))
    assert sender.is_held_compressed("a:99")
    copy("a:99", sender, receiver)
    assert receiver.compression.dictionary_for("a") is None
    assert reading.get(receiver.shard, Get("a:99")).value == record(99)


def test_a_dictionary_that_was_given_up_is_not_taken_back() -> None:
    at = after_training()
    given_up, random = dictionary_of(at), Random(1)
    for number in range(200):
        writing.apply(at.shard, Set(f"a:{number}", random.randbytes(300)))
    at.compression.adopt(given_up)
    assert at.compression.dictionary_for("a") is None


def test_a_dictionary_trained_after_another_has_arrived_is_not_used() -> None:
    waiting: list[tuple[TrainingJob, Callable[[bytes | None], None]]] = []
    sender, at = after_training(), Fixture(run_training=lambda *work: waiting.append(work))
    at.write("a", range(100, 120))
    copy("a:19", sender, at)
    [(job, then)] = waiting
    then(job())
    assert dictionary_of(at).rank == dictionary_of(sender).rank


def test_other_nodes_dictionaries_leave_room_for_those_of_new_namespaces() -> None:
    at = after_training()
    for generation in range(2, 100):
        at.compression.adopt(Dictionary(record(generation), 0, "a", generation))
    assert at.compression.dictionaries == MAX_DICTIONARIES // 2 + 1
    at.write("b", range(20))
    assert at.is_held_compressed("b:19")


def test_all_namespaces_come_to_the_dictionaries_of_others_though_their_entries_stay() -> None:
    names = [f"tenant{number}" for number in range(MAX_NAMESPACES)]
    at, rivals = Fixture(run_training=lambda _training, _then: None), {}
    for name in names:
        both = [Dictionary(record(number) * 2, 0, name, 1) for number in range(2)]
        first, rivals[name] = sorted(both, key=lambda each: each.rank)
        at.compression.adopt(first)
        at.write(name, range(20))
        assert at.is_held_compressed(f"{name}:19")
    for _ in range(2):
        for rival in rivals.values():
            at.compression.adopt(rival)
        at.search()
    assert {each.namespace: each.id for each in at.compression.in_use()} == {
        name: rival.id for name, rival in rivals.items()
    }
    assert at.compression.dictionaries == len(names)
    assert all(reading.get(at.shard, Get(f"{name}:19")).value == record(19) for name in names)
    check_books(at.store)


async def test_a_snapshot_has_no_dictionary_of_a_namespace_without_entries() -> None:
    at = after_training()
    at.write("b", range(20))
    for number in range(20):
        writing.apply(at.shard, Delete(f"a:{number}"))
    dictionaries: dict[str, Dictionary] = {}
    assert [
        block
        async for block in capture(at.shard, at.shard.scheduler, at.shard.namespaces, at.clock, dictionaries)
    ]
    assert dictionaries == {"b": dictionary_of(at, "b")}


NODES = st.integers(0, 2)


@settings(max_examples=examples(30))
@given(
    st.lists(
        st.tuples(NODES, NODES, st.sampled_from("ab"), st.sampled_from(["person", "animal"])), max_size=12
    )
)
def test_every_copy_can_be_read_whatever_was_trained_and_dropped(
    steps: list[tuple[int, int, str, str]],
) -> None:
    nodes = [Fixture() for _ in range(3)]
    held: list[dict[str, bytes]] = [{} for _ in nodes]
    for step, (sender, receiver, namespace, kind) in enumerate(steps):
        numbers = range(step * 10, step * 10 + 40)
        for at in nodes:
            at.clock.advance(1)
        nodes[sender].write(namespace, numbers, kind)
        for number in numbers:
            key = f"{namespace}:{number}"
            copy(key, nodes[sender], nodes[receiver])
            held[sender][key] = held[receiver][key] = record(number, kind)
            nodes[receiver].compression.maintain()
    for at, values in zip(nodes, held, strict=True):
        at.search()
        assert {key: reading.get(at.shard, Get(key)).value for key in at.store} == values
        check_books(at.store)
