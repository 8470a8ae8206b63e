"""The server under test for Python. Its arguments are KIND, CACHE and ORIGIN; see README.md.

KIND is "threads", "aio", or "mixed" for a server of grpc.aio whose handlers are not async.
"""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from cacheservice import Client, SyncClient
from cacheservice.contrib.grpc import AsyncCacheInterceptor, CacheInterceptor, CachePolicy
from clients.conformance.responses import catalog_pb2 as pb

TIMEOUT_SECONDS = 40
POLICIES = {
    "conformance.Catalog.Stock": CachePolicy(
        key="stock:{id}", ignore=["locale", "filters", "heeds"], public=True, ttl_seconds=3_600
    )
}
CODES = {code.value[0]: code for code in grpc.StatusCode}
HANDLE = "/conformance.Origin/Handle", pb.Ask.SerializeToString, pb.Ending.FromString


def authenticated(details: Any) -> Any:
    headers = dict(details.invocation_metadata)
    if (user := headers.get("x-verified")) is None:
        return details
    headers.pop("authorization", None)
    return type(details)(details.method, (*headers.items(), *([("authorization", user)] if user else [])))


class Authentication(grpc.ServerInterceptor):
    def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        return continuation(authenticated(handler_call_details))


class AsyncAuthentication(grpc.aio.ServerInterceptor):
    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        return await continuation(authenticated(handler_call_details))


def declare_a_template(client: Any) -> None:
    client.cached("stock:{item}:reserved")(lambda item: item)


def catalog(handler: Any) -> list[Any]:
    method = grpc.unary_unary_rpc_method_handler(handler, pb.Ask.FromString, pb.Answer.SerializeToString)
    names = pb.DESCRIPTOR.services_by_name["Catalog"].methods_by_name
    return [grpc.method_handlers_generic_handler("conformance.Catalog", dict.fromkeys(names, method))]


def end(ending: pb.Ending, context: Any) -> pb.Answer:
    if ending.way == ending.WAY_THROW:
        raise ValueError(ending.details)
    if ending.code:
        context.set_code(CODES[ending.code])
        context.set_details(ending.details)
    return pb.Answer(text=ending.text)


def blocking_handler(origin: str) -> Any:
    ask = grpc.insecure_channel(origin).unary_unary(*HANDLE)

    def handle(request: pb.Ask, context: Any) -> pb.Answer:
        try:
            ending = ask(request, timeout=context.time_remaining() if request.heeds else None)
        except grpc.RpcError:
            return pb.Answer(text="incomplete")
        if ending.headers:
            context.send_initial_metadata(tuple(ending.headers.items()))
        context.set_trailing_metadata(tuple(ending.trailers.items()))
        if ending.way == ending.WAY_ABORT:
            context.abort(CODES[ending.code], ending.details)
        return end(ending, context)

    return handle


def async_handler(channel: grpc.aio.Channel) -> Any:
    ask = channel.unary_unary(*HANDLE)

    async def handle(request: pb.Ask, context: Any) -> pb.Answer:
        try:
            ending = await ask(request)
        except asyncio.CancelledError:
            if not request.heeds:
                raise
            return pb.Answer(text="incomplete")
        if ending.headers:
            await context.send_initial_metadata(tuple(ending.headers.items()))
        context.set_trailing_metadata(tuple(ending.trailers.items()))
        if ending.way == ending.WAY_ABORT:
            await context.abort(CODES[ending.code], ending.details)
        return end(ending, context)

    return handle


def serve_in_threads(cache: str, origin: str) -> None:
    with SyncClient(cache, timeout=TIMEOUT_SECONDS) as client:
        interceptor = CacheInterceptor(client, pb, policies=POLICIES)
        declare_a_template(client)
        server = grpc.server(
            ThreadPoolExecutor(32), catalog(blocking_handler(origin)), [Authentication(), interceptor]
        )
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        print(port, flush=True)
        sys.stdin.read()
        server.stop(0).wait()
        interceptor.close()


async def serve_in_tasks(cache: str, origin: str, is_async: bool) -> None:
    async with Client(cache, timeout=TIMEOUT_SECONDS) as client, grpc.aio.insecure_channel(origin) as channel:
        interceptor = AsyncCacheInterceptor(client, pb, policies=POLICIES)
        declare_a_template(client)
        handler = async_handler(channel) if is_async else blocking_handler(origin)
        server = grpc.aio.server(
            ThreadPoolExecutor(32), catalog(handler), [AsyncAuthentication(), interceptor]
        )
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        print(port, flush=True)
        await asyncio.to_thread(sys.stdin.read)
        await server.stop(0)
        await interceptor.close()


if __name__ == "__main__":
    kind, *addresses = sys.argv[1:]
    if kind == "threads":
        serve_in_threads(*addresses)
    else:
        asyncio.run(serve_in_tasks(addresses[0], addresses[1], kind == "aio"))
