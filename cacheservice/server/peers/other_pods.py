"""Detects whether a starting pod's StatefulSet has other pods that it should join.

Their number is not a setting: scaling would then replace all pods, or leave them with an old number. Instead,
a pod above 0 knows that there are lower ones, and the headless Service lists all pods, ready or not.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from cacheservice.clock import Clock
from cacheservice.membership import Member
from cacheservice.server.config import Settings


class OtherPods:
    """Delays serving until another pod of the StatefulSet is reachable, for at most the warm-up timeout."""

    def __init__(self, settings: Settings, workers: Collection[str], clock: Clock) -> None:
        """`workers` are the addresses of the nodes in this pod, which do not count as other pods."""
        self._workers = workers
        self._ordinal = settings.ordinal
        self._is_first = settings.ordinal == 0 or settings.pod_name == settings.initial_pod_names[0]
        self._clock = clock
        self._until_ms = clock.now_ms() + settings.warmup_timeout_seconds * 1_000

    def awaited(self, members: Iterable[Member], seeds: Iterable[str]) -> str:
        """Describes why this node must not serve yet; empty if it may."""
        if self._ordinal is None or self._clock.now_ms() >= self._until_ms:
            return ""
        if any(member.is_reachable and member.address not in self._workers for member in members):
            return ""
        if other_seeds := [seed for seed in seeds if seed not in self._workers]:
            return f"the StatefulSet has other pods, but none answers, such as {other_seeds[0]}"
        if not self._is_first:
            return f"the StatefulSet has other pods, as this is number {self._ordinal}, but DNS lists none"
        return ""
