"""Prints what `is_long_lived` says in the kind of process that the argument names."""

import asyncio
import socket
import sys
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import uvloop

from cacheservice.contrib.lifetime import is_long_lived

HOST = "127.0.0.1"


async def in_task():
    """As for a removal, which has a task of its own."""

    async def ask():
        return is_long_lived()

    return await asyncio.create_task(ask())


in_pool = partial(asyncio.to_thread, is_long_lived)


async def server(ask, **address):
    async with await asyncio.start_server(print, **(address or {"host": HOST, "port": 0})):
        return await ask()


async def grpc_server():
    import grpc

    started = grpc.aio.server()
    started.add_insecure_port(f"{HOST}:0")
    await started.start()
    try:
        return await in_task()
    finally:
        await started.stop(None)


async def worker(ask):
    """Has the shape of arq's worker, which the tests do not install: it waits, and each job is a task."""
    module = {"__name__": "arq.worker", "asyncio": asyncio}
    exec("async def main(job): return await asyncio.ensure_future(job())", module)
    return await module["main"](ask)


async def script_with_clients():
    import grpc
    import uvicorn

    from cacheservice import Client, SyncClient

    uvicorn.Config(print, log_config=None)
    with socket.create_server((HOST, 0)) as peer:
        address = f"{HOST}:{peer.getsockname()[1]}"
        async with Client(address, timeout=0.05) as cache, grpc.aio.insecure_channel(address) as channel:
            channel.get_state(try_to_connect=True)
            with SyncClient(address, timeout=0.05) as blocking:
                calls = cache.get("a"), asyncio.to_thread(blocking.get, "a")
                await asyncio.gather(*calls, return_exceptions=True)
                return await in_task()


async def script_with_metrics():
    with HTTPServer((HOST, 0), BaseHTTPRequestHandler) as metrics:
        Thread(target=metrics.serve_forever, daemon=True).start()
        socket.setdefaulttimeout(60)
        return await in_task() or await in_task()


async def script_that_has_served():
    await server(in_task)
    return await in_task()


def inherited_port():
    port = socket.create_server((HOST, 0))
    port.setblocking(False)
    port.set_inheritable(True)
    return port


def script_with_a_leaked_port():
    with inherited_port():
        return is_long_lived()


LONG_LIVED = {
    "asyncio": lambda: asyncio.run(server(in_task)),
    "asyncio, in a pool": lambda: asyncio.run(server(in_pool)),
    "asyncio, on an inherited port": lambda: asyncio.run(server(in_task, sock=inherited_port())),
    "uvloop": lambda: uvloop.run(server(in_task)),
    "grpc.aio": lambda: asyncio.run(grpc_server()),
    "worker": lambda: asyncio.run(worker(in_task)),
    "worker, in a pool": lambda: asyncio.run(worker(in_pool)),
    "worker on uvloop, in a pool": lambda: uvloop.run(worker(in_pool)),
}
SCRIPTS = {
    "blocking": is_long_lived,
    "async": lambda: asyncio.run(in_task()),
    "uvloop, in a pool": lambda: uvloop.run(in_pool()),
    "with clients": lambda: asyncio.run(script_with_clients()),
    "after it has served": lambda: asyncio.run(script_that_has_served()),
    "with a leaked port": script_with_a_leaked_port,
    "with metrics": lambda: asyncio.run(script_with_metrics()),
}

if __name__ == "__main__":
    print((LONG_LIVED | SCRIPTS)[sys.argv[1]]())
