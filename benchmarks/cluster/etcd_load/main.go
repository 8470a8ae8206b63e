// Load on etcd for benchmarks.cluster.strict.
//
//	etcd_load HOST:PORT,... CALLERS SECONDS
//
// Each caller increments its own counter by compare-and-swap. It remembers the revision, so an increment is
// one transaction that never conflicts: the best case for etcd. Prints the increments a second.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

const patience = time.Minute // for the election of a leader, and for the last responses

func main() {
	log.SetFlags(0)
	if len(os.Args) != 4 {
		log.Fatal("usage: etcd_load HOST:PORT,... CALLERS SECONDS")
	}
	callers, length := must(strconv.Atoi(os.Args[2])), must(time.ParseDuration(os.Args[3]+"s"))
	client := must(etcd.New(etcd.Config{Endpoints: strings.Split(os.Args[1], ",")}))
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), length+patience)
	defer cancel()
	must(client.Delete(ctx, "counter:", etcd.WithPrefix()))

	var total atomic.Int64
	var group sync.WaitGroup
	begin := time.Now()
	for number := range callers {
		group.Go(func() { total.Add(increment(ctx, client, fmt.Sprint("counter:", number), begin.Add(length))) })
	}
	group.Wait()
	fmt.Println(float64(total.Load()) / time.Since(begin).Seconds())
}

// Increments a new counter until the end, and returns its value.
func increment(ctx context.Context, client *etcd.Client, key string, end time.Time) int64 {
	var count, revision int64
	for time.Now().Before(end) {
		count++
		unchanged := etcd.Compare(etcd.ModRevision(key), "=", revision)
		response := must(client.Txn(ctx).If(unchanged).Then(etcd.OpPut(key, fmt.Sprint(count))).Commit())
		if !response.Succeeded {
			log.Fatalf("%s was changed by another caller", key)
		}
		revision = response.Header.Revision
	}
	return count
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
