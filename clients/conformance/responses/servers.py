"""Starts the servers under test, calls them, and plays their handlers."""

import asyncio
import os
import shlex
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc

from clients.conformance.adapter import WAIT_SECONDS
from clients.conformance.languages import go, java
from clients.conformance.responses import catalog_pb2 as pb


def python(kind: str) -> list[str]:
    return [sys.executable, "-m", "clients.conformance.responses.python_server", kind]


BUILDERS: dict[str, Callable[[], list[str]]] = {
    "python": partial(python, "threads"),
    "python-aio": partial(python, "aio"),
    "python-mixed": partial(python, "mixed"),
    "go": partial(go, "responses"),
    "java": partial(java, "grpc.CatalogServer"),
}
"""By name, a function that builds the server and returns its command."""
_USUAL = ",".join(name for name in BUILDERS if name != "java")  # That is for `make java`.
_CHOSEN = (each.partition("=") for each in os.environ.get("SERVERS", _USUAL).split(","))
COMMANDS = {name: shlex.split(command) for name, _, command in _CHOSEN}


@dataclass
class Result:
    """What a caller sees."""

    code: grpc.StatusCode
    text: str
    """The answer's text, or the details of another status than OK."""
    headers: dict[str, Any]
    trailers: dict[str, Any]

    @property
    def source(self) -> str:
        """The parameters of `cache-status`, such as "hit"."""
        return str((self.headers | self.trailers).get("cache-status", "")).removeprefix("cacheservice; ")


class Server:
    """`server("Get", id="1")` makes a call, which starts before it is awaited."""

    def __init__(self, name: str, channel: grpc.aio.Channel) -> None:
        self.name, self.channel = name, channel

    def __repr__(self) -> str:
        return self.name

    def __call__(
        self,
        method: str,
        *,
        user: str | None = None,
        verified: str | None = None,
        timeout: float = WAIT_SECONDS,
        **fields: Any,
    ) -> asyncio.Task[Result]:
        return self.send(method, pb.Ask(**fields).SerializeToString(), user, timeout, verified)

    def send(
        self,
        method: str,
        request: bytes,
        user: str | None = None,
        timeout: float = WAIT_SECONDS,
        verified: str | None = None,
    ) -> asyncio.Task[Result]:
        """`user` is who the caller claims to be, and `verified` what authentication makes of that."""
        given = ("authorization", user), ("x-verified", verified)

        async def call() -> Result:
            rpc: Any = self.channel.unary_unary(f"/conformance.Catalog/{method}", None, pb.Answer.FromString)
            sent = rpc(request, timeout=timeout, metadata=[each for each in given if each[1] is not None])
            try:
                text = (await sent).text
            except grpc.RpcError:
                text = await sent.details()
            headers, trailers = await sent.initial_metadata(), await sent.trailing_metadata()
            return Result(await sent.code(), text, dict(tuple(headers or ())), dict(tuple(trailers or ())))

        return asyncio.create_task(call())


class Handler(asyncio.Future[pb.Ending]):
    """A handler that is running in one of the servers."""

    request: pb.Ask

    def end(self, text: str = "", code: grpc.StatusCode = grpc.StatusCode.OK, **fields: Any) -> None:
        self.set_result(pb.Ending(text=text, code=code.value[0], details=text, **fields))


class Origin:
    """Receives the handlers' calls."""

    address = ""

    def __init__(self) -> None:
        self.running: asyncio.Queue[Handler] = asyncio.Queue()

    async def next(self) -> Handler:
        return await asyncio.wait_for(self.running.get(), WAIT_SECONDS)

    async def play(self, call: asyncio.Task[Result], *ending: Any, **fields: Any) -> Result:
        """Returns a call's result. If its handler runs, that ends as `Handler.end` says."""
        waiting = asyncio.ensure_future(self.running.get())
        await asyncio.wait((call, waiting), return_when=asyncio.FIRST_COMPLETED)
        if not waiting.cancel():
            waiting.result().end(*ending, **fields)
        return await call

    async def _handle(self, request: pb.Ask, _: object) -> pb.Ending:
        handler = Handler()
        handler.request = request
        self.running.put_nowait(handler)
        return await asyncio.shield(handler)

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[Origin]:
        method: Any = grpc.unary_unary_rpc_method_handler(
            self._handle, pb.Ask.FromString, pb.Ending.SerializeToString
        )
        server = grpc.aio.server(
            handlers=[grpc.method_handlers_generic_handler("conformance.Origin", {"Handle": method})]
        )
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        try:
            yield self
        finally:
            await server.stop(0)


@asynccontextmanager
async def started(name: str, command: Sequence[str], cache: str, origin: str) -> AsyncIterator[Server]:
    """Runs a server, and checks that it exits at the end of its input."""
    process = await asyncio.create_subprocess_exec(*command, cache, origin, stdin=PIPE, stdout=PIPE)
    assert process.stdin
    assert process.stdout
    try:
        port = int(await asyncio.wait_for(process.stdout.readline(), WAIT_SECONDS))
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield Server(name, channel)
        process.stdin.close()
        assert await asyncio.wait_for(process.wait(), WAIT_SECONDS) == 0
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
