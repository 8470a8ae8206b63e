"""Checks the rights of callers: once for each call, and again for each key."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import lru_cache
from typing import Any

from cacheservice.errors import (
    CacheServiceError,
    NotReady,
    Overloaded,
    PermissionDenied,
    Unauthenticated,
    format_key,
)
from cacheservice.node.budgets import UNRESTRICTED, Budgets
from cacheservice.node.operations import Operation
from cacheservice.node.shard.columns import Errors
from cacheservice.node.shard.quotas import Quota
from cacheservice.rpc.server import CallCheck, Context, Identity, MaybePending
from cacheservice.server.auth.rights import required_rights
from cacheservice.server.auth.rules import AccessFile, Action, Caller, Permission
from cacheservice.v1.cache_pb2 import WatchRequest, WatchResponse
from cacheservice.v1.peer_pb2 import PeerServiceExchangeRequest, PeerServiceExchangeResponse
from cacheservice.wire import EXCHANGE, to_status

_log = logging.getLogger(__name__)

MAX_KNOWN = 10_000
"""Maximum number of identities whose callers are remembered."""
LOOK_SECONDS = 1.0
"""Interval at which the file is checked for changes."""
LOG_SECONDS = 60.0
"""Interval at which refused calls are logged."""

_BEARER = "bearer "
_UNKNOWN = "unknown callers"

BeginRequest = Callable[[PeerServiceExchangeRequest], MaybePending]


class Rate:
    """Limits the operations a second. What was not used may be used within the next second."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._left = float(limit)
        self._at = time.monotonic()

    def take(self, caller: str, count: int) -> None:
        """Raises Overloaded if the caller has made too many requests already."""
        now = time.monotonic()
        self._left = min(self._limit, self._left + (now - self._at) * self._limit)
        self._at = now
        if self._left <= 0:
            wait_ms = 1 + round(-self._left / self._limit * 1_000)
            why = f"{caller} may make {self._limit:,} requests a second (requests_per_second)"
            raise Overloaded(why, retry_after_ms=str(wait_ms))
        self.spend(count)

    def spend(self, count: int) -> None:
        """Counts operations that have been done already."""
        self._left -= count


