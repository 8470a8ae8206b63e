#!/usr/bin/env bash
# rueidis probes for a cluster with the command that the cluster clients of other libraries need.
#
# Against a current Valkey, rueidis 1.0.80 sends `CLUSTER SHARDS`, and one would guess that a server which
# refuses that command keeps it in its standalone mode. But if `HELLO` reports a version below 8, it sends
# `CLUSTER SLOTS` instead, also in RESP3. A server or proxy that answers this for redis-py or Jedis therefore
# changes the mode of rueidis too.
set -euo pipefail
dir=$(mktemp -d)
export GOMODCACHE="$dir/modules" GOFLAGS="-mod=mod -modcacherw"
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/valkey" --channel conda-forge valkey-server=9.1.0
valkey/bin/valkey-server --port 0 --unixsocket socket --save "" > log &
until test -S socket; do sleep 0.1; done

cat > main.go <<'GO'
package main

import (
	"context"
	"crypto/tls"
	"net"

	"github.com/redis/rueidis"
)

func main() {
	dial := func(context.Context, string, *net.Dialer, *tls.Config) (net.Conn, error) {
		return net.Dial("unix", "socket")
	}
	if _, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{"a:1"}, DialCtxFn: dial}); err != nil {
		panic(err)
	}
}
GO
go mod init finding 2> /dev/null
go get github.com/redis/rueidis@v1.0.80 2> /dev/null
go build -gcflags='github.com/redis/...=-N -l' -o client .

cli() { valkey/bin/valkey-cli -s socket "$@"; }
probe() {
  cli config set extended-redis-compatibility "$1" > /dev/null
  cli config resetstat > /dev/null
  ./client
  cli info commandstats | grep -o 'cluster|[a-z]*'
}
as_9=$(probe no) as_7=$(probe yes)
echo "version 9: $as_9; version 7: $as_7"
test "$as_9 $as_7" = "cluster|shards cluster|slots"
