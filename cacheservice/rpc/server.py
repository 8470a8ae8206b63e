"""The interface between servicers and a gRPC server. builtin/ and grpcio.py implement it.

A servicer has one method for each rpc of its service. The signature depends on the kind of rpc:

    unary            (request, Context) -> a response, an awaitable of one, or a PendingResponse
    server stream    async (request, Context), which sends each response with `Context.write`
    bidirectional    (PipelineContext) -> Pipeline

A unary response is a message, a serialised message, or a list of the parts of one. A method fails by raising
CacheServiceError. Any other exception is logged, and the caller gets INTERNAL without its text.
"""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, Final, NamedTuple, NoReturn, Protocol, TypeAlias

import grpc
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from cacheservice.errors import (
    AnswerTooLarge,
    CacheServiceError,
    DeadlineExceeded,
    FailedPrecondition,
    InternalError,
    Overloaded,
)
from cacheservice.rpc.deadlines import CLOCK_ID, DEADLINE_HEADER, clock_ms
from cacheservice.rpc.http2.dispatch import UNKNOWN_CALLERS as UNKNOWN_CALLERS
from cacheservice.rpc.http2.headers import CallStatus, Metadata, trailers
from cacheservice.rpc.http2.memory_budget import ConnectionBudget as ConnectionBudget
from cacheservice.rpc.http2.memory_budget import MemoryBudget as MemoryBudget
from cacheservice.rpc.refused_handshakes import RefusedHandshakes
from cacheservice.telemetry.latency import CallWaits
from cacheservice.util.certificates import Certificates
from cacheservice.util.eager_future import EagerFuture
from cacheservice.util.scheduler import Scheduler
from cacheservice.wire.status import status_code, to_status

_log = logging.getLogger(__name__)

OVERLOAD_RETRY_MS: Final = 100
"""Time after which callers should retry when the node is overloaded."""
MIN_SHED_SECONDS: Final = 0.001
"""Expected latency below which no request is shed, because timeouts are whole milliseconds."""
LATE_SECONDS: Final = 0.01
"""Latency from which a request counts as slow."""


class Identity(Protocol):
    """The credentials that a caller has presented."""

    @property
    def headers(self) -> dict[str, str]:
        """The headers for which `is_common` holds, by name. Calls may share the dict, so it is read-only."""

    @property
    def peer_names(self) -> tuple[str, ...]:
        """The names in the caller's verified certificate (see `names_in`); empty without a certificate."""

    @property
    def peer_address(self) -> str:
        """A text that tells the caller's connection from the others."""


class Context(Identity, Protocol):
    """A call as its servicer sees it. The first four methods are those of grpc.aio.ServicerContext.

    It must not be used after the method has returned a finished response: it may then describe another call.
    """

    def time_remaining(self) -> float | None:
        """Returns the seconds until the caller's deadline; None if the caller set none."""

    def write(self, response: Any) -> Awaitable[None]:
        """Sends one response of a stream. Completes when the caller accepts more (backpressure)."""

    def set_trailing_metadata(self, metadata: Metadata) -> None:
        """Sets the metadata that is sent with the call's status."""

    def abort(self, code: grpc.StatusCode, details: str = "") -> Awaitable[NoReturn]:
        """Ends the call with an error status, by raising Aborted."""

    def seconds_since_arrival(self) -> float:
        """Returns how many seconds ago the request of a unary call arrived."""

    def trace_state(self) -> str:
        """Returns the call's `tracestate` headers, joined by commas and unchecked."""

    def reserve_response(self, size: int) -> None:
        """Raises Overloaded if the server's memory budget, if any, has no room for `size` bytes.

        Otherwise the response will not be refused for lack of memory. Destructive reads need this guarantee.
        """

    def wait_apart(self) -> None:
        """Declares that the call waits for other calls from now on, and so must leave them room.

        Raises Overloaded if too many calls wait already. A connection's first few are never refused.
        """


def remaining_ms(timeout_ms: int, deadline_ms: int) -> int | None:
    """Returns the time until the earlier of a request's two limits; None if both are 0, which means unset.

    Raises DeadlineExceeded if the deadline has passed.
    """
    if not deadline_ms:
        return timeout_ms or None
    left_ms = deadline_ms - clock_ms()
    if left_ms <= 0:
        raise DeadlineExceeded("an attempt arrived after its deadline")
    return min(left_ms, timeout_ms or 2**32 - 1)


