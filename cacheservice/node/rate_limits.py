"""Rate limits by the generic cell rate algorithm (GCRA; ITU-T I.371, 2004), a form of the token bucket.

GCRA's state is the theoretical arrival time, at which the bucket is full again. Here that is the expiry of an
entry. Expiry travels between nodes as a duration, so their clocks need not agree, and a full bucket takes no
memory. The entry's value records by how much the expiry was rounded up to a millisecond.

Time is counted in ticks of 1 / limit milliseconds. A token is then worth `period_ms` ticks, and integer
arithmetic is exact at any rate.
"""

from struct import Struct
from typing import Final

from cacheservice.node.collections.encoding import wrong_kind
from cacheservice.node.operations import RateLimit, RateLimitResult
from cacheservice.store.entry import RATE_LIMIT_MAGIC

_VALUE: Final = Struct(">4sIQI")
"""Magic, limit, period in milliseconds, and the ticks by which the expiry was rounded up."""


class Bucket:
    """The entry of a bucket that is not full."""

    def __init__(self, value: bytes, ttl_ms: int) -> None:
        self.value = value
        self.ttl_ms = ttl_ms


def take_tokens(operation: RateLimit, bucket: Bucket | None) -> tuple[RateLimitResult, Bucket | None]:
    """Returns the decision, and the bucket to store if it has changed. Raises WrongKind for another value."""
    limit, period_ms = operation.limit, operation.period_ms
    capacity = operation.burst * period_ms
    used = 0 if bucket is None else min(capacity, _used_ticks(bucket, period_ms))
    excess = max(0, used + operation.cost * period_ms - capacity)
    if not excess:
        used += operation.cost * period_ms
    ttl_ms = _divide_up(used, limit)
    result = RateLimitResult(not excess, (capacity - used) // period_ms, _divide_up(excess, limit), ttl_ms)
    after = Bucket(_VALUE.pack(RATE_LIMIT_MAGIC, limit, period_ms, ttl_ms * limit - used), ttl_ms)
    has_changed = bucket is None or bucket.ttl_ms != ttl_ms or bucket.value != after.value
    return result, after if operation.cost and has_changed else None


def refill_ms(operation: RateLimit) -> int:
    """Returns the time in which an empty bucket fills, which is the longest time to live of its entry."""
    return _divide_up(operation.burst * operation.period_ms, operation.limit)


def _used_ticks(bucket: Bucket, period_ms: int) -> int:
    """Returns the tokens that the bucket lacks, at `period_ms` ticks each. Its own rate may be another."""
    if len(bucket.value) == _VALUE.size:
        magic, limit, stored_period_ms, rounding = _VALUE.unpack(bucket.value)
        if magic == RATE_LIMIT_MAGIC and stored_period_ms:
            return _divide_up(max(0, bucket.ttl_ms * limit - rounding) * period_ms, stored_period_ms)
    raise wrong_kind("value", "rate limit")


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
