#!/usr/bin/env bash
# The server of a call has more time than its client.
#
# One would guess that the deadline that a server sees is the client's, less the way there. gRPC's C core,
# here under grpcio 1.86.1, rounds the timeout up to two or three digits before it sends it: 1000.5 seconds
# arrive as 1010, 3601 as 3610, and a server that passes on what is left rounds it up again. A server must not
# conclude from its own clock that the caller still waits, and a lease or a lock that ends "with the call" may
# outlive the call.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1

"$dir/bin/python" - <<'PY'
from concurrent.futures import ThreadPoolExecutor

import grpc


def remaining(request, context):
    return str(context.time_remaining()).encode()


server = grpc.server(ThreadPoolExecutor(1))
handler = grpc.unary_unary_rpc_method_handler(remaining)
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("cache", {"Get": handler})])
port = server.add_insecure_port("127.0.0.1:0")
server.start()
with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
    get = channel.unary_unary("/cache/Get")
    gained = {}
    for timeout in (12.34, 100.05, 1000.5, 3601.0):
        seen = float(get(b"", timeout=timeout))
        gained[timeout] = seen - timeout
        print(f"the client waits {timeout:7} s, the server sees {seen:8.2f} s")
server.stop(None)
assert gained[100.05] > 0.5 and gained[1000.5] > 5 and gained[3601.0] > 5
PY