def check_deadline(call: Identity) -> int | None:
    """Returns the milliseconds until the deadline in the call's DEADLINE_HEADER; None without that header.

    Raises FailedPrecondition, with a reading of this process's clock, if it has no future time on that clock.
    """
    header = call.headers.get(DEADLINE_HEADER)
    if header is None:
        return None
    deadline, now = header.partition(f"{CLOCK_ID}=")[2].partition(",")[0], clock_ms()
    if deadline.isdecimal() and len(deadline) < 19 and int(deadline) > now:
        return min(int(deadline) - now, 2**32 - 1)
    reason = f"not executed, because {DEADLINE_HEADER} is not a future time on this node's clock"
    raise FailedPrecondition(reason, clock_id=CLOCK_ID, clock_ms=str(now))


def time_left_ms(context: Context) -> int | None:
    """Returns the milliseconds until the caller's deadline, or None without one. See `check_deadline`."""
    remaining, left_ms = context.time_remaining(), check_deadline(context)
    if remaining is None:
        return left_ms
    timeout_ms = int(remaining * 1_000 + 0.5)
    return timeout_ms if left_ms is None else min(left_ms, timeout_ms)


class CallObserver:
    """Learns how a unary call with a PendingResponse has ended."""

    def ended(self, error: BaseException | None) -> None:
        raise NotImplementedError


class PendingResponse:
    """A response that `build` returns once `work` is done. Unlike a coroutine, it needs no task.

    The server calls `build` exactly once, even if the caller has gone, so `build` may release resources.
    """

    def __init__(self, work: EagerFuture[Any] | asyncio.Future[Any], build: Callable[[], Any]) -> None:
        self.work: EagerFuture[Any] = work if isinstance(work, EagerFuture) else EagerFuture(work)
        self.build = build
        self.waits_apart = False
        """Whether its stream's limit on pending responses leaves it out. The servicer must bound those."""
        self._observers: list[CallObserver] | None = None

    @property
    def future(self) -> asyncio.Future[Any]:
        return self.work.future

    def observe(self, observer: CallObserver) -> None:
        if self._observers is None:
            self._observers = [observer]
        else:
            self._observers.append(observer)

    def finish(self) -> Any:
        """Calls `build` for a unary call, and then tells the observers."""
        try:
            response = self.build()
        except BaseException as error:
            self._notify(error)
            raise
        self._notify(None)
        return response

    def _notify(self, error: BaseException | None) -> None:
        if self._observers is not None:
            for observer in self._observers:
                observer.ended(error)


MaybePending: TypeAlias = bytes | PendingResponse
"""A serialised response, available now or later."""
OnSlow: TypeAlias = Callable[[Any, CallWaits, float, float], None]
"""Receives a slow request, its waits, its seconds in the queue, and its total latency in seconds."""


def is_awaitable(result: object) -> bool:
    """Whether the result of a servicer's method has to be awaited."""
    if isinstance(result, bytes):
        return False
    # Asking a message for an attribute that it lacks takes longer than serialising it.
    return not isinstance(result, Message) and hasattr(result, "__await__")


class PipelineContext(Identity, Protocol):
    """A bidirectional stream as its servicer sees it."""

    def send(self, message: bytes) -> None:
        """Sends a serialised message that is not a response, ahead of all responses that are built later."""

    def is_behind(self) -> bool:
        """Whether earlier messages are waiting for the caller to read them."""

    def has_room_for(self, size: int) -> bool:
        """Whether the server's memory budget, if any, lets this caller get a response of `size` bytes."""


