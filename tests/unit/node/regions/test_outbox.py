"""The outbox and the replicas' copies, beside plain sets."""

from hypothesis import given
from hypothesis import strategies as st

from cacheservice.clock import ManualClock
from cacheservice.node.changes import Change
from cacheservice.node.outbox_records import PREFIX, REMOVAL, TAG, VALUE, OutboxRecord
from cacheservice.node.regions.messages import TIMEOUT_MS, RegionsConfig
from cacheservice.node.regions.outbox.backups import Backups
from cacheservice.node.regions.outbox.outbox import PENDING, UNNEEDED, Outbox

PEERS = ("ap", "us")
NAMES = ("a", "ab", "b")
STEPS = st.tuples(
    st.sampled_from(["add", "add", "wait", *PEERS]),
    st.sampled_from([VALUE, REMOVAL, TAG, PREFIX]),
    st.sampled_from(NAMES),
)


def covers(kind: int, name: str, key: str) -> bool:
    """For an entry with the tag "b"."""
    return {VALUE: False, REMOVAL: name == key, TAG: name == "b", PREFIX: key.startswith(name)}[kind]


@given(st.lists(STEPS, min_size=10, max_size=40), st.sampled_from([2_000, 1 << 20]))
def test_a_change_is_acknowledged_or_queued_or_in_a_gap(
    steps: list[tuple[str, int, str]], limit: int
) -> None:
    clock = ManualClock()
    outbox = Outbox(RegionsConfig("eu", PEERS, limit), clock)
    backups = Backups(outbox, 1 << 20)
    acked_at: dict[str, dict[tuple[int, str], int]] = {peer: {} for peer in PEERS}
    for serial, (step, kind, name) in enumerate(steps, 1):
        clock.advance(TIMEOUT_MS if step == "wait" else 1)
        outbox.expire()
        if step == "add":
            record = OutboxRecord(kind, name, serial, serial, outbox.here, serial, serial)
            outbox.queue(outbox.add(record, clock.now_ms()))
            backups.record("n1", [Change(name, serial, None, outbox_record=record if kind < TAG else None)])
            for times in acked_at.values():
                times[kind, name] = PENDING
        elif step in PEERS and acked_at[step].get((kind, name)) == PENDING:
            slot = outbox.find(kind, name, "eu")
            assert slot is not None
            outbox.acknowledge(outbox.by_name[step], slot, clock.now_ms())
            acked_at[step][kind, name] = clock.now_ms()
        backups.trim("n1", {peer.name: outbox.oldest_serial(peer) or serial + 1 for peer in outbox.peers})

        for peer in outbox.peers:
            times = acked_at[peer.name]
            if peer.losses:
                assert limit == 2_000
                times.clear()
                peer.losses = 0
            lacking = {each for each, time in times.items() if time == PENDING}
            assert {
                (each.record.kind, each.record.name) for each in peer.keys.slots | peer.others.slots
            } == lacking
            assert all(each.record in backups.records_of("n1") for each in peer.keys.slots)
            assert peer.size == sum(each.size for each in peer.pending)
            for key in NAMES:
                expected = max((time for each, time in times.items() if covers(*each, key)), default=UNNEEDED)
                found = outbox.cleared_at(peer, key, ["b"])
                assert (found == PENDING) == (expected == PENDING)
                assert max(found, outbox.horizon) >= expected
        assert outbox.size == sum(each.size for each in outbox.slots() if outbox.is_pending(each)) <= limit
        assert outbox.size or not backups.size


def test_records_that_are_forgotten_early_raise_the_horizon() -> None:
    clock = ManualClock()
    outbox = Outbox(RegionsConfig("eu", ("us",), 1 << 20), clock)
    clock.advance(5)
    for number in range(3_000):
        outbox.add(OutboxRecord(VALUE, str(number), 1, 1, ("us", "eu")), clock.now_ms())
    assert sum(slot.size for slot in outbox.slots()) <= 1 << 20
    assert outbox.horizon == clock.now_ms()
