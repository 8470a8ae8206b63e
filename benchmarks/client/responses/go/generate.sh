#!/bin/sh
# Generates the stubs in v1/ from ../shop.proto. Needs `make tools .venv-proto/done`.
set -eu
cd "$(dirname "$0")"
root=$(cd ../../../.. && pwd)
out='module=responses,Mshop.proto=responses/v1;shopv1:.'
PATH=$root/.tools:$PATH "$root/.venv-proto/bin/python" -m grpc_tools.protoc -I "$root/proto" -I .. \
  --go_out="$out" --go-grpc_out="$out" shop.proto