class Pipeline:
    """Handles the requests of one bidirectional stream. Each response is sent as soon as it is ready.

    If the caller disconnects, requests in flight continue, so that a write still reaches its replicas.
    """

    def __init__(
        self,
        begin: Callable[[Any], MaybePending],
        *,
        read: Callable[[bytes], Any] | None = None,
        split: Callable[[Any], Iterable[Any]] | None = None,
        shed: Callable[[Any, float, float], bytes | None] | None = None,
        on_slow: OnSlow | None = None,
        budget: MemoryBudget | None = None,
        on_end: Callable[[], None] | None = None,
    ) -> None:
        self.on_end = on_end
        self.begin = begin
        """Starts one request. The server calls it in the order of arrival, and sends no empty response."""
        self.read = read
        """Returns the only request of a message without the method's parser, or None if it cannot."""
        self.split = split
        """Returns the requests in a message. By default, each message is one request."""
        self.shed = shed
        """Gets a request before `begin`, with the seconds that it has waited and its expected latency, if
        that is at least MIN_SHED_SECONDS. Returns a response that refuses it, or None to accept it."""
        self.on_slow = on_slow
        self.budget = budget
        """A separate memory budget for the caller's connection. Requests in flight do not count towards it,
        because they may be waiting for other users of the same budget."""


class Method(NamedTuple):
    """A servicer's method, with its kind of rpc and the codecs of its messages.

    Unless it is pipelined, a method with a stream of requests gets an async iterator, as in grpc.aio.
    """

    handler: Callable[..., Any]
    parse: Callable[[bytes], Any]
    serialize: Callable[[Any], bytes]
    request_streaming: bool = False
    response_streaming: bool = False
    is_pipelined: bool = False
    needs_task: bool = True
    """Whether the servicer's method is a coroutine, and so does its work after it has been called."""
    read: Callable[[bytes], Any] | None = None
    """Returns a request in a form that costs less than `parse`, or None. A server need not use it."""


def methods_of(service: ServiceDescriptor, servicer: object) -> dict[str, Method]:
    """Returns the servicer's methods by path ("/package.Service/Method"), except those set to None.

    A servicer's attribute `readers` may have a `Method.read` for some rpcs, by name.
    """
    return {
        f"/{service.full_name}/{rpc.name}": Method(
            getattr(servicer, rpc.name),
            GetMessageClass(rpc.input_type).FromString,
            GetMessageClass(rpc.output_type).SerializeToString,
            rpc.client_streaming,
            rpc.server_streaming,
            is_pipelined=rpc.client_streaming and rpc.server_streaming,
            needs_task=iscoroutinefunction(getattr(servicer, rpc.name)),
            read=getattr(servicer, "readers", {}).get(rpc.name),
        )
        for rpc in service.methods
        if getattr(servicer, rpc.name) is not None
    }


CallCheck: TypeAlias = Callable[[Identity, str], None]
"""Gets the caller and the path of a call. Raises CacheServiceError to refuse the call."""


class AccountBudget(Protocol):
    """A memory limit that accounts share."""

    def take(self, account: str, size: int) -> None:
        """Charges `size` bytes to the account. Raises Overloaded if that exceeds the account's share."""

    def charge(self, account: str, size: int) -> None:
        """Charges `size` bytes unconditionally. A negative size releases them."""


class CallerAccounts:
    """Charges open calls and connections to their callers, so that one caller cannot lock out the others.

    `account_of` returns a caller's account: "" if it is trusted, UNKNOWN_CALLERS without valid credentials.
    """

    def __init__(
        self, account_of: Callable[[Identity], str], open_calls: AccountBudget, waiting_calls: AccountBudget
    ) -> None:
        self.account_of = account_of
        self._open_calls = open_calls
        self._waiting_calls = waiting_calls

    def open_call(self, caller: Identity, size: int, *, is_waiting: bool = False) -> Callable[[], None]:
        """Charges a call of `size` bytes, and returns the function that releases it. Raises Overloaded."""
        account, budget = self.account_of(caller), self._waiting_calls if is_waiting else self._open_calls
        try:
            budget.take(account, size)
        except Overloaded as error:
            raise Overloaded(error.message, **error.metadata, retry_after_ms=str(OVERLOAD_RETRY_MS)) from None
        return partial(budget.charge, account, -size)


