"""What loaders of this process have raised, for callers who hear of the failure from a node."""

from __future__ import annotations

from cacheservice.client.loading.leases import described
from cacheservice.error_copies import detached
from cacheservice.errors import LoadFailed, format_key
from cacheservice.v1 import cache_pb2 as pb

MAX_ERRORS = 1_000
"""Maximum number of keys whose last error is remembered."""


class LastErrors:
    """The last error of each key's loader, up to MAX_ERRORS."""

    def __init__(self) -> None:
        self._errors: dict[str, BaseException] = {}

    def forget(self, key: str) -> None:
        self._errors.pop(key, None)

    def remember(self, key: str, error: BaseException | None) -> None:
        self.forget(key)
        if error is not None:
            self._errors[key] = error
        if len(self._errors) > MAX_ERRORS:
            del self._errors[next(iter(self._errors))]

    def failed(self, key: str, failure: pb.LoadFailure) -> LoadFailed:
        """Returns the error, whose cause is the loader's own one if it was raised in this process."""
        failed = LoadFailed(
            f"{format_key(key)} could not be loaded: {failure.error}",
            retry_after_ms=str(failure.retry_after_ms),
        )
        error = self._errors.get(key)
        if error is not None and described(error) == failure.error:
            failed.__cause__ = detached(error)
        return failed
