"""GCRA, compared with a token bucket that counts in fractions."""

from fractions import Fraction
from math import ceil, floor

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cacheservice.errors import InvalidArgument, WrongKind
from cacheservice.node.namespaces import NamespacePolicy
from cacheservice.node.operations import RateLimit, RateLimitResult
from cacheservice.node.shard import writing
from tests.unit.node.loading.leasing import Fixture


def take(node: Fixture, limit: int, period_ms: int, burst: int, cost: int = 1) -> tuple[bool, int, int, int]:
    result, change = writing.apply(node.shard, RateLimit("a", limit, period_ms, burst, cost))
    assert isinstance(result, RateLimitResult)
    assert result.version == (change.version if change else 0)
    return result.allowed, result.remaining, result.retry_after_ms, result.reset_after_ms


@given(
    st.integers(1, 20) | st.integers(1, 2**32 - 1),
    st.integers(1, 50) | st.integers(1, 10**9),
    st.integers(1, 20),
    st.lists(st.tuples(st.integers(0, 5), st.integers(0, 20)), max_size=20),
)
@example(6_001, 1_000, 10, [(0, 10), (1, 6), (0, 1), (1, 7), (1, 7)])
def test_decisions_are_those_of_a_token_bucket(
    limit: int, period_ms: int, burst: int, steps: list[tuple[int, int]]
) -> None:
    node = Fixture(NamespacePolicy(ttl_jitter=0.9, stale_ms=1_000))
    rate, tokens = Fraction(limit, period_ms), Fraction(burst)
    for pause_ms, wanted in steps:
        node.clock.advance(pause_ms)
        node.clock.jump_wall(-3_600_000)
        cost, tokens = min(wanted, burst), min(Fraction(burst), tokens + pause_ms * rate)
        allowed = tokens >= cost
        tokens -= cost * allowed
        retry_ms = 0 if allowed else ceil((cost - tokens) / rate)
        assert take(node, limit, period_ms, burst, cost) == (
            allowed,
            floor(tokens),
            retry_ms,
            ceil((burst - tokens) / rate),
        )


def test_a_denied_request_writes_nothing() -> None:
    node = Fixture()
    take(node, 3, 1_000, 1)
    node.clock.advance(333)
    assert writing.apply(node.shard, RateLimit("a", 3, 1_000, 1)) == (RateLimitResult(False, 0, 1, 1), None)


def test_a_new_rate_applies_at_once_and_used_tokens_stay_used() -> None:
    node = Fixture()
    take(node, 1, 3_600_000, 5, cost=5)
    assert take(node, 10, 1_000, 2) == (False, 0, 100, 200)
    node.clock.advance(100)
    assert take(node, 10, 1_000, 9) == (True, 7, 0, 200)


def test_other_values_and_shortened_expiry_are_errors() -> None:
    node = Fixture(NamespacePolicy(max_ttl_ms=1_000))
    with pytest.raises(InvalidArgument, match="maximum time to live"):
        take(node, 1, 1_000, 2)
    node.set(b"17")
    with pytest.raises(WrongKind):
        take(node, 1, 1_000, 1)
