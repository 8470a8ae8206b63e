#!/usr/bin/env bash
# A node that crashes and comes back under another address is ignored.
#
# This is what happens to a pod of a StatefulSet: it dies, and the next one has its name and another IP
# address. One would guess that it joins as a newer incarnation, or that joining fails. With memberlist 0.7.0
# and its settings for a LAN the join succeeds and the new node sees everybody, but the others keep the old
# address, first as alive and then as dead, and leave the new one out for about half a minute. A cache that
# makes its ring of the members has two rings for that time. A name that is new with each process avoids it.
set -euo pipefail
dir=$(mktemp -d)
export GOMODCACHE="$dir/modules" GOFLAGS="-mod=mod -modcacherw"
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat > main.go <<'GO'
package main

import (
	"fmt"
	"io"
	"os"
	"time"

	"github.com/hashicorp/memberlist"
)

func start(name string, seeds ...string) (*memberlist.Memberlist, string) {
	config := memberlist.DefaultLANConfig()
	config.Name, config.BindAddr, config.BindPort, config.LogOutput = name, "127.0.0.1", 0, io.Discard
	list, err := memberlist.Create(config)
	if err != nil {
		panic(err)
	}
	if len(seeds) > 0 {
		joined, err := list.Join(seeds)
		fmt.Println(name, "joins:", joined, "reached, error", err)
	}
	return list, list.LocalNode().Address()
}

func sees(list *memberlist.Memberlist, address string) bool {
	for _, node := range list.Members() {
		if node.Address() == address {
			return true
		}
	}
	return false
}

func main() {
	first, seed := start("cache-0")
	second, _ := start("cache-1", seed)
	third, before := start("cache-2", seed)
	time.Sleep(time.Second)
	fmt.Println("the others see cache-2:", sees(first, before), sees(second, before))
	third.Shutdown() // without leaving, as in a crash
	third, after := start("cache-2", seed)
	time.Sleep(10 * time.Second)
	fmt.Println("10 s later cache-2 sees", third.NumMembers(), "members, itself included")
	fmt.Println("the others see it at its new address:", sees(first, after), sees(second, after))
	if third.NumMembers() != 3 || sees(first, after) || sees(second, after) {
		os.Exit(1)
	}
}
GO
go mod init finding 2> /dev/null
go get github.com/hashicorp/memberlist@v0.7.0 2> /dev/null
go run .
