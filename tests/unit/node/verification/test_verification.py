"""Verification of hits on one shard: its verdicts, its bounds, and services with planted faults."""

import heapq
from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from cacheservice.node.batches.columns import Reads
from cacheservice.node.namespaces import NamespacePolicy
from cacheservice.node.operations import (
    TO_LOAD,
    VERIFIES,
    Delete,
    Get,
    GetOutcome,
    Release,
    ReleaseResult,
    Set,
    Touch,
    Verification,
)
from cacheservice.node.shard import reading
from cacheservice.node.verification.verifier import (
    CHECK_BYTES,
    MAX_CHECK_BYTES,
    PATIENCE_MS,
    Verdict,
    Verifier,
)
from tests.unit.node.loading.leasing import Fixture

GRACE_MS = 1_000
POLICY = NamespacePolicy(verify=1, verify_grace_ms=GRACE_MS, verify_loads_per_second=1e6)


class Service(Fixture):
    """Reads as our clients do. Values are numbers."""

    def __init__(self, **policy: float) -> None:
        super().__init__(replace(POLICY, **policy))  # type: ignore[arg-type]
        self.verifier = self.shard.verifier = Verifier(
            "n1", self.shard, self.shard.clock, self.shard.namespaces, self.shard.budgets, self.shard.random
        )
        self.loads = 0
        self.is_hit = False

    def get_or_load(self, loaded: int, key: str = "a", ttl_ms: int = 0) -> int:
        self.verifier.maintain(self.clock.now_ms())
        found = reading.get(self.shard, Get(key, lease=TO_LOAD | VERIFIES))
        self.is_hit = found.outcome is GetOutcome.HIT
        if found.lease is None:
            return int(found.value) if self.is_hit else loaded
        self.loads += 1
        if not found.lease.verify:
            self.do(Set(key, b"%d" % loaded, ttl_ms, lease_token=found.lease.token))
            return loaded
        result = self.do(
            Release(key, found.lease.token, "", Verification(int(found.value) != loaded, loaded))
        )
        assert isinstance(result, ReleaseResult)
        if result.stale_version:
            self.do(Delete(key, result.stale_version))
        return loaded if result.stale_version else int(found.value)

    def wait(self, ms: int) -> None:
        self.clock.advance(ms)
        self.verifier.maintain(self.clock.now_ms())

    def verdicts(self) -> dict[str, int]:
        counts = [hits.by_verdict for hits in self.verifier.by_namespace.values()]
        return {
            each.name: sum(row[each] for row in counts)
            for each in Verdict
            if any(row[each] for row in counts)
        }


@pytest.fixture
def suspect() -> Service:
    """The cache has 1, and a verification has loaded 2."""
    service = Service()
    assert [service.get_or_load(1, ttl_ms=2 * PATIENCE_MS), service.get_or_load(2)] == [1, 1]
    return service


def test_a_current_entry_stays_as_it_is() -> None:
    service = Service()
    service.get_or_load(1, ttl_ms=5_000)
    before = service.shard.store.peek("a", service.clock.now_ms())
    service.wait(1_000)
    assert service.get_or_load(1, ttl_ms=5_000) == 1
    assert service.shard.store.peek("a", service.clock.now_ms()) == before
    assert service.verdicts() == {"CURRENT": 1}


def test_a_difference_is_stale_only_after_the_grace_period(
    suspect: Service, caplog: pytest.LogCaptureFixture
) -> None:
    suspect.wait(GRACE_MS - 1)
    assert (suspect.get_or_load(2), suspect.loads, suspect.verdicts()) == (1, 2, {})
    suspect.wait(1)
    assert suspect.get_or_load(2) == 2
    assert not suspect.shard.holds("a")
    assert suspect.verdicts() == {"STALE": 3}
    assert "'a' is stale; it was written 1.0 s ago" in caplog.text


@pytest.mark.parametrize(("second", "verdict"), [(1, "CURRENT"), (3, "UNSTABLE")])
def test_the_second_load_must_agree_with_the_first(suspect: Service, second: int, verdict: str) -> None:
    suspect.wait(GRACE_MS)
    assert suspect.get_or_load(second) == 1
    assert suspect.shard.holds("a")
    assert suspect.verdicts() == {verdict: 2}


@pytest.mark.parametrize(("after_ms", "verdict"), [(GRACE_MS - 1, "CURRENT"), (GRACE_MS, "UNCONFIRMED")])
def test_a_deletion_ends_the_verification(suspect: Service, after_ms: int, verdict: str) -> None:
    suspect.wait(after_ms)
    suspect.do(Delete("a"))
    suspect.wait(1_000)
    assert suspect.verdicts() == {verdict: 1}


