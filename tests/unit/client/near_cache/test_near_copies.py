"""What a near cache keeps and serves, beside a naive cluster whose messages come late, or not at all."""

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from cacheservice.client import NearCache
from cacheservice.client.batching.batch import Versioned
from cacheservice.client.near_cache.copies import COPY_BYTES, MAX_RESPONSES
from cacheservice.client.near_cache.tracked import store as module
from cacheservice.client.near_cache.tracked.store import Ticket, TrackedStore
from cacheservice.client.near_cache.tracked.watch import LIVE_SECONDS, NearWatch, TrackedStream
from cacheservice.driver.v1 import driver_pb2 as pb
from tests.effort import examples
from tests.unit.client.internals import remembered_changes
from tests.unit.client.near_cache.copies import FOR_EVER, live

KEYS = ("a", "b")
NODES = ("n1", "n2")
TRACKED = pb.ExchangeResponse(track=pb.TrackResponse())


@pytest.fixture(autouse=True)
def _no_stalls() -> None:
    """Leaves LIVE_SECONDS as it is, since these tests have their own time."""


def found(version: int = 1, value: bytes = b"v", **fields: Any) -> Versioned:
    return Versioned(value, version, 0, 1, True)._replace(**fields)


def keep(store: TrackedStore, key: str, *reads: Versioned) -> None:
    for read in reads or (found(),):
        store.offer(key, read, store.begin())


def test_responses_of_different_versions_are_never_kept_together() -> None:
    store, _ = live()
    for request, version in ((b"a", 1), (b"b", 2), (b"c", 1), (b"d", 2)):
        store.offer_response("k", request, found(version), store.begin())
    assert [store.copies.get_response("k", request) for request in (b"a", b"b", b"c", b"d")] == [
        None,
        b"v",
        None,
        b"v",
    ]
    store.live_until = 0
    assert store.copies.get_response("k", b"b") is None


def test_a_response_that_a_change_overtook_is_not_kept() -> None:
    store, _ = live()
    ticket = store.begin()
    store.changed(["k"])
    store.offer_response("k", b"a", found(1), ticket)
    assert store.copies.get_response("k", b"a") is None


def test_a_later_response_does_not_prolong_earlier_ones() -> None:
    store, time = live()
    store.offer_response("k", b"a", found(ttl_ms=1_000), store.begin())
    store.offer_response("k", b"b", found(), store.begin())
    time.now += 1
    assert store.copies.get_response("k", b"a") is None


@pytest.mark.parametrize(("max_bytes", "most"), [(5_000, 3), (1 << 30, MAX_RESPONSES)])
def test_the_oldest_responses_make_room(max_bytes: int, most: int) -> None:
    store, _ = live(max_bytes)
    requests = [b"%d" % number for number in range(most + 5)]
    for request in requests:
        store.offer_response("k", request, found(value=bytes(1_000)), store.begin())
    assert [request for request in requests if store.copies.get_response("k", request)] == requests[-most:]


def test_responses_and_values_share_the_bound() -> None:
    store, _ = live(5_000)
    keep(store, "value", found(value=bytes(2_000)))
    for request, size in ((b"a", 1_000), (b"b", 1_000), (b"too large", 5_000)):
        store.offer_response("k", request, found(value=bytes(size)), store.begin())
    assert (store.copies.get("value"), store.copies.get_response("k", b"too large")) == (None, None)
    assert store.copies.get_response("k", b"a") == bytes(1_000)


def test_a_copy_lives_as_long_as_its_entry_from_when_it_was_asked_for() -> None:
    store, time = live()
    ticket = store.begin()
    time.now += 1.0
    store.offer("k", found(ttl_ms=1_500), ticket)
    time.now += 0.4
    assert store.copies.get("k") == b"v"
    time.now += 0.1
    assert store.copies.get("k") is None


def test_only_fresh_values_of_the_current_ring_are_kept() -> None:
    store, _ = live()
    keep(store, "k", found(is_cacheable=False), found(ring_epoch=2))
    assert len(store.copies) == 0


def test_an_empty_value_is_kept() -> None:
    store, _ = live()
    keep(store, "k", found(value=b""))
    assert store.copies.get("k") == b""


def test_while_the_nodes_are_not_heard_nothing_is_served() -> None:
    store, time = live()
    keep(store, "k")
    store.live_until = time.now
    assert store.copies.get("k") is None
    store.live_until = FOR_EVER
    assert store.copies.get("k") == b"v"


