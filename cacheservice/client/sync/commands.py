"""Runs the clients' commands in the calling thread. All coroutines here block instead of suspending."""

from __future__ import annotations

import os
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar
from weakref import WeakSet

from cacheservice.client.batching.abandoned import AbandonedCall, AbandonedWrites
from cacheservice.client.batching.batch import (
    Deadlines,
    LeasedRead,
    LeasedReadBatch,
    NonIdempotentBatch,
    OperationBatch,
    ReadBatch,
)
from cacheservice.client.batching.hot_keys import KnownHotKeys
from cacheservice.client.batching.router import Router, deadlines_for
from cacheservice.client.client import Client
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.placement import Placement
from cacheservice.client.collections.collection import Pop, name_of, operation_of
from cacheservice.client.collections.list import Pops
from cacheservice.client.commands import Commands
from cacheservice.client.invalidations import FailedInvalidations
from cacheservice.client.loading.circuit_breaker import CacheBreaker
from cacheservice.client.loading.read_through import LoadPlan, decode_hits
from cacheservice.client.sync.driver import BlockingDriver, Result
from cacheservice.client.sync.nodes import BlockingNodes, run_to_completion
from cacheservice.client.sync.session import Call, Session
from cacheservice.client.telemetry import ClientTelemetry
from cacheservice.client.values.codecs import Value
from cacheservice.errors import CacheServiceError
from cacheservice.rpc.channel import CallFailed, real_time
from cacheservice.telemetry.otel import sdk, traceparent_of_call
from cacheservice.util.threads import try_start_thread
from cacheservice.v1 import cache_pb2 as pb

T = TypeVar("T")

_instances: WeakSet[BlockingRouter] = WeakSet()


class BlockingRouter:
    """A Router's operations for any thread, with the options of `template`.

    The main thread has a session of its own, so that signal handlers never hold up other threads.
    """

    def __init__(self, template: Client[Any], telemetry: ClientTelemetry) -> None:
        targets, self._zone, _, _, expand_values = template._options
        self._timeout, self._is_direct = template.timeout, template._is_direct
        self._options = {"nearest": template._nearest, "hedges": template._hedges}
        self._telemetry = telemetry
        traceparent = traceparent_of_call if template._has_telemetry else str
        self.nodes = BlockingNodes(
            targets, self._timeout, template.nodes.certificates, traceparent, decompresses=expand_values
        )
        self._sessions: dict[bool, Session] = {}
        self._process, self._main_thread = os.getpid(), threading.main_thread().ident
        _instances.add(self)

    def session(self) -> Session:
        """Returns the calling thread's session."""
        self.detect_fork()
        is_main = threading.get_ident() == self._main_thread
        session = self._sessions.get(is_main)
        if session is None or session.is_retired:
            if session is not None:
                self._sessions.pop(is_main, None)
            session = self._sessions.setdefault(is_main, Session(self.nodes, self._new_router, self._timeout))
        return session

    def _new_router(self, driver: BlockingDriver) -> Router:
        return Router(
            self.nodes, driver, self._timeout, KnownHotKeys(), LeasedReadBatch, None, **self._options
        )

    def detect_fork(self) -> None:
        """Closes this process's copies of its parent's sockets. uWSGI forks without Python's hooks."""
        if self._process != os.getpid():
            sessions, self._sessions = self._sessions, {}
            for session in sessions.values():
                session.retire()
            self.nodes.disconnect()
            self._process, self._main_thread = os.getpid(), threading.main_thread().ident

    def close(self) -> None:
        self.detect_fork()
        for session in list(self._sessions.values()):
            session.close()
        self.nodes.disconnect()

    def abandoned(self) -> AbandonedWrites:
        """Returns the writes that any thread has given up, and that may still be executed."""
        writes = AbandonedWrites()
        for session in list(self._sessions.values()):
            session.copy_abandoned(writes)
        writes.expire(real_time())
        return writes

    def run(self, call: Call) -> Any:
        if self._telemetry.is_enabled:
            call.traceparent = traceparent_of_call()
        self.session().run(call)
        if call.began >= self.nodes.refresh_at:
            self.refresh_topology(call.began)
        return call.future.result()

    def refresh_topology(self, began: float) -> None:
        """Fetches the topology within the timeout of a call that `began` at this time."""
        if self._is_direct:
            self.nodes.refresh(self._zone, began + self._timeout)

    def deadlines(self) -> Deadlines:
        now = real_time()
        return deadlines_for(now, now + self._timeout, len(self.nodes.addresses))

    async def read(self, key: str) -> Any:
        return self.run(Call(Router.read, (key,)))

    async def write(self, key: str, value: bytes, ttl_ms: int, stale_ms: int) -> Any:
        return self.run(Call(Router.write, (key, value, ttl_ms, stale_ms)))

    async def remove(self, key: str) -> Any:
        return self.run(Call(Router.remove, (key,)))

    async def execute(
        self, kind: type[OperationBatch], key: str, operation: pb.KeyOperation, size: int, nearest: bool
    ) -> Any:
        return self.run(Call(Router.execute, (kind, key, operation, size, nearest)))

    async def read_many(
        self, keys: list[str], deadlines: Deadlines, nearest: bool = False, kind: type[ReadBatch] = ReadBatch
    ) -> Any:
        return self.run(Call(Router.read_many, (keys, deadlines, nearest, kind)))

    async def write_many(
        self, keys: list[str], values: list[bytes], ttl_ms: int, deadlines: Deadlines
    ) -> Any:
        return self.run(Call(Router.write_many, (keys, values, ttl_ms, deadlines)))

    async def remove_many(self, keys: list[str], deadlines: Deadlines) -> Any:
        return self.run(Call(Router.remove_many, (keys, deadlines)))


