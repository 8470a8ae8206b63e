#!/usr/bin/env bash
# A Python server's reflection does not find the methods that it describes.
#
# The protocol lets a client ask for the file of a symbol `package.Service.Method`, and ghz does so. With
# grpcio-reflection 1.85.0 and protobuf 7.37.1 the service is found, and its method is NOT_FOUND: protobuf's
# pool of descriptors does not count methods as symbols. grpcurl asks for the service, so nobody notices until
# a load test. Give the servicer a pool that falls back to the service's name.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check grpcio==1.85.0 grpcio-reflection==1.85.0 protobuf==7.37.1

"$dir/venv/bin/python" - <<'PY'
from concurrent.futures import ThreadPoolExecutor

import grpc
from grpc_reflection.v1alpha import reflection, reflection_pb2, reflection_pb2_grpc

service = reflection.SERVICE_NAME
server = grpc.server(ThreadPoolExecutor(1))
reflection.enable_server_reflection([service], server)
port = server.add_insecure_port("127.0.0.1:0")
server.start()
with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
    symbols = service, f"{service}.ServerReflectionInfo"
    requests = (reflection_pb2.ServerReflectionRequest(file_containing_symbol=name) for name in symbols)
    answers = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(requests, timeout=10)
    seen = [answer.error_response.error_message or "found" for answer in answers]
server.stop(0)
print(seen)
assert seen == ["found", "not found"]
PY