def test_the_higher_version_stays() -> None:
    store, _ = live()
    keep(store, "k", found(5, b"new"), found(4, b"old"))
    assert store.copies.get("k") == b"new"


def test_a_read_that_was_in_flight_while_its_key_changed_is_not_kept() -> None:
    store, _ = live()
    ticket = store.begin()
    store.changed(["k"])
    store.offer("k", found(5), ticket)
    assert store.copies.get("k") is None
    store.offer("k", found(6), store.begin())
    assert store.copies.get("k") == b"v"


def test_a_read_that_too_many_changes_passed_by_is_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_REMEMBERED", 10)
    store, _ = live()
    ticket = store.begin()
    store.changed(["k", *"0123456789"])
    store.offer("k", found(), ticket)
    assert store.copies.get("k") is None
    assert len(remembered_changes(store)) == 10


def test_own_writes_drop_what_was_read_before_they_completed() -> None:
    store, _ = live()
    keep(store, "k")
    with store.writing(["k"]):
        assert store.copies.get("k") is None
        ticket = store.begin()
        keep(store, "k")
    assert store.copies.get("k") is None
    store.offer("k", found(), ticket)
    assert store.copies.get("k") is None
    keep(store, "k", found(2))
    assert store.copies.get("k") == b"v"


def test_bytes_are_bounded_and_the_least_recently_used_go() -> None:
    each = COPY_BYTES + 1 + 100
    store, _ = live(3 * each)
    for key in "abc":
        keep(store, key, found(value=bytes(100)))
    assert store.copies.get("a") is not None
    keep(store, "d", found(value=bytes(100)))
    keep(store, "e", found(value=bytes(3 * each)))
    assert [key for key in "abcde" if store.copies.get(key) is not None] == ["a", "c", "d"]


def test_a_use_by_another_thread_counts_for_eviction() -> None:
    store, _ = live(3 * (COPY_BYTES + 2))
    for key in "abc":
        keep(store, key)
    assert [store.copies.get(key) for key in "ba"] == [b"v"] * 2
    for key in "de":
        keep(store, key)
    assert [key for key in "abcde" if store.copies.get(key)] == ["a", "d", "e"]


def test_another_thread_gets_no_copy_that_has_expired() -> None:
    store, time = live()
    keep(store, "k", found(ttl_ms=1_000))
    assert store.copies.get("k") == b"v"
    time.now += 1
    assert store.copies.get("k") is None


def test_another_thread_gets_no_copy_that_was_dropped_before_the_nodes_were_heard_again() -> None:
    def now() -> float:
        """Does what the event loop may do in the middle of `peek`."""
        if len(store.copies):
            store.changed(["k"])
            store.live_until = FOR_EVER
        return 1_000.0

    store = TrackedStore(1 << 20, now)
    store.ring_epoch = 1
    store.offer("k", found(), Ticket(0, 0, 0.0))
    assert len(store.copies) == 1
    assert store.copies.get("k") is None


def test_options_are_checked() -> None:
    NearCache(1, tuple("p" * 3_072 for _ in range(100)))
    with pytest.raises(ValueError, match="max_bytes must be at least 1, not 0"):
        NearCache(0)
    with pytest.raises(ValueError, match="prefixes must be at most 100, not 101"):
        NearCache(prefixes=("p",) * 101)
    for prefix in ("", "x" * 3_073):
        with pytest.raises(ValueError, match="1 to 3072 bytes"):
            NearCache(prefixes=(prefix,))
    one: Any = "user:"
    with pytest.raises(TypeError, match="not a single str"):
        NearCache(prefixes=one)


def test_a_read_that_was_in_flight_when_everything_was_dropped_is_not_kept() -> None:
    store, _ = live()
    ticket = store.begin()
    store.clear()
    store.offer("k", found(), ticket)
    assert store.copies.get("k") is None


def heard(source: TrackedStream, now: float, epoch: int = 1, **changes: Any) -> None:
    at = int(now * 1_000)
    source.receive(
        pb.ExchangeResponse(changes=pb.Changes(moment_ms=at, complete_ms=at, **changes), ring_epoch=epoch)
    )


def test_copies_live_while_the_streams_that_were_used_are_heard_and_agree() -> None:
    store, time = live()
    watch = NearWatch(store, ())
    first, second, unused = (TrackedStream(watch, lambda _: None) for _ in range(3))
    heard(first, time.now)
    first.receive(TRACKED)
    first.responded()
    keep(store, "k")
    unused.ended()
    assert store.copies.get("k") == b"v"
    second.responded()
    assert (store.copies.get("k"), len(store.copies)) == (None, 1)
    heard(second, time.now, epoch=2)
    assert len(store.copies) == 0


