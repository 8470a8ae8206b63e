"""The adapter of the Python client. README.md describes its protocol."""

import asyncio
import json
import sys
from contextvars import ContextVar
from email.message import Message
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.error import HTTPError

from cacheservice import Client, JsonCodec, NearCache, Tenants, Tls, recently_changed
from cacheservice.client.locks import Lock
from cacheservice.errors import CacheServiceError, DeadlineExceeded, InvalidArgument
from cacheservice.v1.cache_pb2 import Attempt
from clients.conformance.adapter import MAX_LINE_BYTES

_request_id: ContextVar[int] = ContextVar("request_id")
_tenant: ContextVar[list[str]] = ContextVar("tenant")
"""A list of one name, so that a change shows in all copies of the context."""


class LoaderError(Exception):
    reason = "LOADER_ERROR"


def _real_error(kind: str, text: str) -> Exception:
    outer, _, cause = kind.partition("<")
    if cause:
        wrapper = _real_error(outer, text)
        wrapper.__cause__ = _real_error(cause, text)
        return wrapper
    name, _, code = kind.partition(":")
    if name == "sql":  # As in psycopg, where many states have this class.
        return type("OperationalError", (Exception,), {"sqlstate": code})(text)
    if name == "http":
        return HTTPError("http://origin/", int(code), text, Message(), None)
    if name == "grpc":
        from grpc import StatusCode, aio

        return aio.AioRpcError(StatusCode[code], aio.Metadata(), aio.Metadata(), text)
    if name == "no_rows":
        from sqlalchemy.exc import NoResultFound

        return NoResultFound(text)
    return {"": Exception, "timeout": TimeoutError, "connection": ConnectionRefusedError}[name](text)


