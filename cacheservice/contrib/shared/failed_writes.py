"""Removes the entries that are outdated because an adapter has hidden the failure of a write.

It removes only what the failed call named or matched, and nothing that is retained (retention.py). What it
cannot remove, it logs as an error.
"""

import logging
import mmap
import os
import shlex
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import batched
from typing import Final, Literal, assert_never, get_args

from cacheservice import SyncClient
from cacheservice.client.cluster.placement import is_among
from cacheservice.client.commands import delete_unstored
from cacheservice.client.loading.circuit_breaker import CircuitBreaker
from cacheservice.client.sync.client import SyncClientHost
from cacheservice.contrib.shared.key_patterns import MAX_PATTERNS, key_pattern
from cacheservice.contrib.shared.retention import Retention
from cacheservice.errors import CacheServiceError, InvalidArgument, PermissionDenied, format_key
from cacheservice.limits import MAX_INVALIDATED_TAGS
from cacheservice.util import exits, uwsgi
from cacheservice.util.greenlets import is_patched
from cacheservice.util.threads import try_start_thread
from cacheservice.v1.cluster_pb2 import KeySet

Kind = Literal["prefix", "pattern", "tag", "key"]

MAX_BYTES: Final = 4 * 1024 * 1024
"""Memory for the names of deletions, and as much for those of other writes: about 20,000 short ones each.

The prefix of a whole cache always fits.
"""
RETRY_SECONDS: Final = 0.5
_RECORD_BYTES: Final = 120

_log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Failure:
    """A removal makes up only for the failures before it, so each one has an identity."""

    scope: str
    """The prefix of all keys of the adapter."""
    is_deletion: bool
    """Whether it takes the memory of deletions, which the many failed writes of an outage cannot use up."""


