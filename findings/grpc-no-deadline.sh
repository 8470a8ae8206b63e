#!/usr/bin/env bash
# A call without a deadline cannot pass on its deadline.
#
# `time_remaining()` is documented to be None when the caller set no timeout, and None is what a call takes as
# "no timeout", so one would guess that a server can always hand it to the next call. With the threaded server
# of grpcio 1.86.1 it is 9.2e18 seconds, and a call with that timeout fails at once with DEADLINE_EXCEEDED;
# with `grpc.aio` it is None. A proxy or a loader that passes deadlines on works for careful callers and fails
# for those who set none.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1

"$dir/bin/python" - <<'PY'
import asyncio
from concurrent.futures import ThreadPoolExecutor

import grpc

seen = {}


def load(request, context):
    return b"value"


def get(request, context):
    seen["threads"] = context.time_remaining()
    try:
        return call("Load", timeout=context.time_remaining())
    except grpc.RpcError as error:
        return error.code().name.encode()


async def get_async(request, context):
    seen["asyncio"] = context.time_remaining()
    return b"value"


def handlers(**methods):
    unary = {name: grpc.unary_unary_rpc_method_handler(method) for name, method in methods.items()}
    return [grpc.method_handlers_generic_handler("cache", unary)]


def call(method, timeout=None):
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        return channel.unary_unary(f"/cache/{method}")(b"", timeout=timeout)


server = grpc.server(ThreadPoolExecutor(2), handlers(Get=get, Load=load))
port = server.add_insecure_port("127.0.0.1:0")
server.start()
patient, hurried = call("Get"), call("Get", timeout=5)
call("Get")
print("time remaining without a deadline:", seen["threads"])
print("passed on, caller without a timeout:", patient.decode())
print("passed on, caller with a timeout of 5 s:", hurried.decode())
server.stop(None)


async def main():
    global port
    server = grpc.aio.server(handlers=handlers(Get=get_async))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    await asyncio.to_thread(call, "Get")
    await server.stop(None)


asyncio.run(main())
print("time remaining without a deadline, in asyncio:", seen["asyncio"])
assert patient == b"DEADLINE_EXCEEDED" and hurried == b"value"
assert seen["threads"] > 1e18 and seen["asyncio"] is None
PY
