"""Implements rpc.server.Server on grpc.aio. docs/design/transports.md compares it with the builtin server.

Every method is registered as taking a stream of raw bytes. So the caller is checked before a request is read,
and requests pass the same bounded parser as in the builtin server.

Besides what docs/design/transports.md lists, it differs from the builtin server in these ways:

- It reports refused TLS handshakes only in its own log (GRPC_VERBOSITY), and may refuse an expired
  certificate at each call instead.
- It may close a frozen client's connection after a minute, and takes a connection for closed only once its
  socket is.
- It also accepts IPv6 connections at 0.0.0.0.
"""

import asyncio
import errno
import socket
import ssl
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from time import monotonic
from typing import Any, NoReturn, TypeAlias
from urllib.parse import unquote

import grpc

from cacheservice.errors import CacheServiceError, Unauthenticated
from cacheservice.rpc.connection_pool import ConnectionPool
from cacheservice.rpc.deadlines import CLOCK_HEADER, clock_ms
from cacheservice.rpc.http2.connection import MAX_HEADER_BYTES, MAX_STREAMS
from cacheservice.rpc.http2.header_reader import is_common
from cacheservice.rpc.http2.headers import (
    CANCELLED,
    MAX_DETAILS_BYTES,
    TRACEPARENT,
    TRACESTATE,
    UNAVAILABLE,
    UNIMPLEMENTED,
    CallStatus,
    Metadata,
    percent_encode,
)
from cacheservice.rpc.http2.memory_budget import CALL_BYTES, FREE_CALLS_BYTES, HEADER_COPIES
from cacheservice.rpc.http2.protocol import KEEPALIVE_SECONDS, MAX_AGE_SECONDS, PING_TIMEOUT_SECONDS
from cacheservice.rpc.refused_handshakes import check_expiry
from cacheservice.rpc.server import (
    MIN_SHED_SECONDS,
    Aborted,
    CallCheck,
    Method,
    PendingResponse,
    Pipeline,
    ServerOptions,
    call_status,
    check_deadline,
    is_awaitable,
    response_too_large,
    too_many_waiting,
)
from cacheservice.rpc.stall_check import StallCheck
from cacheservice.rpc.timing import QueueDelayEstimator, SlowRequestTracker
from cacheservice.rpc.traces import CALLER_SPAN
from cacheservice.util.address import join_address
from cacheservice.util.certificates import Certificates, Pems, expiry_of, names_in_pem
from cacheservice.wire.format import parse_request
from cacheservice.wire.status import STATUS_DETAILS_KEY

MAX_IN_FLIGHT = 64
"""Maximum number of a pipelined stream's requests that wait for their responses."""
MAX_WAITING_CALLS = 1_500
"""Calls of one connection that may wait for other calls. grpcio cannot change its limit on streams."""
MAX_PENDING_CALLS = 30_000
"""Calls that may wait inside grpcio for the event loop. By default it cancels calls at random from 1,000 on,
whoever makes them. This is well above the limit on open calls, which refuses the greedy caller alone."""
CLOSE_SECONDS = 1.0
"""Time for the final statuses to reach their callers when the server stops."""

_HIDDEN_HEADER_BYTES = 320
"""Typical size of the HTTP/2 headers that grpcio omits from a call's metadata (RFC 9113, section 6.5.2)."""
_CODES = {code.value[0]: code for code in grpc.StatusCode}

_GrpcContext: TypeAlias = "grpc.aio.ServicerContext[bytes, bytes]"


