// Usage: failover HOST PORT... See test_failover.py.
package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/redis/go-redis/v9"
)

const counted = 50

func main() {
	var nodes []string
	for _, port := range os.Args[2:] {
		nodes = append(nodes, net.JoinHostPort(os.Args[1], port))
	}
	cluster := redis.ClusterOptions{Addrs: slices.Clone(nodes), Password: "secret"}
	sentinel := redis.FailoverOptions{SentinelAddrs: nodes, MasterName: "orders", Password: "secret"}
	client := redis.NewClusterClient(&cluster)
	if size, err := client.DBSize(context.Background()).Result(); size < counted || size >= 2*counted {
		panic(fmt.Sprint(size, err))
	}
	go work("go-redis/cluster", client)
	work("go-redis/sentinel", redis.NewFailoverClient(&sentinel))
}

func work(name string, client redis.Cmdable) {
	ctx := context.Background()
	for count := 0; ; count++ {
		var value string
		err := client.Set(ctx, name, count, 0).Err()
		if err == nil {
			value, err = client.Get(ctx, name).Result()
		}
		switch {
		case err != nil && err != redis.Nil:
			fmt.Println(name, "failed", err)
		case value != strconv.Itoa(count):
			fmt.Println(name, "wrong")
		default:
			fmt.Println(name, "ok")
		}
		time.Sleep(100 * time.Millisecond)
	}
}
