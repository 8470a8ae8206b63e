#!/bin/sh
# Generates the stubs in all folders named v1, here or in the given folder. Needs `make tools .venv-proto/done`.
set -eu
root=$(cd "$(dirname "$0")/../.." && pwd)
out=module=cacheservice:${1:-$root/clients/go}
generate() {
  PATH=$root/.tools:$PATH "$root/.venv-proto/bin/python" -m grpc_tools.protoc -I "$root/proto" \
    --go_out="$out" --go-grpc_out="$out" "$@"
}
generate cacheservice/v1/cache.proto cacheservice/v1/cluster.proto cacheservice/v1/collections.proto cacheservice/v1/topics.proto \
  cacheservice/v1/explain.proto cacheservice/v1/options.proto cacheservice/driver/v1/driver.proto
generate -I "$root/clients/go/example/shop" shop.proto
generate -I "$root/clients/go/internal/opaque" --go_opt=default_api_level=API_OPAQUE opaque.proto

set --
for name in catalog keys legacy; do
  file=clients/conformance/responses/$name.proto
  package="M$file=cacheservice/internal/conformance/v1;conformancev1"
  set -- "$@" --go_opt="$package" --go-grpc_opt="$package" "$file"
done
generate -I "$root" "$@"