class GrpcioServer:
    """A gRPC server on grpcio. See rpc.server.Server for its methods.

    It learns of stalls from `pool`, whose limits do not apply to it.
    Raises ValueError for optional client certificates, which grpcio's Python API does not offer.
    """

    def __init__(self, options: ServerOptions, pool: ConnectionPool | None = None) -> None:
        if options.client_certificates == ssl.CERT_OPTIONAL:
            raise ValueError("grpcio does not support optional client certificates")
        self._options = options
        self._priority_paths = tuple(f"/{service}/" for service in options.priority_services)
        self._server = grpc.aio.server(options=_channel_arguments(options.max_message_bytes))
        self._arrivals = QueueDelayEstimator()
        self._stall_check = StallCheck(pool or ConnectionPool())
        self._calls: set[_Call] = set()
        self._waiting: Counter[str] = Counter()
        self._call_bytes: Counter[str] = Counter()
        """Estimated memory of the open calls, by the address of their connection."""
        self._released = asyncio.Event()
        self._released.set()
        self._stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._is_started = False

    def bind(self, host: str, port: int) -> int:
        self._stall_check.port = self._add_port(host, port)
        return self._stall_check.port

    def _add_port(self, host: str, port: int) -> int:
        _check_free(host, port)
        if not port:  # For a name, grpcio may choose a port that is free on only one of its addresses.
            host = str(socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0][4][0])
        address, certificates = join_address(host, port), self._options.certificates
        try:
            if certificates is None:
                return self._server.add_insecure_port(address)
            is_mutual = self._options.client_certificates == ssl.CERT_REQUIRED
            return self._server.add_secure_port(
                address, server_credentials(certificates, is_mutual=is_mutual)
            )
        except RuntimeError as error:
            raise OSError(str(error)) from None

    async def start(self, methods: Mapping[str, Method]) -> None:
        services: dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]] = {}
        for path, method in methods.items():
            _, service, name = path.split("/")
            serve = partial(self._serve, path, method)
            services.setdefault(service, {})[name] = (
                grpc.stream_stream_rpc_method_handler(serve)
                if method.response_streaming
                else grpc.stream_unary_rpc_method_handler(serve)
            )
        self._server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler(name, handlers) for name, handlers in services.items()]
        )
        self._is_started = True
        await self._server.start()

    def hold(self, seconds: float) -> None:
        self._released.clear()
        asyncio.get_running_loop().call_later(seconds, self.release)

    def release(self) -> None:
        self._released.set()

    def end_calls(self, check: CallCheck) -> None:
        for call in self._calls:
            try:
                check(call, call.path)
            except CacheServiceError as error:
                call.cancel(call_status(error))

    async def stop(self, grace: float) -> None:
        if not self._is_started:
            await self.start({})  # grpcio frees the ports only of a server that has run.
        if not self._stopping.done():
            self._stopping.set_result(None)
        timer = asyncio.get_running_loop().call_later(grace, self._cancel_calls)
        await self._server.stop(grace + CLOSE_SECONDS)
        timer.cancel()

    def _cancel_calls(self) -> None:
        for call in self._calls:
            call.cancel(CallStatus(UNAVAILABLE, "the node is about to stop"))

    async def _serve(self, path: str, method: Method, _: object, context: _GrpcContext) -> bytes:
        """Runs one call. Returns its response, or sets the status of its error."""
        call = _Call(path, method, context, self._waiting)
        with ExitStack() as cleanup:
            try:
                self._calls.add(call)
                if self._options.client_certificates == ssl.CERT_REQUIRED:
                    self._check_resumed_session(context)
                if self._options.check is not None:
                    self._options.check(call, path)
                if path not in self._options.checks_own_deadline:
                    check_deadline(call)
                cleanup.enter_context(self._charged(call, context.peer()))
                return await self._run(call, method, context)
            except asyncio.CancelledError, grpc.aio.BaseError, grpc.aio.InternalError:
                # The caller may still be there, and grpcio sends no status for a cancelled handler.
                status = call.cancelled_with
            except Exception as error:
                status = call_status(error)
            finally:
                self._calls.discard(call)
            return await call.send_error(status)

    def _check_resumed_session(self, context: _GrpcContext) -> None:
        """Refuses the calls of an expired certificate. grpcio's Python API has no say in a handshake."""
        facts = context.auth_context()
        if b"true" in facts.get("ssl_session_reused", ()):
            try:
                check_expiry(expiry_of(b"".join(facts.get("x509_pem_cert", ()))))
            except ssl.SSLError as error:
                if self._options.refused_handshakes is not None:
                    self._options.refused_handshakes.add(context.peer(), error)
                raise Unauthenticated("the certificate of the caller's TLS session has expired") from None

    @contextmanager
    def _charged(self, call: _Call, connection: str) -> Iterator[None]:
        """Charges a call to its caller, unless it is among the first few of its connection."""
        size = CALL_BYTES + HEADER_COPIES * call.header_bytes
        accounts, release = self._options.accounts, None
        if accounts is not None and self._call_bytes[connection] + size > FREE_CALLS_BYTES:
            release = accounts.open_call(call, size)
        self._call_bytes[connection] += size
        try:
            yield
        finally:
            self._call_bytes[connection] -= size
            if not self._call_bytes[connection]:
                del self._call_bytes[connection]
            if release is not None:
                release()

    async def _require_caller(self, path: str, context: _GrpcContext) -> None:
        """Ends a call whose connection was closed during a stall. Requests of nodes have terms instead."""
        check = self._stall_check
        if (
            check.is_due()
            and not path.startswith(self._priority_paths)
            and await check.has_closed(context.peer())
        ):
            raise Aborted(CallStatus(UNAVAILABLE, "the connection was closed while the node was paused"))

    async def _run(self, call: _Call, method: Method, context: _GrpcContext) -> bytes:
        """Runs the servicer's method. Returns the serialised response; b"" for a stream of responses."""
        if method.response_streaming:
            clock = ((CLOCK_HEADER, str(clock_ms())),) if method.is_pipelined else ()
            await context.send_initial_metadata(clock)
        require_caller = partial(self._require_caller, call.path, context)
        if method.is_pipelined:
            await _PipelinedCall(call, method, context, self._arrivals, require_caller).run(self._stopping)
            return b""
        CALLER_SPAN.set(call.traceparent)  # It ends with the call's task.
        if method.request_streaming:
            request = call.requests()
        else:
            request = await call.only_request()
            if not call.path.startswith(self._priority_paths):
                await self._released.wait()
                if method.response_streaming:
                    call.wait_apart()
            await require_caller()
        result = method.handler(request, call)
        if isinstance(result, PendingResponse):
            # If the call is cancelled, so is the future. `build` raises the future's error.
            with suppress(Exception, asyncio.CancelledError):
                await result.future
            result = result.finish()
        elif is_awaitable(result):
            result = await result
        elif method.response_streaming:
            async for response in result:
                await call.write(response)
        if method.response_streaming:
            return b""
        if isinstance(result, list):
            result = b"".join(result)
        message = result if isinstance(result, bytes) else method.serialize(result)
        if len(message) > self._options.max_message_bytes:
            raise response_too_large()
        return message


