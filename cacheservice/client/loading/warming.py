"""Cache warming: preloads keys at a limited rate."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import batched
from typing import Any

from cacheservice.client.loading.waiting import WAIT_SECONDS
from cacheservice.client.pacer import Pacer
from cacheservice.client.values.arguments import check_iterable
from cacheservice.client.values.results import Warmed
from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.util.interruptions import raise_if_interrupted

LOOKUP_BATCH_KEYS = 100
"""Number of keys that are looked up together, to find the missing ones."""
MAX_ERRORS = 1_000
"""Maximum number of keys whose errors are kept."""


class Warming:
    """The progress and rate limit of one `warm` call."""

    wait = WAIT_SECONDS
    """Warming is a job, so it asks to wait for a permit at the origin."""

    def __init__(self, rate: float | None, on_progress: Callable[[Warmed], object] | None = None) -> None:
        """`rate` is the maximum number of loads a second; None for no limit.

        `on_progress` gets the result so far, whenever that has changed.
        """
        if not isinstance(rate, int | float | None):
            raise TypeError(f"rate must be a number of loads a second, not {type(rate).__name__}")
        if rate is not None and not rate > 0:
            raise ValueError(f"rate must be above 0, not {rate}")
        self.pacer = Pacer(rate)
        self._cached = self._loaded = self._absent = self._failed = 0
        self._errors: dict[str, Exception] = {}
        self._on_progress = on_progress

    @staticmethod
    def parts(keys: Iterable[str]) -> Iterator[list[str]]:
        """Yields distinct keys, some at a time. Takes them from `keys` only when they are needed."""
        check_iterable("keys", keys)
        for part in batched(keys, LOOKUP_BATCH_KEYS, strict=False):
            yield list(dict.fromkeys(part))

    def missing(self, keys: list[str], found: Mapping[str, Any]) -> list[str]:
        """Returns the keys to load, given the values and errors that a lookup has `found`.

        A key that could not be looked up is not loaded, because its value could not be cached either. If that
        holds for all of the first keys, raises the error.
        """
        errors = {key: value for key, value in found.items() if isinstance(value, CacheServiceError)}
        outages = [error for error in errors.values() if not isinstance(error, InvalidArgument)]
        if len(outages) == len(keys) and not (self._cached or self._loaded or self._absent or self._failed):
            raise outages[0]
        for key, error in errors.items():
            self.fail(key, error)
        self._cached += len(found) - len(errors)
        self._report_progress()
        return [key for key in keys if key not in found]

    def load(self, value: object) -> None:
        """Counts a key that was loaded. `value` is None if the origin has none."""
        if value is None:
            self._absent += 1
        else:
            self._loaded += 1
        self._report_progress()

    def fail(self, key: str, error: Exception) -> None:
        raise_if_interrupted(error)
        self._failed += 1
        if len(self._errors) < MAX_ERRORS:
            self._errors[key] = error
        self._report_progress()

    @property
    def result(self) -> Warmed:
        return Warmed(self._loaded, self._cached, self._absent, self._failed, self._errors)

    def _report_progress(self) -> None:
        if self._on_progress is not None:
            self._on_progress(self.result)
