"""Repeats a client's deletions when the Django transaction ends in which they were made.

Until it commits, other callers can load the old rows again. The repeat removes only loaded values: a session,
a lock, a counter or a collection that was written since the first call cannot be loaded again.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from math import inf
from typing import Final

from cacheservice.client.batching.operations import RpcOperation
from cacheservice.client.loading.backend import LoadHost, Runner
from cacheservice.client.loading.listed_deletion import delete_listed
from cacheservice.client.transactions import open_transactions
from cacheservice.client.transactions.transaction import PendingWork, Transaction
from cacheservice.driver.v1.driver_pb2 import DeleteRequest, ScanResponse
from cacheservice.errors import TRANSIENT, CacheServiceError, InvalidArgument
from cacheservice.key_filters import filter_of, has_filter, prefix_of
from cacheservice.limits import MAX_INVALIDATED_TAGS, MAX_TTL_SECONDS
from cacheservice.rpc.channel import real_time
from cacheservice.util.name_set import NameSet
from cacheservice.v1.cache_pb2 import ScanRequest

_log = logging.getLogger(__name__)

PAGE_SIZE: Final = 1_000
TRANSIT_SECONDS: Final = 10.0
"""A node executes no attempt that is older."""


class Repeats:
    """Notes the deletions of one client in the open transactions."""

    def __init__(self, runner: Callable[[], Runner] | None) -> None:
        """`runner` is that of the client's LoadHost; None for an adapter that has repeats of its own."""
        self.runner = runner

    def of_keys(self, keys: Iterable[str], transactions: Sequence[Transaction] | None = None) -> None:
        for each in self._pending(transactions):
            each.keys.update(keys)

    def of_tags(self, tags: Iterable[str], over: float) -> None:
        for each in self._pending():
            each.patterns(over).tags.update(tags)

    def of_prefix(self, prefix: str, over: float) -> None:
        for each in self._pending():
            each.patterns(over).prefixes.add(prefix)

    def _pending(self, transactions: Sequence[Transaction] | None = None) -> list[_Deletions]:
        if self.runner is None:
            return []
        found = []
        for each in open_transactions() if transactions is None else transactions:
            if not isinstance(deletions := each.pending.get(self), _Deletions):
                deletions = each.pending[self] = _Deletions(each, self.runner())
            found.append(deletions)
        return found


class _Patterns:
    def __init__(self, *, is_gradual: bool) -> None:
        self.tags, self.prefixes = NameSet(), NameSet()
        self.began = real_time()
        """What was loaded earlier is covered by the first call."""
        self.removed_since = self.began if is_gradual else -inf
        """A gradual flush removes the older entries in its own time."""


class _Deletions(PendingWork):
    def __init__(self, transaction: Transaction, run: Runner) -> None:
        self.keys = NameSet()
        self._transaction = transaction
        self._run = run
        self._patterns: dict[bool, _Patterns] = {}

    def patterns(self, over: float) -> _Patterns:
        return self._patterns.setdefault(over > 0, _Patterns(is_gradual=over > 0))

    def apply(self) -> None:
        try:
            self._run(self._repeat, self._transaction.awaiter)
        except CacheServiceError as error:
            _log.error(
                "old values may be served, because a deletion was not repeated after a commit: %s", error
            )

    async def _repeat(self, host: LoadHost) -> None:
        """Goes on after a refusal, and raises it at the end. Each further timeout would delay the caller."""
        refusal = None
        for step in self._steps(host):
            try:
                await step()
            except InvalidArgument:
                continue  # The first call was refused too.
            except TRANSIENT:
                raise
            except CacheServiceError as error:
                refusal = error
        if refusal is not None:
            raise refusal

    def _steps(self, host: LoadHost) -> Iterator[Callable[[], Awaitable[None]]]:
        for keys in self.keys.parts(PAGE_SIZE):
            yield partial(_delete_loaded, host, keys, -inf)
        for patterns in self._patterns.values():
            for tags in patterns.tags.parts(MAX_INVALIDATED_TAGS):
                # A node that ignores the tags finds no key with the empty pattern.
                yield partial(_delete_matching, host, ScanRequest(patterns=[""], tags=tags), patterns)
            for prefix in patterns.prefixes:
                request = ScanRequest(prefix=prefix_of(prefix), patterns=["*"])
                matches = filter_of(prefix).has_shape if has_filter(prefix) else bool
                yield partial(_delete_matching, host, request, patterns, matches)


async def _delete_matching(
    host: LoadHost, request: ScanRequest, patterns: _Patterns, matches: Callable[[str], bool] = bool
) -> None:
    # Without `read_only`, full nodes would compare all their entries with their replicas'.
    request.page_size, request.read_only = PAGE_SIZE, True

    def scan_page(request: ScanRequest) -> Awaitable[ScanResponse]:
        request.loaded_within_seconds = _seconds_from(patterns.began)
        return host.scan_page(request)

    await delete_listed(
        scan_page,
        request,
        lambda keys: _delete_loaded(host, [*filter(matches, keys)], patterns.removed_since),
    )


async def _delete_loaded(host: LoadHost, keys: list[str], since: float) -> None:
    seconds = _seconds_from(since)
    requests = [DeleteRequest(key=key, if_version=1, loaded_within_seconds=seconds) for key in keys]
    for result in await host.execute_many([RpcOperation(each.key, each) for each in requests]):
        if isinstance(result, CacheServiceError):
            raise result


def _seconds_from(time: float) -> float:
    """Returns a duration that reaches back to that `real_time` whenever a node gets it."""
    return min(real_time() - time + TRANSIT_SECONDS, MAX_TTL_SECONDS)