class _Call:
    """Implements rpc.server.Context on a grpc.aio.ServicerContext."""

    def __init__(self, path: str, method: Method, context: _GrpcContext, waiting: Counter[str]) -> None:
        """`waiting` has the number of calls in `wait_apart` by connection."""
        self.path = path
        self._waiting = waiting
        self._is_waiting = False
        metadata: Any = context.invocation_metadata() or ()
        texts: dict[str, str] = {name: value for name, value in metadata if isinstance(value, str)}
        self.headers = {name: value for name, value in texts.items() if is_common(name)}
        self.traceparent = texts.get(TRACEPARENT, "")
        self.header_bytes = _HIDDEN_HEADER_BYTES + sum(
            32 + len(name) + len(value) for name, value in metadata
        )
        self.cancelled_with = CallStatus(CANCELLED, "the call was cancelled")
        """The status that the caller gets if the call's task is cancelled."""
        self._method = method
        self._context = context
        self._task = asyncio.current_task()
        self._arrived = monotonic()
        self._trailers: tuple[tuple[str, str | bytes], ...] = ()

    @cached_property
    def peer_names(self) -> tuple[str, ...]:
        pem = next(iter(self._context.auth_context().get("x509_pem_cert", ())), None)
        return () if pem is None else names_in_pem(pem)

    @property
    def peer_address(self) -> str:
        return self._context.peer()

    def time_remaining(self) -> float | None:
        return self._context.time_remaining()

    async def write(self, response: Any) -> None:
        await self._context.write(self._method.serialize(response))

    def set_trailing_metadata(self, metadata: Metadata) -> None:
        self._trailers = tuple(
            (name, percent_encode(value) if isinstance(value, str) else value) for name, value in metadata
        )
        self._context.set_trailing_metadata(self._trailers)

    async def abort(self, code: grpc.StatusCode, details: str = "") -> NoReturn:
        raise Aborted(CallStatus(code.value[0], details))

    def seconds_since_arrival(self) -> float:
        return monotonic() - self._arrived

    def trace_state(self) -> str:
        metadata: Any = self._context.invocation_metadata() or ()
        return ",".join(value for name, value in metadata if name == TRACESTATE)

    def reserve_response(self, size: int) -> None:
        """Does nothing: this transport has no memory budget, so it refuses no response for lack of memory."""

    def wait_apart(self) -> None:
        if self._is_waiting or self._task is None or self._task.done():
            return
        connection = self.peer_address
        if self._waiting[connection] >= MAX_WAITING_CALLS:
            raise too_many_waiting("open a second channel, or use the builtin transport")
        self._is_waiting = True
        self._waiting[connection] += 1
        self._task.add_done_callback(lambda _: self._end_wait(connection))

    def _end_wait(self, connection: str) -> None:
        self._waiting[connection] -= 1
        if not self._waiting[connection]:
            del self._waiting[connection]

    async def only_request(self) -> Any:
        """Reads and parses the request of a call that takes exactly one."""
        message: object = await self._context.read()
        if not isinstance(message, bytes):
            raise Aborted(CallStatus(UNIMPLEMENTED, "the method takes one request, but got none"))
        self._arrived = monotonic()
        return parse_request(self._method.parse, message)

    async def requests(self) -> AsyncIterator[Any]:
        """Yields the parsed requests of a stream, until the caller half-closes it."""
        while isinstance(message := await self._context.read(), bytes):
            yield parse_request(self._method.parse, message)

    def cancel(self, status: CallStatus) -> None:
        """Cancels the servicer's method. The caller gets `status`."""
        assert self._task is not None
        self.cancelled_with = status
        self._task.cancel()

    async def send_error(self, status: CallStatus) -> NoReturn:
        """Ends the call with an error status, shortened to the size of trailers that clients accept."""
        trailers = self._trailers
        if 0 < len(status.details) <= MAX_DETAILS_BYTES:
            trailers += ((STATUS_DETAILS_KEY, status.details),)
        try:
            await self._context.abort(_CODES[status.code], unquote(percent_encode(status.message)), trailers)
        except grpc.aio.InternalError:
            raise asyncio.CancelledError from None  # The caller has gone.


