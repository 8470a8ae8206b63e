"""Says why calls run without the cache, or store nothing; see "Uncached calls" in PROTOCOL.md."""

import logging
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, Final

from cacheservice.client.batching.batch import is_too_large
from cacheservice.client.keys.spelling import throwaway_key
from cacheservice.client.loading.load import CachingOptions
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import CacheServiceError, format_key
from cacheservice.keys import namespace_of

_log = logging.getLogger(__name__)

WARN_AFTER: Final = 20
MAX_NAMESPACES: Final = 1_000
OTHERS: Final = "*"


class Reason(IntEnum):
    TRANSACTION = pb.UNCACHED_REASON_TRANSACTION
    OLD_READS = pb.UNCACHED_REASON_OLD_READS
    NO_TENANT = pb.UNCACHED_REASON_NO_TENANT
    OTHER_TEMPLATE = pb.UNCACHED_REASON_OTHER_TEMPLATE
    CLOSURE = pb.UNCACHED_REASON_CLOSURE
    UNSTORABLE = pb.UNCACHED_REASON_UNSTORABLE
    LOST_LEASE = pb.UNCACHED_REASON_LOST_LEASE
    SET_BECAME_DELETION = pb.UNCACHED_REASON_SET_BECAME_DELETION
    DECLINED = pb.UNCACHED_REASON_DECLINED


type Count = Callable[[str, Reason, str], None]
"""Counts an uncached call, given its key, the reason, and a detail for the log or ""."""

_WORDS: Final = {
    Reason.TRANSACTION: (
        "they ran in a database transaction or session that may have had uncommitted changes",
        "Call the cache before the first write, or after the commit",
    ),
    Reason.OLD_READS: (
        "their keys had changed since their transaction or session began to read",
        "Keep transactions and sessions short, or use READ COMMITTED. All nodes must be upgraded too",
    ),
    Reason.NO_TENANT: (
        "they had no tenant",
        "Set the tenant in the task or thread that makes the call (in FastAPI, in an `async def` dependency),"
        " or list the key's prefix in `shared`",
    ),
    Reason.OTHER_TEMPLATE: (
        "their keys also match another template",
        "Give each template a literal beginning of its own",
    ),
    Reason.CLOSURE: (
        "their results may depend on values that the key leaves out",
        "Name these values in the key, or pass them to `ignore`",
    ),
    Reason.UNSTORABLE: (
        "their values cannot be stored",
        "Return what can be encoded and shared, within max_value_bytes and the quota",
    ),
    Reason.LOST_LEASE: (
        "their keys were written or invalidated during each load",
        "Change them less often, or load them faster",
    ),
    Reason.SET_BECAME_DELETION: (
        "each write became a deletion",
        "Keep values within max_value_bytes, and write them before or after the transaction",
    ),
}
"""The cause and the remedy of each reason that is logged."""


@dataclass(frozen=True, slots=True)
class CacheIf:
    """A `cache_if` of our own. The values that it refuses count with `reason`; with None, not at all."""

    reason: Reason | None
    test: Callable[[Any], bool] = lambda _: False

    def __call__(self, value: Any) -> bool:
        return self.test(value)


WITHOUT_TENANT: Final = CacheIf(Reason.NO_TENANT)


def bypass(key: str, options: CachingOptions, reason: Reason | None) -> tuple[str, CachingOptions]:
    """Returns the key and the options of a load that takes a permit, and shares nothing."""
    return throwaway_key(key), replace(options, tags=(), cache_if=CacheIf(reason))


def count_oversized(count: Count, errors: Mapping[str, CacheServiceError]) -> None:
    """Counts the unconditional writes that were too large, and so have removed their keys' old values."""
    for key, error in errors.items():
        if is_too_large(error):
            count(key, Reason.SET_BECAME_DELETION, error.message)


class Streaks:
    """Counts each namespace's uncached calls since its last stored value, and warns of a long streak once."""

    def __init__(self) -> None:
        self._calls: dict[str, Counter[Reason]] = {}
        self._warned: set[tuple[str, Reason]] = set()

    def add(self, key: str, reason: Reason, detail: str) -> str:
        """Returns the name under which the key's namespace is counted."""
        name = self._name_of(key)
        calls = self._calls.get(name) or self._calls.setdefault(name, Counter())
        calls[reason] += 1
        if calls[reason] >= WARN_AFTER and reason in _WORDS and (name, reason) not in self._warned:
            self._warned.add((name, reason))
            cause, remedy = _WORDS[reason]
            _log.warning(
                "%d calls in the namespace %s have cached nothing (%s), because %s%s. %s",
                *(WARN_AFTER, format_key(name), reason.name.lower(), cause, detail and f": {detail}", remedy),
            )
        return name

    def stored(self, key: str) -> None:
        if self._calls and (calls := self._calls.get(self._name_of(key))):
            calls.clear()

    def _name_of(self, key: str) -> str:
        name = namespace_of(key)
        return name if name in self._calls or len(self._calls) < MAX_NAMESPACES else OTHERS


STREAKS: Final = Streaks()
"""Those of the process, since a program may make a client for each request."""
