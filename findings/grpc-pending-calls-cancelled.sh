#!/usr/bin/env bash
# An asyncio server without any configured limit cancels calls of a burst.
#
# One would guess that calls without a deadline wait until the server gets to them, or are refused with
# RESOURCE_EXHAUSTED. Under grpcio 1.86.1, once about a thousand calls wait for a busy event loop, further ones
# end with CANCELLED, although nobody cancelled them, and their handler never runs. Seen: hundreds of 2,500
# calls. With the two options for pending requests raised, all succeed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1

"$dir/bin/python" - <<'PY'
import asyncio
import time
from collections import Counter

import grpc


async def get(request, context):
    return b""


async def statuses(options):
    server = grpc.aio.server(options=options)
    handler = grpc.unary_unary_rpc_method_handler(get)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("cache", {"Get": handler})])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        calls = [channel.unary_unary("/cache/Get").future(b"") for _ in range(2_500)]
        time.sleep(1)  # The server's event loop is busy.
        seen = await asyncio.to_thread(lambda: Counter(call.code().name for call in calls))
    await server.stop(None)
    print("raised limits:" if options else "defaults:", dict(seen))
    return seen


async def main():
    assert set(await statuses([])) == {"OK", "CANCELLED"}
    limits = ("grpc.server.max_pending_requests", "grpc.server.max_pending_requests_hard_limit")
    assert set(await statuses([(name, 10_000) for name in limits])) == {"OK"}


asyncio.run(main())
PY
