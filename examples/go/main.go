// Reads and writes in a cluster of cacheservice from many goroutines, and prints how many calls a second it got.
//
//	go run . HOST:PORT[,HOST:PORT...] [CALLERS] [SECONDS]
package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"cacheexample/cache"
)

const keys = 3_000

func main() {
	log.SetFlags(0)
	if len(os.Args) < 2 {
		log.Fatal("usage: go run . HOST:PORT[,HOST:PORT...] [CALLERS] [SECONDS]")
	}
	callers, seconds := number(2, 128), number(3, 5)
	client := cache.New(strings.Split(os.Args[1], ","), grpc.WithTransportCredentials(insecure.NewCredentials()))
	defer client.Close()
	ctx := context.Background()
	for key := range keys {
		if err := client.Set(ctx, fmt.Sprintf("go:%d", key), make([]byte, 100), time.Hour); err != nil {
			log.Fatal(err)
		}
	}
	var reads, failures atomic.Int64
	var all sync.WaitGroup
	ends := time.Now().Add(time.Duration(seconds) * time.Second)
	for range callers {
		all.Add(1)
		go func() {
			defer all.Done()
			for time.Now().Before(ends) {
				within, cancel := context.WithTimeout(ctx, 3*time.Second)
				value, found, err := client.Get(within, fmt.Sprintf("go:%d", rand.IntN(keys)))
				cancel()
				if err != nil || !found || len(value) != 100 {
					failures.Add(1)
				}
				reads.Add(1)
			}
		}()
	}
	all.Wait()
	fmt.Printf("%d reads a second by %d callers, %d failed\n", reads.Load()/int64(seconds), callers, failures.Load())
}

func number(position, standard int) int {
	if len(os.Args) <= position {
		return standard
	}
	value, err := strconv.Atoi(os.Args[position])
	if err != nil || value < 1 {
		log.Fatalf("%q is no number from 1", os.Args[position])
	}
	return value
}
