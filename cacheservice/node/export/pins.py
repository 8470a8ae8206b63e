"""Keeps one version of each large collection that is being read in pieces, while writes go on.

A pin is a reference to the immutable entry. It costs memory only where the collection has changed since, but
that may be all of it.
"""

from __future__ import annotations

import asyncio
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import Overloaded
from cacheservice.store import contents_bytes

MAX_PINS: Final = 64
IDLE_MS: Final = 5_000
"""Time without a request after which a pin gives way to another one."""
EXPIRY_SECONDS: Final = 30
"""Time without a request after which a pin is dropped."""


class _Pin:
    def __init__(self, entry: bytes, used_at: int, expiry: asyncio.TimerHandle) -> None:
        self.entry = entry
        self.used_at = used_at
        self.expiry = expiry


class Pins:
    """Pinned entries by export id and key."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pins: dict[tuple[bytes, str], _Pin] = {}
        """The least recently used first."""

    def take(self, export_id: bytes, key: str) -> bytes | None:
        """Removes a pin, and returns its entry."""
        pin = self._pins.pop((export_id, key), None)
        if pin is None:
            return None
        pin.expiry.cancel()
        return pin.entry

    def put(self, export_id: bytes, key: str, entry: bytes) -> None:
        expiry = asyncio.get_running_loop().call_later(EXPIRY_SECONDS, self.take, export_id, key)
        self._pins[export_id, key] = _Pin(entry, self._clock.now_ms(), expiry)

    def make_room(self, max_bytes: int) -> None:
        """Drops idle pins until another one may join those left. Raises Overloaded if none gives way."""
        pins = self._pins
        while len(pins) >= MAX_PINS or sum([contents_bytes(pin.entry) for pin in pins.values()]) > max_bytes:
            export_id, key = next(iter(pins))
            if self._clock.now_ms() - pins[export_id, key].used_at < IDLE_MS:
                raise Overloaded("other large collections are being exported", retry_after_ms="500")
            self.take(export_id, key)