class _PipelinedCall:
    """Feeds the requests of one stream to a Pipeline, and is the PipelineContext of its servicer.

    A request starts only after all finished responses were written, which slows down a caller that does not
    read them.
    """

    def __init__(
        self,
        call: _Call,
        method: Method,
        context: _GrpcContext,
        arrivals: QueueDelayEstimator,
        require_caller: Callable[[], Awaitable[None]],
    ) -> None:
        self.headers = call.headers
        self.peer_names = call.peer_names
        self.peer_address = call.peer_address
        self._call = call
        self._parse = method.parse
        self._context = context
        self._arrivals = arrivals
        self._require_caller = require_caller
        self._in_flight: set[asyncio.Future[Any]] = set()
        self._apart: set[asyncio.Future[Any]] = set()
        """Those in flight that have `PendingResponse.waits_apart`."""
        self._unsent: deque[bytes] = deque()
        self._progress = asyncio.Event()
        self._pipeline: Pipeline = method.handler(self)
        on_slow = self._pipeline.on_slow
        self._tracker = None if on_slow is None else SlowRequestTracker(on_slow, arrivals)

    def has_room_for(self, size: int) -> bool:  # noqa: ARG002
        return True  # grpcio has no memory budget.

    def is_behind(self) -> bool:
        return len(self._unsent) > 1

    def send(self, message: bytes) -> None:
        self._unsent.append(message)
        self._progress.set()

    async def run(self, stopping: asyncio.Future[None]) -> None:
        """Serves requests until the caller half-closes or `stopping` is done, and none is in flight."""
        stopping.add_done_callback(self._wake)
        try:
            while (message := await self._read(stopping)) is not None:
                arrived = self._arrivals.arrival_time()
                for request in self._requests_in(message):
                    await self._write_until(lambda: len(self._in_flight) - len(self._apart) < MAX_IN_FLIGHT)
                    await self._require_caller()
                    self._begin(request, arrived)
            await self._write_until(lambda: not self._in_flight)
        finally:
            stopping.remove_done_callback(self._wake)
            if self._pipeline.on_end is not None:
                self._pipeline.on_end()

    def _requests_in(self, message: bytes) -> Iterable[Any]:
        read, split = self._pipeline.read, self._pipeline.split
        if read is not None and (request := read(message)) is not None:
            return (request,)
        whole = parse_request(self._parse, message)
        return (whole,) if split is None else split(whole)

    async def _read(self, stopping: asyncio.Future[None]) -> bytes | None:
        """Writes responses until the next message arrives. Returns None if no more messages are accepted."""
        reading = asyncio.create_task(self._context.read())
        reading.add_done_callback(self._wake)
        try:
            await self._write_until(lambda: reading.done() or stopping.done())
        finally:
            reading.cancel()
        message = None if stopping.done() else reading.result()
        return message if isinstance(message, bytes) else None

    async def _write_until(self, condition: Callable[[], bool]) -> None:
        """Writes responses as they become ready. Returns when none is unsent and the condition holds."""
        while self._unsent or not condition():
            if self._unsent:
                await self._context.write(self._unsent.popleft())
            else:
                self._progress.clear()
                await self._progress.wait()

    def _wake(self, _: object) -> None:
        self._progress.set()

    def _begin(self, request: Any, arrived: float) -> None:
        shed, tracker = self._pipeline.shed, self._tracker
        waited, expected = self._arrivals.wait(arrived)
        if tracker is not None:
            tracker.start()
        refusal = None if shed is None or expected < MIN_SHED_SECONDS else shed(request, waited, expected)
        response = refusal or self._pipeline.begin(request)
        if isinstance(response, bytes):
            if response:
                self.send(response)
            if tracker is not None:
                tracker.finish(request, arrived, waited)
            return
        build = response.build if tracker is None else tracker.defer(request, response.build, arrived, waited)
        self._in_flight.add(response.future)
        if response.waits_apart:
            self._apart.add(response.future)
        response.future.add_done_callback(partial(self._complete, build))

    def _complete(self, build: Callable[[], bytes], future: asyncio.Future[Any]) -> None:
        self._in_flight.discard(future)
        self._apart.discard(future)
        self._progress.set()
        try:
            with suppress(asyncio.CancelledError):
                self.send(build())
        except Exception as error:
            self._call.cancel(call_status(error))


