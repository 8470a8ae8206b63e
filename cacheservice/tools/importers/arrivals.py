"""Remembers the keys that an import, copy or restore has brought, and finds those that were evicted since.

The nodes' counters cannot tell that, since a full cache evicts all the time. So the keys are read again, and
the primary of each missing one is asked why it has gone.

A key that was evicted and then written again goes unnoticed.
"""

import asyncio
import json
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import batched, islice
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import IO, Final, NamedTuple

from cacheservice.client.cluster.nodes import Nodes
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import WrongKind
from cacheservice.keys import NamespaceCounts
from cacheservice.tools.importers.retries import RETRIED, call_with_retries
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.explain_pb2 import ExplainRequest, ExplainResponse
from cacheservice.wire.status import from_status

MAX_MEMORY_BYTES: Final = 4 << 20
"""Size from which the list of keys is a temporary file."""
MAX_EXPLAINED: Final = 5_000
"""Number of missing keys after which, if some were evicted, the others count as evicted without a call."""
_KEYS_PER_READ: Final = 500
_EXPLAINED_AT_A_TIME: Final = 32
_UNKNOWN_CAUSES: Final = ("unknown", "not_seen", "lost")


class Arrival(NamedTuple):
    """A key of the source that the cluster had at some moment."""

    key: str
    expires: float
    """Seconds since 1970; 0 for never."""


def arrival(key: str, ttl_seconds: float) -> Arrival:
    return Arrival(key, round(time.time() + ttl_seconds, 3) if ttl_seconds else 0)


class Arrivals:
    """A list of arrivals on disk. If it cannot be written, only `keys` fails, so the transfer goes on."""

    def __init__(self, path: Path | None = None, *, resumes: bool = False) -> None:
        """With `resumes`, adds to the list that an earlier run has left at `path`."""
        self.resumes = resumes
        self._error: OSError | None = None
        self._file: IO[bytes] = SpooledTemporaryFile(MAX_MEMORY_BYTES)  # noqa: SIM115
        if path is not None:
            try:
                if not resumes:
                    path.unlink(missing_ok=True)
                flags = os.O_RDWR | os.O_CREAT | os.O_APPEND
                spooled, self._file = self._file, os.fdopen(os.open(path, flags, 0o600), "a+b")
                spooled.close()
            except OSError as error:
                self._error = error

    def add(self, arrivals: list[Arrival]) -> None:
        if arrivals and self._error is None:
            try:
                # The line begins with the break, since a killed run may have left a part of one.
                self._file.write(b"\n" + json.dumps(arrivals).encode())
                self._file.flush()
            except OSError as error:
                self._error = error

    def keys(self) -> Iterator[str]:
        """Yields the keys that have not expired. Raises OSError."""
        if self._error is not None:
            raise self._error
        self._file.seek(0)
        for line in self._file:
            with suppress(ValueError):
                yield from (key for key, expires in json.loads(line) if not 0 < expires <= time.time())

    def close(self) -> None:
        with suppress(OSError):
            self._file.close()


class Evictions:
    """Counts the evicted ones among the keys that it is given."""

    def __init__(self, nodes: Nodes) -> None:
        self.example = ""
        """A key that was evicted; empty if no node has named that cause."""
        self.namespaces = NamespaceCounts(())
        """The keys for which a node has named it."""
        self._unexplained = self._asked = 0
        self._nodes = nodes

    @property
    def count(self) -> int:
        """Includes the keys whose cause is forgotten: nodes remember only their latest removals."""
        return sum(self.namespaces.counts.values()) + self._unexplained if self.example else 0

    @property
    def unexplained(self) -> int:
        """Number of keys that are missing for an unknown reason, if none is known to be evicted."""
        return 0 if self.example else self._unexplained

    async def check(self, keys: Iterable[str], is_stopped: Callable[[], bool]) -> None:
        """Raises CacheServiceError, as for a caller that may not read the keys."""
        remaining = iter(keys)
        while not is_stopped() and (batch := list(islice(remaining, _KEYS_PER_READ))):
            missing = await self._missing(batch)
            if self.example and self._asked >= MAX_EXPLAINED:
                self._unexplained += len(missing)
                continue
            self._asked += len(missing)
            for some in batched(missing, _EXPLAINED_AT_A_TIME, strict=False):
                for key, explained in zip(some, await asyncio.gather(*map(self._explain, some)), strict=True):
                    if explained.miss.cause == "evicted":
                        self.example = self.example or key
                        self.namespaces.add(key)
                    self._unexplained += explained.miss.cause in _UNKNOWN_CAUSES

    async def _missing(self, keys: list[str]) -> list[str]:
        missing: list[str] = []

        async def read() -> None:
            """Reads some of `keys`, and leaves the others there. Raises the error if it could read none."""
            request, errors = driver_pb2.BatchGetRequest(keys=keys), {}
            response = await self._nodes.call(
                lambda node, timeout: node.driver.BatchGet(request, timeout=timeout), idempotent=True
            )
            for key, result in zip(request.keys, response.results, strict=True):
                if not result.HasField("error"):
                    missing.extend([key] if result.response.outcome == pb.GET_OUTCOME_MISS else [])
                elif isinstance(error := from_status(result.error), RETRIED):
                    errors[key] = error
                elif not isinstance(error, WrongKind):  # A collection, which is there.
                    raise error
            if len(errors) == len(keys):
                raise errors[keys[0]]
            keys[:] = errors

        keys = list(dict.fromkeys(keys))
        while keys:
            await call_with_retries(read)
        return missing

    async def _explain(self, key: str) -> ExplainResponse:
        request = ExplainRequest(key=key)
        return await call_with_retries(
            lambda: self._nodes.call(
                lambda node, timeout: node.explain.Explain(request, timeout=timeout), idempotent=True
            )
        )
