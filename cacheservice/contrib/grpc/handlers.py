"""Runs a method's handler so that nothing reaches its caller yet.

A server sends the status of an aborted call whatever happens afterwards, and `grpc.aio` sends it at once. But
an old response may still replace a failure, and an invalidation must come first. So the handler gets a
context that records what it would send.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Any, Final, NoReturn

import grpc
import grpc.aio

Pairs = tuple[tuple[str, str | bytes], ...]

_TELL_OF_LEAVING: Final = frozenset(
    ("is_active", "time_remaining", "add_callback", "add_done_callback", "cancelled", "done")
)
_CODES: Final = {code.value[0]: code for code in grpc.StatusCode}


@dataclass(slots=True)
class Reply:
    """All that a call ends with. None stands for what was not set."""

    response: Any = None
    code: grpc.StatusCode | None = None
    details: str | bytes | None = None
    headers: Pairs | None = None
    trailers: Pairs | None = None
    is_aborted: bool = False
    error: Exception | None = None
    """What the handler has raised."""

    @property
    def has_status(self) -> bool:
        """Whether a status other than OK was set."""
        return self.code is not None and self.code is not grpc.StatusCode.OK

    @property
    def is_ok(self) -> bool:
        return self.error is None and not self.has_status


class HandlerStatus(grpc.RpcError):
    """A handler's status, as `is_outage` sees it. Its text goes to the nodes, and so lacks the details."""

    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        super().__init__(code, details)

    def code(self) -> grpc.StatusCode:
        code: grpc.StatusCode = self.args[0]
        return code

    def details(self) -> str:
        return str(self.args[1])

    def __str__(self) -> str:
        return f"the handler's status is {self.code().name}"

    __repr__ = __str__


class _Recorder:
    """The part of a handler's context that both kinds of server share. The rest is the real context's."""

    def __init__(self, context: Any) -> None:
        self._real_context = context
        self.reply = Reply()
        self.heeds_caller = False
        """Whether the handler may cut its work short when its caller leaves."""

    def __getattr__(self, name: str) -> Any:
        self.heeds_caller |= name in _TELL_OF_LEAVING
        return getattr(self._real_context, name)

    def set_code(self, code: grpc.StatusCode | int) -> None:
        self.reply.code = _CODES.get(code, grpc.StatusCode.UNKNOWN) if isinstance(code, int) else code

    def cancel(self) -> None:
        self.set_code(grpc.StatusCode.CANCELLED)
        self._real_context.cancel()

    def _note_direct_status(self) -> None:
        """The handler may have got the real context from an earlier interceptor, as in a context variable."""
        if self.reply.code is None and (code := getattr(self._real_context, "code", int)()):
            self.set_code(code)

    def set_details(self, details: str) -> None:
        self.reply.details = details

    def set_trailing_metadata(self, trailing_metadata: Any) -> None:
        self.reply.trailers = tuple(trailing_metadata or ())

    def code(self) -> Any:
        return self._real_context.code() if self.reply.code is None else self.reply.code

    def trailing_metadata(self) -> Any:
        return self._real_context.trailing_metadata() if self.reply.trailers is None else self.reply.trailers


@grpc.ServicerContext.register
class BlockingContext(_Recorder):
    """The context of a handler that runs in a thread."""

    def run(self, handler: Callable[..., Any], request: Any) -> None:
        try:
            self.reply.response = handler(request, self)
        except Exception as error:
            self.reply.error = error
        self._note_direct_status()

    def details(self) -> Any:
        details = self.reply.details
        if details is None:
            return self._real_context.details()
        return details.encode() if isinstance(details, str) else details

    def send_initial_metadata(self, initial_metadata: Any) -> None:
        if self.reply.headers is not None:
            raise ValueError("the initial metadata was already sent")
        self.reply.headers = tuple(initial_metadata or ())

    def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        self.set_code(grpc.StatusCode.UNKNOWN if code is grpc.StatusCode.OK else code)
        self.reply.details, self.reply.is_aborted = details, True
        self.reply.trailers = tuple(trailing_metadata) or self.reply.trailers
        raise Exception  # As grpcio does.

    def abort_with_status(self, status: grpc.Status) -> NoReturn:
        self.abort(status.code, status.details, status.trailing_metadata or ())


class AsyncContext(_Recorder):
    """The context of an async handler."""

    async def run(self, handler: Callable[..., Any], request: Any) -> None:
        try:
            self.reply.response = await handler(request, self)
        except Exception as error:
            self.reply.error = error
        self._note_direct_status()

    def set_code(self, code: grpc.StatusCode | int) -> None:
        if not self.reply.is_aborted:
            super().set_code(code)

    def details(self) -> Any:
        return self._real_context.details() if self.reply.details is None else self.reply.details

    async def send_initial_metadata(self, initial_metadata: Any) -> None:
        if self.reply.headers is not None:
            raise grpc.aio.UsageError("the initial metadata was already sent")
        self.reply.headers = tuple(initial_metadata or ())

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        if self.reply.is_aborted:
            raise grpc.aio.UsageError("the call was already aborted")
        self.set_code(grpc.StatusCode.UNKNOWN if code is grpc.StatusCode.OK else code)
        self.reply.details, self.reply.is_aborted = details or self.reply.details, True
        self.reply.trailers = tuple(trailing_metadata) or self.reply.trailers
        raise grpc.aio.AbortError("the handler has aborted the call")

    async def abort_with_status(self, status: grpc.Status) -> NoReturn:
        await self.abort(status.code, status.details, status.trailing_metadata or ())


def time_left(context: Any) -> float:
    """Returns the seconds until a call's deadline, and 0 if its caller has left."""
    if (is_active := getattr(context, "is_active", None)) is not None and not is_active():
        return 0.0
    seconds: float | None = context.time_remaining()
    return inf if seconds is None else seconds