def server_credentials(certificates: Certificates, *, is_mutual: bool = True) -> grpc.ServerCredentials:
    """Returns TLS credentials for a grpcio server that follow changes of the certificate files.

    With `is_mutual`, clients must present a certificate that the CA has signed.
    """
    served = certificates.current()

    def reload() -> Any:
        """Runs in a thread of grpcio before each handshake. None means that the files are unchanged."""
        nonlocal served
        pems = certificates.current()
        if pems is served:
            return None
        served = pems
        return _tls_configuration(pems)

    return grpc.dynamic_ssl_server_credentials(_tls_configuration(served), reload, is_mutual)


def _tls_configuration(pems: Pems) -> grpc.ServerCertificateConfiguration:
    pairs = [] if pems.key is None or pems.cert is None else [(pems.key, pems.cert)]
    return grpc.ssl_server_certificate_configuration(pairs, pems.ca)


def _channel_arguments(max_message_bytes: int) -> list[tuple[str, int]]:
    """Returns the options that give grpcio the limits and the keepalive of the builtin server."""
    return [
        ("grpc.so_reuseport", 0),  # By default, two nodes could share a port without an error.
        ("grpc.max_receive_message_length", max_message_bytes),
        ("grpc.max_metadata_size", MAX_HEADER_BYTES),
        ("grpc.absolute_max_metadata_size", MAX_HEADER_BYTES),
        ("grpc.max_concurrent_streams", MAX_STREAMS // 2 + MAX_WAITING_CALLS),
        ("grpc.server.max_pending_requests", MAX_PENDING_CALLS),
        ("grpc.server.max_pending_requests_hard_limit", MAX_PENDING_CALLS),
        ("grpc.max_connection_age_ms", round(MAX_AGE_SECONDS * 1_000)),
        ("grpc.keepalive_time_ms", round(KEEPALIVE_SECONDS * 1_000)),
        ("grpc.keepalive_timeout_ms", round(PING_TIMEOUT_SECONDS * 1_000)),
        ("grpc.keepalive_permit_without_calls", 0),  # A client may be frozen between its calls.
        ("grpc.http2.max_ping_strikes", 0),  # Clients and peers ping whenever a response is late.
    ]


def _check_free(host: str, port: int) -> None:
    """Raises OSError if an address of the host is taken. grpcio hides the cause, or binds only the others."""
    for family, kind, _, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        try:
            with socket.socket(family, kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                raise