def test_a_new_time_to_live_is_no_invalidation(suspect: Service) -> None:
    suspect.wait(GRACE_MS // 2)
    suspect.do(Touch("a", 60_000))
    suspect.wait(GRACE_MS)
    assert suspect.get_or_load(2) == 2


def test_an_eviction_is_no_invalidation(suspect: Service) -> None:
    suspect.shard.part("a").evict("a")
    suspect.wait(1_000)
    assert suspect.verdicts() == {"UNCONFIRMED": 1}


def test_a_failed_verification_delays_no_needed_load() -> None:
    service = Service()
    service.set(ttl_ms=1)
    lease = reading.get(service.shard, Get("a", lease=TO_LOAD | VERIFIES)).lease
    assert lease is not None
    service.release(lease.token, "timeout")
    service.wait(1)
    assert service.token()


def test_a_write_during_the_second_load_is_not_deleted(suspect: Service) -> None:
    suspect.wait(GRACE_MS)
    lease = reading.get(suspect.shard, Get("a", lease=TO_LOAD | VERIFIES)).lease
    assert lease is not None
    suspect.set(b"3")
    assert suspect.do(Release("a", lease.token, "", Verification(True, 2))) == ReleaseResult(False)
    assert "STALE" not in suspect.verdicts()


def test_a_key_that_is_not_read_again_is_unconfirmed(suspect: Service) -> None:
    suspect.wait(GRACE_MS + PATIENCE_MS)
    assert suspect.verdicts() == {"UNCONFIRMED": 1}


def test_only_callers_that_ask_for_it_verify() -> None:
    service = Service()
    for key in ("a", "b", "c"):
        service.do(Set(key, b"1"))
    assert service.read().lease is None
    assert reading.get_value(service.shard, "a", TO_LOAD) == b"1"
    lone = reading.get_value(service.shard, "a", TO_LOAD | VERIFIES)
    assert isinstance(lone, Reads)
    batch = reading.get_many(service.shard, ["missing", "b", "b", "c"], lease=TO_LOAD | VERIFIES)
    assert {row: lease.verify for row, lease in batch.leases.items()} == {0: False, 1: True, 3: True}
    assert lone.leases[0].verify


def test_loads_are_bounded_in_every_second() -> None:
    service = Service(verify_loads_per_second=20)
    for number in range(100):
        service.do(Set(f"k{number}", b"0"))
    for second in range(5):
        service.loads = 0
        for step in range(1_000):
            service.wait(1)
            service.get_or_load(1 + second * 1_000 + step, f"k{step % 100}")
        assert 0 < service.loads <= 20


def test_misses_get_all_of_max_loads_per_second() -> None:
    service = Service(max_loads_per_second=10)
    service.set(b"1")
    for step in range(3_000):
        service.get_or_load(1, f"missing{step}")
        service.wait(1)
        service.get_or_load(1)
    assert service.verdicts() == {}
    service.wait(3_000)
    service.get_or_load(1)
    assert service.verdicts() == {"CURRENT": 1}


@pytest.mark.slow
def test_verifications_in_progress_are_bounded_in_bytes() -> None:
    service = Service()
    for number in range(MAX_CHECK_BYTES // CHECK_BYTES):
        service.get_or_load(1, f"k{number}")
        service.get_or_load(2, f"k{number}")
    assert service.shard.budgets.by_resource["verifications"].total <= MAX_CHECK_BYTES
    assert service.verdicts()["UNCONFIRMED"] > 0


def serve(fault: str, share: float, update_share: float, steps: int) -> tuple[dict[str, int], float]:
    """Returns the verdicts, and the true share of the hits that no invalidation is on its way for."""
    service, random = Service(verify=share), Random(1)
    rows, replica, hits = Counter[str](), Counter[str](), Counter[bool]()
    under_way = Counter[str]()
    events: list[tuple[int, str, str, int]] = []
    for step in range(steps):
        service.clock.advance(2)
        while events and events[0][0] <= step:
            _, what, key, value = heapq.heappop(events)
            if what == "replicate":
                replica[key] = value
            else:
                service.do(Delete(key.upper() if what == "misspelt key" else key))
                under_way[key] -= 1
        if random.random() < update_share:
            rows[key := f"k{random.randrange(300)}"] += 1
            heapq.heappush(
                events, (step + (400 if fault == "lagging replica" else 0), "replicate", key, rows[key])
            )
            if fault != "no invalidation" or random.random() < 0.5:
                under_way[key] += 1
                delay = 0 if fault else random.randrange(GRACE_MS // 2)
                heapq.heappush(events, (step + delay, fault, key, 0))
            continue
        key = f"k{random.randrange(300)}"
        cached = service.shard.store.peek(key, service.clock.now_ms())
        service.get_or_load(replica[key], key)
        if cached is not None:
            hits[not cached.endswith(b"\0%d" % rows[key]) and not under_way[key]] += 1
    return service.verdicts(), hits[True] / hits.total()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["no invalidation", "misspelt key", "lagging replica"])
def test_a_planted_fault_is_found_at_its_rate(fault: str) -> None:
    verdicts, truth = serve(fault, 0.1, 0.004, 30_000)
    total = verdicts["CURRENT"] + verdicts["STALE"]
    assert verdicts["STALE"] / total == pytest.approx(truth, abs=2.58 * (truth * (1 - truth) / total) ** 0.5)


@pytest.mark.slow
def test_races_with_invalidations_raise_no_alarm() -> None:
    verdicts, truth = serve("", 1, 0.3, 10_000)
    assert (truth, list(verdicts)) == (0, ["CURRENT"])
