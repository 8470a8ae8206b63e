#!/usr/bin/env bash
# What is not in the database is asked for twice.
#
# groupcache has each key loaded by the one peer that owns it, so one would guess that a loader's error, such
# as "no such row", comes back from the owner. In the version of 2024-11-29 whoever asked the owner takes any
# error for a failure of the peer, and calls its own loader too. Keys that do not exist, and a database that
# is down, thus get twice the load of keys that do. Between peers, "the origin said no" and "the peer did not
# answer" need two answers.
set -euo pipefail
dir=$(mktemp -d)
export GOMODCACHE="$dir/modules" GOFLAGS="-mod=mod -modcacherw"
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat > main.go <<'GO'
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"

	"github.com/golang/groupcache"
)

func load(_ context.Context, key string, dest groupcache.Sink) error {
	fmt.Fprintln(os.Stderr, os.Args[1:], "asks the database for", key)
	if key == "user:1" {
		return dest.SetString("Ada")
	}
	return errors.New("no such row")
}

func main() {
	group := groupcache.NewGroup("users", 1<<20, groupcache.GetterFunc(load))
	if os.Args[1] == "owner" {
		listener, _ := net.Listen("tcp", "127.0.0.1:0")
		fmt.Println(listener.Addr())
		http.Serve(listener, groupcache.NewHTTPPool("http://owner"))
	}
	owner := exec.Command(os.Args[0], "owner")
	owner.Stderr = os.Stderr
	output, _ := owner.StdoutPipe()
	owner.Start()
	defer owner.Process.Kill()
	lines := bufio.NewScanner(output)
	lines.Scan()
	groupcache.NewHTTPPool("http://caller").Set("http://" + lines.Text()) // which owns all keys
	for _, key := range []string{"user:1", "user:2"} {
		var value string
		err := group.Get(context.Background(), key, groupcache.StringSink(&value))
		fmt.Fprintf(os.Stderr, "%s: %q, %v\n", key, value, err)
	}
}
GO
go mod init finding 2> /dev/null
go get github.com/golang/groupcache@v0.0.0-20241129210726-2c02b8208cf8 2> /dev/null
go build -o finding .
./finding caller 2>&1 | tee seen
test "$(grep -c 'asks the database for user:1' seen)" = 1
test "$(grep -c 'asks the database for user:2' seen)" = 2