class BlockingCommands(Commands[Value]):
    """The commands of a SyncClient, with the options of `template`. Thread-safe."""

    nodes: BlockingNodes
    _opened: BlockingRouter

    def __init__(self, template: Client[Value]) -> None:
        self._values, self._timeout, self._nearest = template._values, template.timeout, template._nearest
        self._telemetry = ClientTelemetry(template.nodes.targets[0])
        self._opened = BlockingRouter(template, self._telemetry)
        self.nodes, self.close, self.abandoned = (
            self._opened.nodes,
            self._opened.close,
            self._opened.abandoned,
        )
        self._near = None
        self._pops = Pops(self._push_back)
        self._failed_invalidations = FailedInvalidations()
        self.circuit = CacheBreaker()
        if template._has_telemetry:
            sdk.observe(self, lambda commands, instruments: commands._telemetry.enable(instruments))

    @property
    def placement(self) -> Placement | None:
        return self.nodes.placement

    def _router(self) -> BlockingRouter:
        return self._opened

    def _inspect(self, look: Callable[[Router], T]) -> T:
        call = Call(look)
        self._opened.session().run(call)
        found: T = call.future.result()
        return found

    async def _pass_barrier(self, deadline: float) -> None:
        self._inspect(lambda router: router.barrier(deadline))  # The session waits for a call's future.

    async def _call(self, rpc: Callable[[NodeStubs, float], Awaitable[T]], **options: Any) -> T:
        self._opened.detect_fork()
        began = real_time() + options.get("extra_seconds", 0)
        response = await super()._call(rpc, **options)
        if began >= self.nodes.refresh_at:
            self._opened.refresh_topology(began)
        return response

    async def _attempt(
        self, rpc: Callable[[NodeStubs, float], Awaitable[Any]], node: NodeStubs, timeout: float
    ) -> Any:
        response: Any = Result()
        call = AbandonedCall(real_time() + timeout, response)
        try:
            result = await rpc(node, timeout)
        except BaseException as error:
            if isinstance(error, CallFailed):
                response.set_exception(error)
            if call.is_in_flight:
                self._inspect(lambda router: router.abandon_call(call))
            raise
        self.nodes.last_responder = node.address
        return result

    async def _pop(self, pop: Pop) -> Any:
        arguments = NonIdempotentBatch, pop.request.key, operation_of(pop.request), 0, False
        pop.response = Call(Router.execute, arguments, is_shielded=True)
        with self._telemetry.span(name_of(pop.request)):
            return self._opened.run(pop.response)

    async def undo_pop(self, pop: Pop) -> None:
        """Waits for the pop's response, and pushes its elements back."""
        call = pop.response
        if call.session is not None and not call.session.is_retired:
            call.session.run(call)
            await self._pops.push_back(pop, call.future)

    async def _find_collection(self, key: str, request: Any) -> Any:
        return await self.circuit.read(partial(self._operate, key, is_write=False), request)

    def plan(
        self, keys: list[str], begin: Callable[[list[str], dict[str, LeasedRead]], LoadPlan]
    ) -> LoadPlan:
        """Reads distinct keys with leases. Passes those that are not plain hits to `ReadThrough.begin`."""
        call = Call(_read_leased, (keys,), is_shielded=True)
        try:
            reads = run_to_completion(self.circuit.read(self._read_leased, call)) or {}
            hits = decode_hits(reads, self._values)
            if self._telemetry.is_enabled:
                absent = sum(reads[key].value is None for key in hits)
                self._telemetry.count_read_through({"hit": len(hits) - absent, "absent": absent})
            if len(hits) == len(keys):
                return LoadPlan(hits, [], [], [], [])
            rest = [key for key in keys if key not in hits]
            plan = begin(rest, {key: reads[key] for key in rest if key in reads})
            plan.found |= hits
        except BaseException:
            if call.session is not None and (not call.future.is_done or _leases_of(call)):
                release = partial(_release, call.session, call)
                if not try_start_thread(release, "cacheservice lease release"):
                    release()
            raise
        return plan

    async def _read_leased(self, call: Call) -> dict[str, LeasedRead]:
        return _by_key(call, self._opened.run(call))


def _read_leased(router: Router, keys: list[str]) -> object:
    if len(keys) == 1:
        return router.stream(keys[0]).read_leased(keys[0])
    return router.start_leased_reads(keys).future


def _by_key(call: Call, found: LeasedRead | dict[str, LeasedRead]) -> dict[str, LeasedRead]:
    return found if isinstance(found, dict) else {call.arguments[0][0]: found}


def _leases_of(call: Call) -> dict[str, bytes]:
    """Returns the lease tokens that a finished `_read_leased` has received, by key."""
    error = call.future.exception()
    reads = error.found if isinstance(error, CacheServiceError) else _by_key(call, call.future.result())
    return {key: found.token for key, found in reads.items() if found.token}


def _release(session: Session, call: Call) -> None:
    """Completes a read whose caller is gone, and releases its leases, which other callers would wait for."""
    with suppress(CacheServiceError):
        session.run(call)
        for key, token in _leases_of(call).items():
            operation = pb.KeyOperation(release=pb.ReleaseLeaseRequest(key=key, lease_token=token))
            release = Call(Router.execute, (OperationBatch, key, operation, 0, False))
            session.run(release)
            release.future.result()


def _after_fork_in_child() -> None:
    for router in list(_instances):
        router.detect_fork()


os.register_at_fork(after_in_child=_after_fork_in_child)