def test_a_slow_first_response_does_not_age_all_later_ones() -> None:
    store, time = live()
    source = TrackedStream(NearWatch(store, ()), lambda _: None)
    time.now += 2 * LIVE_SECONDS
    while source.asked:
        heard(source, time.now)
        source.receive(TRACKED)
    heard(source, time.now)
    assert source.until == time.now + LIVE_SECONDS


@dataclass
class Stream:
    """The keys that a node tracks for the client, and its messages that have not arrived."""

    is_open: bool = True
    tracked: set[str] = field(default_factory=set)
    said: deque[Callable[[TrackedStream], None]] = field(default_factory=deque)

    def say(self, *messages: Callable[[TrackedStream], None]) -> None:
        if self.is_open:
            self.said.extend(messages)


class NearCacheBesideACluster(RuleBasedStateMachine):
    """A value that was overwritten more than LIVE_SECONDS ago is never served, whatever the streams do, nor
    is one older than what this client has written or invalidated itself."""

    def __init__(self) -> None:
        super().__init__()
        self.store, self.time = live()
        self.watch = NearWatch(self.store, ())
        self.streams: dict[str, Stream] = {}
        self.sources: dict[str, TrackedStream] = {}
        self.current = dict.fromkeys(KEYS, 1)
        self.written: dict[str, list[tuple[float, int]]] = defaultdict(list)
        self.own = dict.fromkeys(KEYS, 0)
        self.answers: list[tuple[str, Versioned, Ticket]] = []
        for name in NODES:
            self.reconnect(name)

    @rule(name=st.sampled_from(NODES))
    def reconnect(self, name: str) -> None:
        if name in self.sources:
            self.sources[name].ended()
        stream = self.streams[name] = Stream()
        self.sources[name] = TrackedStream(
            self.watch,
            lambda _: stream.say(partial(heard, now=self.time.now), lambda source: source.receive(TRACKED)),
        )

    @rule(name=st.sampled_from(NODES))
    def die_unnoticed(self, name: str) -> None:
        self.streams[name].is_open = False

    @rule(seconds=st.sampled_from([0.125, 1.0, 2.5]), hears=st.booleans())
    def wait(self, seconds: float, hears: bool) -> None:
        self.time.now += seconds
        for name, stream in self.streams.items():
            stream.say(partial(heard, now=self.time.now))
            self.hear(name, 100 * hears)

    @rule(key=st.sampled_from(KEYS), by=st.sampled_from(["another", "own write", "own invalidation"]))
    def change(self, key: str, by: str) -> None:
        with self.store.writing([key] if by == "own write" else []):
            self.current[key] += 1
            self.written[key].append((self.time.now, self.current[key]))
            for stream in self.streams.values():
                if key in stream.tracked:
                    stream.tracked.remove(key)
                    stream.say(partial(heard, now=self.time.now, keys=[key]))
        if by == "own invalidation":
            self.watch.clear()
        if by != "another":
            self.own[key] = self.current[key]

    @rule(name=st.sampled_from(NODES), count=st.integers(1, 5))
    def hear(self, name: str, count: int) -> None:
        said = self.streams[name].said
        for _ in range(min(count, len(said))):
            said.popleft()(self.sources[name])

    @rule(name=st.sampled_from(NODES), key=st.sampled_from(KEYS), is_quick=st.booleans())
    def read(self, name: str, key: str, is_quick: bool) -> None:
        answer = key, found(self.current[key], b"%d" % self.current[key]), self.store.begin()

        def respond(source: TrackedStream) -> None:
            source.responded()
            self.answers.append(answer)

        self.streams[name].tracked.add(key)
        self.streams[name].say(respond)
        if is_quick:
            self.hear(name, 100)
            self.take_answers()

    @rule()
    def take_answers(self) -> None:
        while self.answers:
            self.store.offer(*self.answers.pop())

    @invariant()
    def is_not_too_old(self) -> None:
        for key in KEYS:
            value = self.store.copies.get(key)
            if value is not None:
                overwritten = self.time.now - LIVE_SECONDS
                least = [version for moment, version in self.written[key] if moment < overwritten]
                assert isinstance(value, bytes)
                assert int(value) >= max([self.own[key], *least])


TestNearCacheBesideACluster = NearCacheBesideACluster.TestCase
TestNearCacheBesideACluster.settings = settings(max_examples=examples(1_000), stateful_step_count=25)
