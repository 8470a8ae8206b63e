#!/usr/bin/env bash
# A gRPC response that is not compressed although its handler has asked for that.
#
# One would guess that `context.set_compression` works alike in both of grpcio's servers. In a unary handler of
# grpc.aio, it has an effect only if the handler then sends the initial metadata itself.
#
# Seen: with grpcio 1.86.1, a response of 100,000 zeros takes under 1 kB from a threaded server, and all its
# bytes from an asyncio server, unless the handler calls send_initial_metadata.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv && venv/bin/pip install --quiet --disable-pip-version-check grpcio==1.86.1

cat > show.py <<'PY'
import asyncio
from concurrent.futures import ThreadPoolExecutor

import grpc


def blocking(request, context):
    context.set_compression(grpc.Compression.Gzip)
    return bytes(100_000)


async def waiting(request, context):
    context.set_compression(grpc.Compression.Gzip)
    if request:
        await context.send_initial_metadata(())
    return bytes(100_000)


async def bytes_received(port, request):
    """Calls through a relay that counts what the server sends."""
    sizes = []

    async def copy(reader, writer, sizes):
        while data := await reader.read(65_536):
            sizes.append(len(data))
            writer.write(data)
        writer.close()

    async def relay(reader, writer):
        responses, server = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, server, []), copy(responses, writer, sizes), return_exceptions=True)

    listener = await asyncio.start_server(relay, "127.0.0.1", 0)
    async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.sockets[0].getsockname()[1]}") as channel:
        assert len(await channel.unary_unary("/demo.Zeros/Get")(request)) == 100_000
    return "under 1 kB" if sum(sizes) < 1_000 else f"{sum(sizes) // 1_000} kB"


def service(handler):
    methods = {"Get": grpc.unary_unary_rpc_method_handler(handler)}
    return [grpc.method_handlers_generic_handler("demo.Zeros", methods)]


async def main():
    threads, tasks = grpc.server(ThreadPoolExecutor(), service(blocking)), grpc.aio.server(None, service(waiting))
    ports = [each.add_insecure_port("127.0.0.1:0") for each in (threads, tasks)]
    threads.start()
    await tasks.start()
    print("threads:", await bytes_received(ports[0], b""))
    print("asyncio:", await bytes_received(ports[1], b""))
    print("asyncio, with initial metadata:", await bytes_received(ports[1], b"yes"))
    threads.stop(0)
    await tasks.stop(0)


asyncio.run(main())
PY
venv/bin/python show.py | tee seen
diff seen - <<'OUT'
threads: under 1 kB
asyncio: 100 kB
asyncio, with initial metadata: under 1 kB
OUT
