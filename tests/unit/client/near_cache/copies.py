"""The store of a tracked near cache, with a manual clock and without a client."""

from cacheservice.client.near_cache.tracked.store import TrackedStore

FOR_EVER = 1e12


class Time:
    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now


def live(max_bytes: int = 1 << 20) -> tuple[TrackedStore, Time]:
    """Copies that are served until told otherwise."""
    time = Time()
    copies = TrackedStore(max_bytes, time)
    copies.live_until, copies.ring_epoch = FOR_EVER, 1
    return copies, time
