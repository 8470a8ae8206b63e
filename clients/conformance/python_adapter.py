"""The adapter of the Python client. README.md describes its protocol."""

import asyncio
import json
import sys
from collections.abc import Awaitable, Set
from contextvars import ContextVar
from dataclasses import asdict, is_dataclass
from email.message import Message
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.error import HTTPError

from cacheservice import Client, JsonCodec, NearCache, Tenants, Tls, recently_changed
from cacheservice.client.locks import Lock
from cacheservice.client.topics import Subscription
from cacheservice.errors import CacheServiceError, DeadlineExceeded, InvalidArgument
from cacheservice.v1.cache_pb2 import Attempt
from clients.conformance.adapter import MAX_LINE_BYTES

_request_id: ContextVar[int] = ContextVar("request_id")
_tenant: ContextVar[list[str]] = ContextVar("tenant")
"""A list of one name, so that a change shows in all copies of the context."""
_VARIADIC = {
    "hash.remove": "names",
    "list.push": "elements",
    **dict.fromkeys(("unsorted_set.add", "unsorted_set.remove"), "members"),
    **dict.fromkeys(("unsorted_set.union", "unsorted_set.intersection"), "keys"),
    **dict.fromkeys(("sorted_set.remove", "sorted_set.scores"), "members"),
}
"""The argument of each method that takes any number of them."""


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
        self._subscriptions: dict[int, Subscription[Any]] = {}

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
        return await self._loading(self.cache.get_or_load(key, load, **self._wait, **options), deadline)

    async def get_or_load_many(self, keys: list[str], **options: Any) -> Any:
        load = partial(self._load, _request_id.get())
        return await self._loading(self.cache.get_or_load_many(keys, load, **self._wait, **options))

    async def _loading(self, call: Awaitable[Any], deadline: float | None = None) -> Any:
        try:
            async with asyncio.timeout(deadline):
                return await call
        except Exception as error:
            if hasattr(error, "loader_text"):
                raise LoaderError(error.loader_text) from None
            if isinstance(error, TimeoutError):
                raise DeadlineExceeded("the caller's deadline has passed") from None
            raise

    async def _load(self, call: int, asked: str | list[str]) -> Any:
        loaded = self._loads[call] = asyncio.Future()
        keys = {"keys": asked} if isinstance(asked, list) else {}
        _write(id=call, event="load", recently_changed=recently_changed(), **keys)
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

    async def scan(self, prefix: str, values: bool = False) -> list[dict[str, Any]]:
        return [
            {name: getattr(entry, name) for name in ("key", "value", "tags", "absent", "collection")}
            | {"version": str(entry.version), "expires": entry.ttl is not None}
            async for entry in self.cache.scan(prefix, values=values)
        ]

    async def subscribe(self, topic: str) -> None:
        subscription = self._subscriptions[_request_id.get()] = self.cache.subscribe(topic)
        await subscription.begin()

    async def receive(self, subscription: int) -> dict[str, Any] | None:
        item = await self._subscriptions[subscription].receive()
        return None if item is None else asdict(item)

    async def unsubscribe(self, subscription: int) -> None:
        self._subscriptions[subscription].close()

    async def _on_collection(self, kind: str, name: str, /, key: str, **arguments: Any) -> Any:
        collection = getattr(self.cache, kind)(key)
        if name == "iterate":
            return [each async for each in collection]
        if name == "get_or_load":
            load = partial(self._load, _request_id.get())
            return _as_json(await self._loading(collection.get_or_load(load, **self._wait, **arguments)))
        is_counter = (kind, name) == ("hash", "incr")
        if is_counter:
            arguments |= {each: int(arguments[each]) for each in ("delta", "initial") if each in arguments}
        variadic = arguments.pop(_VARIADIC.get(f"{kind}.{name}", ""), ())
        result = _as_json(await getattr(collection, name)(*variadic, **arguments))
        return result | {"value": str(result["value"])} if is_counter else result

    def method(self, name: str) -> Any:
        if "." in name:
            return partial(self._on_collection, *name.split("."))
        return getattr(self, name, None) or getattr(self.cache, name)

    async def cancel(self, call: int) -> None:
        if call in self.running:
            self.running[call].cancel()


def _as_json(result: Any) -> Any:
    if is_dataclass(result) and not isinstance(result, type):
        fields = asdict(result)
        return fields | {"version": str(fields["version"])}
    return list(result) if isinstance(result, Set) else result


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