class Access:
    """The rights of callers by the access file. Without one, everybody may do everything.

    Services in `open_to_all` are open in any case, those in `for_nodes` and `for_operators` to these alone.
    Nodes may do everything.
    """

    def __init__(
        self,
        file: AccessFile | None,
        *,
        open_to_all: Collection[str] = (),
        for_nodes: Collection[str] = (),
        for_operators: Collection[str] = (),
    ) -> None:
        self._file = file
        self._open = tuple(f"/{service}/" for service in open_to_all)
        self._for_nodes = tuple(f"/{service}/" for service in for_nodes)
        self._for_operators = tuple(f"/{service}/" for service in for_operators)
        self._known: dict[tuple[tuple[str, ...], str], Caller] = {}
        self._rates: dict[str, Rate] = {}
        self.budgets = Budgets(self._had_no_room)
        """The memory that callers share on this node."""
        if file is not None:
            self.budgets.accounts = file.rules.accounts
        self.refused: Counter[str] = Counter()
        """Number of refused calls and operations, by caller."""
        self.evicted: Counter[str] = Counter()
        """Number of entries that were evicted because of an application's max_memory, by application."""
        self._unlogged: Counter[tuple[str, str]] = Counter()
        self._logs_at = 0.0

    @property
    def is_limited(self) -> bool:
        """Whether there is an access file."""
        return self._file is not None

    @property
    def reload_failed(self) -> bool:
        """Whether the rules in force are older than the access file, because that could not be loaded."""
        return self._file is not None and self._file.reload_failed

    @property
    def names(self) -> Sequence[str]:
        """The names under which operators, applications and unknown callers are counted."""
        return () if self._file is None else (*self._file.rules.names, _UNKNOWN)

    @property
    def _ties_ids(self) -> bool:
        return self._file is not None and self._file.rules.ties_ids

    async def run(self, end_calls: Callable[[CallCheck], None], end_refused: Callable[[], None]) -> None:
        """Reads the file again whenever it has changed, and judges by the new rules what is open.

        `end_calls` ends the calls that its argument refuses, and `end_refused` the connections
        to other nodes for which `is_node` returns False.
        """
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            if self._file is not None and self._file.look():
                self._known.clear()
                self._rates.clear()
                self.budgets.accounts = self._file.rules.accounts
                end_calls(self._check_open_call)
                end_refused()
            self._log()

    def is_node(self, names: tuple[str, ...], node_id: str | None = None) -> bool:
        """Whether a certificate with these names is that of a node; with `node_id`, of that one."""
        return self._file is None or self._file.rules.is_node(names, node_id)

    def check_sender(self, call: Identity, node_id: str) -> None:
        """Raises PermissionDenied unless the calling node has a certificate for the id that it claims."""
        if self._ties_ids and not (caller := self.caller(call)).may_be(node_id):
            self.refuse(caller.name)
            ids = ", ".join(caller.node_ids)
            raise PermissionDenied(
                f"the caller has a certificate for node {ids}, not for {format_key(node_id)}"
            )

    def checking_senders(self, call: Identity, begin: BeginRequest) -> BeginRequest:
        """Returns a function that does the same, but refuses requests in the name of another node."""

        def checked(request: PeerServiceExchangeRequest) -> MaybePending:
            if self._ties_ids and (kind := request.WhichOneof("request")):
                try:
                    self.check_sender(call, getattr(request, kind).header.from_node)
                except CacheServiceError as error:
                    refusal = PeerServiceExchangeResponse(
                        request_id=request.request_id, error=to_status(error)
                    )
                    return refusal.SerializeToString()
            return begin(request)

        return begin if self._file is None else checked

    def quotas(self) -> Sequence[Quota]:
        """Returns how much memory applications may hold by the present rules."""
        return () if self._file is None else self._file.rules.quotas

    def check_call(self, call: Identity, path: str) -> None:
        """Raises Unauthenticated or PermissionDenied if the caller may not call the method at `path`."""
        if self._file is None or path.startswith(self._open):
            return
        caller = self.caller(call)
        if caller.role != "node" and path.startswith(self._for_nodes):
            raise self._denied(caller, "nodes")
        if caller.role == "application" and path.startswith(self._for_operators):
            raise self._denied(caller, "operators")

    def _check_open_call(self, call: Identity, path: str) -> None:
        """Checks an open call again, except Exchange: each batch is checked, and clients can retry it."""
        if path != EXCHANGE:
            self.check_call(call, path)

    def caller(self, call: Identity) -> Caller:
        """Returns who makes the call. Raises Unauthenticated if the access file does not say."""
        authorization = call.headers.get("authorization", "")
        identity = (call.peer_names, authorization)
        caller = self._known.get(identity)
        if caller is not None:
            return caller
        assert self._file is not None
        token = authorization[len(_BEARER) :] if authorization.lower().startswith(_BEARER) else ""
        found = None if authorization and not token else self._file.rules.caller(call.peer_names, token)
        if found is None:
            self.refuse(_UNKNOWN, why="whose token or certificate the access file does not name")
            if authorization:
                raise Unauthenticated("the node does not know this token")
            names = ", ".join(call.peer_names)
            why = (
                f"a certificate for {names}, which it does not know"
                if names
                else "neither token nor certificate"
            )
            raise Unauthenticated(f"the caller has {why}")
        if len(self._known) >= MAX_KNOWN:
            self._known.clear()
        self._known[identity] = found
        return found

    def name_of(self, call: Identity) -> str:
        """Returns the name of the calling application, for statistics; "" if it has none."""
        if self._file is not None:
            return self.caller(call).name
        return _first_product(call.headers.get("user-agent", ""))

    def rights(self, call: Identity, count: int) -> Caller:
        """Returns the caller with its rights, for `count` operations. Raises Overloaded beyond its rate."""
        caller = self.caller(call)
        if caller.requests_per_second:
            rate = self._rates.get(caller.name)
            if rate is None:
                rate = self._rates[caller.name] = Rate(caller.requests_per_second)
            try:
                rate.take(caller.name, count)
            except Overloaded:
                self.refuse(caller.name, count, "which has reached its requests_per_second")
                raise
        return caller

    def denied(self, call: Identity, keys: Sequence[str], *, reads: bool, writes: bool) -> Errors:
        """Returns the errors of the keys that the caller may not read, or not change, by position."""
        caller = self.rights(call, len(keys))
        denied = caller.write.denied(keys) if writes else {}
        if reads:
            denied |= caller.read.denied(keys)
        if denied:
            self.refuse(caller.name, len(denied))
        return denied

    def may_read(self, call: Identity, prefix: str) -> bool:
        """Whether the caller may read all keys that start with `prefix`. If not, nothing is refused."""
        return self._file is None or bool(self.caller(call).read.allows(prefix))

    def permit(self, call: Identity, count: int = 1) -> Callable[[Operation], Operation]:
        """Returns a function that returns the operations that the call's caller may execute, and raises
        PermissionDenied for others."""
        if self._file is None:
            return _any
        caller = self.rights(call, count)

        def permitted(operation: Operation) -> Operation:
            for action, key in required_rights(operation):
                self._check(caller, getattr(caller, action), key)
            return operation

        return permitted

    def check(self, action: Action, pattern: str, context: Context) -> None:
        """Raises PermissionDenied unless the caller may do this with all keys that start with `pattern`."""
        if self._file is not None:
            caller = self.rights(context, 1)
            self._check(caller, getattr(caller, action), pattern)

    def has_listed(self, count: int, context: Context) -> None:
        """Counts the entries that a scan has listed towards its caller's rate, as if it had read each one."""
        if self._file is not None and (rate := self._rates.get(self.caller(context).name)):
            rate.spend(count)

    def reader_of(self, key: str, context: Context) -> Callable[[], None]:
        """Returns a function that raises PermissionDenied if the caller may not read the key any longer."""
        if self._file is None:
            return _nothing

        def check() -> None:
            caller = self.caller(context)
            self._check(caller, caller.read, key)

        return check

    def account(self, context: Context, on_behalf_of: str = "") -> str:
        """Returns the account that is charged for a stream. Only a node can name another caller."""
        if self._file is None:
            return UNRESTRICTED
        caller = self.caller(context)
        if caller.role == "application":
            return caller.name
        return on_behalf_of if caller.role == "node" else UNRESTRICTED

    def _had_no_room(self, application: str, resource: str) -> None:
        self.refuse(application, why=f"which holds its share of the memory for {resource}")

    def narrowed(self, request: WatchRequest, context: Context) -> WatchRequest:
        """Returns the request, limited to what the caller may read if it asks for all keys."""
        if self._file is not None:
            caller = self.rights(context, 1)
            for prefix in request.prefixes:
                self._check(caller, caller.read, prefix)
            if not request.prefixes and not caller.read.allows(""):
                if not caller.read.prefixes:
                    self._check(caller, caller.read, "")
                request.prefixes.extend(caller.read.prefixes)
        return request

    def tell(self, context: Context) -> Callable[[WatchResponse], Awaitable[None]]:
        """Returns a function that tells the caller of Watch an event, without names of tags that it may not
        read. It raises NotReady if the caller may read other keys than at first, so that it watches those."""
        if self._file is None:
            return context.write
        read = self.caller(context).read

        async def write(event: WatchResponse) -> None:
            caller = self.caller(context)
            if caller.read.prefixes != read.prefixes:
                raise NotReady(f"the rights of {caller.name} have changed; watch again")
            if event.invalidation.HasField("tag") and not read.allows(event.invalidation.tag):
                event.invalidation.tag = ""
            await context.write(event)

        return write

    def _check(self, caller: Caller, permission: Permission, key: str) -> None:
        try:
            permission.check(key)
        except PermissionDenied:
            self.refuse(caller.name)
            raise

    def refuse(self, caller: str, count: int = 1, why: str = "which has no right to them") -> None:
        """Counts refused operations. `why` follows the caller's name in the log."""
        self.refused[caller] += count
        self._unlogged[caller, why] += count

    def _denied(self, caller: Caller, others: str) -> PermissionDenied:
        self.refuse(caller.name)
        return PermissionDenied(f"only {others} may call this, and {caller.name} is none", caller=caller.name)

    def _log(self) -> None:
        now = time.monotonic()
        if self._unlogged and now >= self._logs_at:
            self._logs_at = now + LOG_SECONDS
            for (caller, why), count in self._unlogged.items():
                _log.warning("refused %d operations of %s, %s", count, caller, why)
            self._unlogged.clear()


@lru_cache(MAX_KNOWN)
def _first_product(user_agent: str) -> str:
    """Returns "shop" for "shop/1.2 grpc-python/1.80.0"."""
    return user_agent.partition(" ")[0].partition("/")[0]


def _any(operation: Any) -> Any:
    return operation


def _nothing() -> None:
    """Raises nothing."""