class Operations:
    """The operations that need more than a call of the client's method with the same name."""

    cache: Client[Any]

    def __init__(self, folder: Path) -> None:
        self.running: dict[int, asyncio.Task[None]] = {}
        self._token_file = folder / "token"
        self._loads: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._wait: dict[str, Any] = {}
        self._locks: dict[str, Lock] = {}

    async def open(
        self, ca_file: str = "", token: str = "", outage_text: str = "", answer_text: str = "", **options: Any
    ) -> None:
        def is_outage(error: BaseException) -> bool | None:
            verdicts = ((outage_text, True), (answer_text, False))
            return next((verdict for text, verdict in verdicts if text and text in str(error)), None)

        if outage_text or answer_text:
            options["is_outage"] = is_outage
        self._wait = {"wait": options.pop("wait")} if "wait" in options else {}
        if asked := options.get("near_cache"):
            options["near_cache"] = NearCache(asked["max_bytes"], tuple(asked["prefixes"]))
        self._token_file.write_text(token)
        tls = Tls(ca_file, token=self._token_file if token else None) if ca_file else None
        tenants = options.pop("tenants", None)
        self.cache = Client(codec=JsonCodec(), tls=tls, **options)
        if tenants is not None:
            self.cache = self.cache.with_tenants(Tenants(lambda: _tenant.get()[0], tenants["shared"]))

    async def near_cache(self) -> dict[str, int]:
        return self.cache.near_cache_stats._asdict()

    async def set(self, **arguments: Any) -> str | None:
        written = await self.cache.set(**arguments)
        return str(written.version) if written else None

    async def increment(self, key: str, delta: str) -> str:
        return str(await self.cache.incr(key, int(delta)))

    async def invalidate_tag(self, tag: str, **options: Any) -> int:
        return (await self.cache.invalidate_tag(tag, **options)).removed

    async def invalidate_prefix(self, prefix: str, **options: Any) -> int:
        return (await self.cache.invalidate_prefix(prefix, **options)).removed

    async def invalidate_tenant(self, name: str) -> int:
        return (await self.cache.invalidate_tenant(name)).removed

    async def rate_limit(self, **arguments: Any) -> dict[str, int]:
        decision = await self.cache.rate_limit(**arguments)
        return {"allowed": decision.allowed, "remaining": decision.remaining}

    async def lock(self, key: str, ttl: float, wait: bool = False) -> str | None:
        lock = self.cache.lock(key, ttl, wait=None if wait else 0)
        if not await lock.acquire():
            return None
        self._locks[key] = lock
        return str(lock.token)

    async def unlock(self, key: str) -> bool:
        return await self._locks.pop(key).release()

    async def lookup(self, key: str) -> str:
        return (await self.cache.lookup(key)).outcome.name.lower()

    async def copy(self, key: str, to: str, message: bool = False) -> None:
        view = self.cache.typed(Attempt) if message else self.cache
        await view.set(to, (await view.lookup(key)).value)

    async def mistaken_set(self, key: str) -> None:
        try:
            await self.cache.set(key, 1, ex=60)  # type: ignore[call-arg]
        except TypeError as error:
            raise InvalidArgument(str(error)) from None

    async def get_or_load(self, key: str, deadline: float | None = None, **options: Any) -> Any:
        if options.pop("deaf", False):  # No coroutine can miss the cancellation of its own task.
            options["background"] = True

        load = partial(self._load, _request_id.get())
        try:
            async with asyncio.timeout(deadline):
                return await self.cache.get_or_load(key, load, **self._wait, **options)
        except Exception as error:
            if hasattr(error, "loader_text"):
                raise LoaderError(error.loader_text) from None
            if isinstance(error, TimeoutError):
                raise DeadlineExceeded("the caller's deadline has passed") from None
            raise

    async def _load(self, call: int, _key: str) -> Any:
        loaded = self._loads[call] = asyncio.Future()
        _write(id=call, event="load", recently_changed=recently_changed())
        try:
            await asyncio.shield(loaded)
        except asyncio.CancelledError:
            _write(id=call, event="stop")
        return await self._end_load(**await loaded)

    async def loaded(self, call: int, hold: bool = False, **outcome: Any) -> None:
        self._loads.pop(call).set_result(outcome | {"nested_call": _request_id.get() if hold else 0})

    async def _end_load(
        self,
        *,
        nested_call: int,
        value: Any = None,
        error: str = "",
        error_kind: str = "",
        nested: str = "",
        read: str = "",
        unencodable: bool = False,
        becomes: str = "",
    ) -> Any:
        if becomes:
            _tenant.get()[0] = becomes
        if error:
            failure = _real_error(error_kind, error)
            vars(failure)["loader_text"] = error
            raise failure
        if nested_call:
            return await self.cache.get_or_load(nested, partial(self._load, nested_call))
        if unencodable:
            return object()
        if read:
            return [await self.method(read)([nested] if read == "get_many" else nested)]
        return await self.cache.get_or_load(nested, lambda _: asyncio.sleep(0, value)) if nested else value

    def method(self, name: str) -> Any:
        return getattr(self, name, None) or getattr(self.cache, name)

    async def cancel(self, call: int) -> None:
        if call in self.running:
            self.running[call].cancel()


async def _respond(operations: Operations, request: dict[str, Any]) -> None:
    call, name = request.pop("id"), request.pop("op")
    _request_id.set(call)
    _tenant.set([request.pop("tenant", "")])
    for duration in [field for field in request if field.endswith("_ms")]:
        request[duration.removesuffix("_ms")] = request.pop(duration) / 1_000
    if "if_version" in request:
        request["if_version"] = int(request["if_version"])
    try:
        _write(id=call, result=await operations.method(name)(**request))
    except (CacheServiceError, LoaderError) as error:
        _write(id=call, error=error.reason, message=str(error))
    except asyncio.CancelledError:
        _write(id=call, error="CANCELLED")
    del operations.running[call]


def _write(**fields: Any) -> None:
    print(json.dumps(fields, default=lambda _: "unencodable"), flush=True)


async def _serve(operations: Operations) -> None:
    lines = asyncio.StreamReader(MAX_LINE_BYTES)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with asyncio.TaskGroup() as tasks:
        async for line in lines:
            request = json.loads(line)
            operations.running[request["id"]] = tasks.create_task(_respond(operations, request))
        for task in operations.running.values():
            task.cancel()


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        asyncio.run(_serve(Operations(Path(temporary))))