class FailedWrites:
    """The keys, prefixes, patterns and tags whose entries are still to be removed. Thread-safe.

    A thread retries for as long as there are any, because other processes read these entries too. A forked
    child inherits them, since its parent may exit. uWSGI's master leaves them to its workers.
    """

    def __init__(
        self, client: SyncClient, circuit: CircuitBreaker, retention: Retention | None = None
    ) -> None:
        """Without `retention`, all entries that are named can be loaded again."""
        self.dropped = 0
        """The number of names that were given up."""
        self._client, self._circuit, self._retention = client, circuit, retention
        self._pending: dict[Kind, dict[str, _Failure]] = {kind: {} for kind in get_args(Kind)}
        self._bytes = Counter[bool]()
        """By `_Failure.is_deletion`."""
        self._reported: set[str] = set()
        self._failed_attempts = 0
        self._removed_by_worker: mmap.mmap | None = None
        """A flag that uWSGI's master shares with its workers, lest each new one repeat its removals."""
        self._process = 0, False
        self._detect_fork()

    def __bool__(self) -> bool:
        return any(self._pending.values())

    def __len__(self) -> int:
        return sum(map(len, self._pending.values()))

    def add(self, kind: Kind, names: Iterable[str], scope: str, *, is_deletion: bool = True) -> bool:
        """Remembers what to remove. Beyond MAX_BYTES or MAX_PATTERNS, logs an error and returns False."""
        self._detect_fork()
        pending, has_all = self._pending[kind], True
        with self._lock:
            for name in names:
                if name in pending:
                    pending[name] = _Failure(scope, pending[name].is_deletion)
                elif name != scope and (
                    self._bytes[is_deletion] + _record_bytes(name) > MAX_BYTES
                    or (kind == "pattern" and len(pending) >= MAX_PATTERNS)
                ):
                    self._report(scope, "too many to remember")
                    has_all = False
                else:
                    pending[name] = _Failure(scope, is_deletion)
                    self._bytes[is_deletion] += _record_bytes(name)
        self._start()
        return has_all

    def covers(self, key: str, tags: Iterable[str] = ()) -> bool:
        """Whether the entry counts as a miss. Ask before the read, which a removal could overtake."""
        if not self:
            return False
        self._start()
        pending = self._pending
        is_tagged = any(tag in pending["tag"] for tag in tags)
        return is_tagged or key in pending["key"] or bool(self._ranges_with([key]))

    def _ranges_with(self, keys: list[str]) -> list[tuple[Kind, str]]:
        """Returns the pending prefixes and patterns that cover any of the keys."""
        prefixes, patterns = list(self._pending["prefix"]), list(self._pending["pattern"])
        return [
            *[("prefix", each) for each in prefixes if any(key.startswith(each) for key in keys)],
            *[("pattern", each) for each in patterns if any(map(key_pattern(each).matches, keys))],
        ]

    def settle(self, keys: Iterable[str]) -> bool:
        """Removes what covers the keys now, so that no removal follows their next write. False on failure."""
        if not self or not (covered := list(filter(self.covers, keys))):
            return True
        if not self._circuit.may_call():
            return False
        ranges = self._ranges_with(covered)
        return all(self._remove(kind, [name]) for kind, name in ranges) and self._remove("key", covered)

    def close(self) -> None:
        """Ends the thread, makes a last attempt, and logs what is left. It is called at exit."""
        self._detect_fork()
        self._closing.set()
        try:
            if (thread := self._thread) is not None:
                thread.join()
            if uwsgi.is_master():
                self._forget_if_removed()
            self._remove_all()
        finally:
            self._give_up()

    def _give_up(self) -> None:
        with self._lock:
            for pending in self._pending.values():
                while pending:
                    self._report(pending.popitem()[1].scope, "the process ends")
            self._bytes.clear()

    def _detect_fork(self) -> None:
        """Replaces what the parent's threads may hold, and what gevent has patched since.

        uWSGI forks without Python's hooks.
        """
        if self._process != (process := (os.getpid(), is_patched())):
            self._lock = threading.RLock()
            """Guards the state. Reentrant, because signal handlers may use the cache."""
            self._removing = threading.RLock()
            """Held during a removal, so that no write of its keys overtakes it."""
            self._closing = threading.Event()
            self._thread: threading.Thread | None = None
            self._forget_if_removed()
            self._process = process

    def _forget_if_removed(self) -> None:
        if self._removed_by_worker is not None and self._removed_by_worker[0]:
            self._removed_by_worker = None
            self._bytes.clear()
            for pending in self._pending.values():
                pending.clear()

    def _start(self) -> None:
        self._detect_fork()
        with self._lock:
            if self and (self._thread is None or not self._thread.is_alive()):
                exits.register(self.close)
                self._thread = try_start_thread(self._retry, "cacheservice failed writes")
                uwsgi.require_threads("the deletions that make up for failed writes")
                if uwsgi.is_master() and self._removed_by_worker is None:
                    self._removed_by_worker = mmap.mmap(-1, 1)

    def _retry(self) -> None:
        while not self._closing.wait(RETRY_SECONDS):
            self._remove_all()
            with self._lock:
                if not self:
                    self._thread = None
                    self._reported.clear()
                    return

    def _remove_all(self) -> None:
        for kind, pending in self._pending.items():
            size = 1 if kind in ("prefix", "pattern") else MAX_INVALIDATED_TAGS
            for names in batched(list(pending), size, strict=False):
                if not self._remove(kind, names) and self._closing.wait(RETRY_SECONDS):
                    return

    def _remove(self, kind: Kind, names: Sequence[str]) -> bool:
        """Makes one attempt for those of the names that are pending. Returns whether none is left."""
        pending, failures = self._pending[kind], self._failed_attempts
        with self._removing:
            if failures != self._failed_attempts:
                return False  # Otherwise the waiting threads would add up their timeouts.
            due = {name: pending[name] for name in names if name in pending}
            began, error = time.monotonic(), None
            results = self._send(kind, due) if due else {}
            with self._lock:
                for name, result in results.items():
                    if isinstance(result, InvalidArgument | PermissionDenied):
                        self._report(due[name].scope, result)
                    elif isinstance(result, CacheServiceError):
                        error = result
                        continue
                    self._circuit.succeeded()
                    if pending.get(name) is due[name]:
                        self._bytes[pending.pop(name).is_deletion] -= _record_bytes(name)
                if not self and self._removed_by_worker is not None:
                    self._removed_by_worker[0] = 1
                    self._removed_by_worker = None
            if error is not None:
                self._failed_attempts += 1
                if not self._circuit.is_open:  # Retries must not keep postponing the probes of other keys.
                    self._circuit.failed(began, error)
            return not any(name in pending for name in names)

    def _send(self, kind: Kind, due: Mapping[str, _Failure]) -> Mapping[str, object]:
        """Returns the result or the error for each name."""
        try:
            # When the write failed, no node may have said yet which keys are retained.
            retained = KeySet() if self._retention is None else self._retention.ask()
            names = [name for name, failure in due.items() if not is_among(failure.scope, retained)]
            results = self._delete(kind, names) if names else {}
        except CacheServiceError as error:
            return dict.fromkeys(due, error)
        if kept := sorted(due.keys() - results.keys()):
            _log.error(
                "writes of journaled, strict or noeviction keys have failed, and their old values stay: %s",
                ", ".join(map(format_key, kept)),
            )
        return {**dict.fromkeys(kept), **results}

    def _delete(self, kind: Kind, names: list[str]) -> Mapping[str, object]:
        command, results = SyncClientHost(self._client).command, dict.fromkeys(names)
        match kind:
            case "key":
                return results | command(lambda cache: delete_unstored(cache, results))
            case "tag":
                self._client.invalidate_tag(*names)
            case "prefix":
                self._client.invalidate_prefix(*names)
            case "pattern":
                command(key_pattern(*names).delete)
            case _:
                assert_never(kind)
        return results

    def _report(self, scope: str, reason: object) -> None:
        self.dropped += 1
        if scope not in self._reported:
            self._reported.add(scope)
            _log.error(
                "writes have failed, and their old values may be served again (%s). If all that this cache"
                " holds can be loaded again, flush it with `cacheservice invalidate --prefix %s`",
                reason,
                shlex.quote(scope),
            )


def _record_bytes(name: str) -> int:
    return sys.getsizeof(name) + _RECORD_BYTES
