#!/usr/bin/env bash
# A long error message changes the error's code.
#
# One would guess that a status arrives with its code, and at worst with its message cut. The message travels
# in the trailers, and a client with grpcio 1.86.1 takes at most 16 KiB: beyond that the caller gets
# RESOURCE_EXHAUSTED in place of INVALID_ARGUMENT, and between 8 and 16 KiB sometimes the one and sometimes
# the other. An "é" counts for six bytes. An error that quotes a key, a query or a traceback thus turns from
# "never repeat this" into "try again later", so a server has to cut what it quotes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1

"$dir/bin/python" - <<'PY'
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import grpc


def refuse(request, context):
    context.abort(grpc.StatusCode.INVALID_ARGUMENT, "unknown key " + request.decode())


server = grpc.server(ThreadPoolExecutor(1))
handler = grpc.unary_unary_rpc_method_handler(refuse)
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("cache", {"Get": handler})])
port = server.add_insecure_port("127.0.0.1:0")
server.start()


def codes(key):
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        get = channel.unary_unary("/cache/Get")
        return Counter(get.future(key.encode()).exception().code().name for _ in range(40))


for name, key in {"7,000 x k": "k" * 7_000, "12,000 x k": "k" * 12_000, "17,000 x k": "k" * 17_000}.items():
    print(f"{name:10} in the message: {dict(codes(key))}")
accents = codes("é" * 3_000)
print(f" 3,000 x é in the message: {dict(accents)}")
assert set(codes("k" * 7_000)) == {"INVALID_ARGUMENT"}
assert set(codes("k" * 12_000)) == {"INVALID_ARGUMENT", "RESOURCE_EXHAUSTED"}
assert set(codes("k" * 17_000)) == set(accents) == {"RESOURCE_EXHAUSTED"}
server.stop(None)
PY