class ServerOptions(NamedTuple):
    """The configuration of a gRPC server, for either transport."""

    max_message_bytes: int
    certificates: Certificates | None = None
    """The TLS certificates; None for plaintext. Each new connection uses the files' current contents."""
    client_certificates: ssl.VerifyMode = ssl.CERT_NONE
    check: CallCheck | None = None
    """Runs before a call's request is read. A server may remember what it has accepted until `end_calls`."""
    priority_services: tuple[str, ...] = ()
    """Full names of the services whose calls never wait behind other calls."""
    accounts: CallerAccounts | None = None
    """The per-caller memory accounts for open calls, beyond the first few of each connection."""
    checks_own_deadline: tuple[str, ...] = ()
    """Paths of the methods that run whatever DEADLINE_HEADER says, and must call `time_left_ms` to act."""
    scheduler: Scheduler | None = None
    """Runs the builtin server's TLS handshakes. By default, the server has its own."""
    refused_handshakes: RefusedHandshakes | None = None
    """Counts the TLS handshakes that fail. grpcio does not report those that it refuses itself."""
    reserved_services: tuple[str, ...] = ()
    """The services, beside those with priority, that a few connections beyond the limit may call."""
    peer_services: tuple[str, ...] = ()
    """The services of other nodes, whose connections do not count against that limit."""
    node_services: tuple[str, ...] = ()
    """The services that other nodes and regions call. Only their connections' receive buffers may grow."""


class Server(Protocol):
    """A gRPC server. Call `bind`, then `start`, and finally `stop`."""

    def bind(self, host: str, port: int) -> int:
        """Binds an address and returns the port; 0 picks a free one. Raises OSError."""

    def start(self, methods: Mapping[str, Method]) -> Awaitable[None]:
        """Starts to serve the methods, which are given by path."""

    def hold(self, seconds: float) -> None:
        """Delays new calls until `release` or for `seconds`, except request streams and priority calls."""

    def release(self) -> None:
        """Starts the calls that `hold` has delayed."""

    def end_calls(self, check: CallCheck) -> None:
        """Ends each open call that `check` refuses, with the status of the error."""

    def stop(self, grace: float) -> Awaitable[None]:
        """Stops accepting calls and pipelined requests, and cancels calls still open after `grace` seconds.

        Also frees the address of a server that was never started.
        """


class Aborted(Exception):
    """Raised by `Context.abort` to end a servicer's method with a status."""

    def __init__(self, status: CallStatus) -> None:
        super().__init__(status.message)
        self.status = status


def call_status(error: BaseException) -> CallStatus:
    """Returns the final status of a call that failed with the error. Logs unexpected exceptions."""
    if isinstance(error, Aborted):
        return error.status
    known = error.without_traceback() if isinstance(error, CacheServiceError) else internal_error()
    return CallStatus(status_code(known), known.message, to_status(known).SerializeToString())


def internal_error() -> InternalError:
    """Logs the exception that is being handled, and returns the error to send instead."""
    _log.exception("bug while handling a request")
    return InternalError("internal error in the node; its log has the details")


def no_room() -> Overloaded:
    """Returns the error for a call or message that exceeds the memory budget."""
    reason = "this node has too many calls or large messages in flight"
    return Overloaded(reason, retry_after_ms=str(OVERLOAD_RETRY_MS))


def too_many_waiting(remedy: str = "raise max_buffer_memory") -> Overloaded:
    """Returns the error of `Context.wait_apart`."""
    reason = f"too many calls are waiting at this node for loads, elements or events; {remedy}"
    return Overloaded(reason, resource="waiting calls", retry_after_ms=str(OVERLOAD_RETRY_MS))


def too_late(retry_ms: int) -> Overloaded:
    """Returns the error for a request that is shed because it would miss its deadline."""
    reason = "this node has more calls than it can serve before their deadlines"
    return Overloaded(reason, retry_after_ms=str(retry_ms))


def response_too_large() -> AnswerTooLarge:
    """Returns the error for a response that exceeds the maximum message size."""
    return AnswerTooLarge("the response does not fit into one message; request less at a time")


def refusing_budget(limit: int, per_connection: int) -> MemoryBudget:
    """Returns a budget of `limit` bytes that refuses calls with `no_room` once too many wait for memory."""
    refusal = trailers(call_status(no_room()))
    return MemoryBudget(limit, per_connection, refusal, asyncio.get_running_loop().call_soon)
