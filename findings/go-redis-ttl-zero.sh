#!/usr/bin/env bash
# A key that is copied with its time to live can live for ever.
#
# To copy or rewrite an entry one reads its `TTL` and hands it to `Set`, and would guess that the copy ends
# when the original does. With go-redis (9.0.5 here, which builds fast; 9.24.1 does the same) and Valkey 9.1.0
# a key in its last half second has a TTL of 0, since the server rounds to seconds, and for `Set` a duration
# of 0 means that the key never expires. The copy is then kept for good, however old it gets. `PTTL` makes it
# rare; `COPY`, or `KeepTTL` for a new value, avoids it. "No time left" and "no limit" must not be the same
# number.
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
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	ctx := context.Background()
	client := redis.NewClient(&redis.Options{Network: "unix", Addr: "socket"})
	copied := map[time.Duration]time.Duration{}
	for _, left := range []time.Duration{1400 * time.Millisecond, 400 * time.Millisecond} {
		client.Set(ctx, "price", "10", left)
		ttl := client.TTL(ctx, "price").Val()
		client.Set(ctx, "copy", "10", ttl)
		copied[left] = client.PTTL(ctx, "copy").Val()
		fmt.Printf("%v before the end, TTL is %v; the copy expires: %v\n", left, ttl, copied[left] > 0)
	}
	time.Sleep(1500 * time.Millisecond)
	fmt.Println("1.5 s later there are: price", client.Exists(ctx, "price").Val(), "copy", client.Exists(ctx, "copy").Val())
	if copied[400*time.Millisecond] != -1 || client.Exists(ctx, "copy").Val() != 1 {
		os.Exit(1)
	}
}
GO
go mod init finding 2> /dev/null
go get github.com/redis/go-redis/v9@v9.0.5 2> /dev/null
go run -gcflags='github.com/redis/...=-N -l' .
