// Load from Go for benchmarks.client.stubs: generated gRPC stubs, the client of examples/go, or go-redis.
//
//	go_load grpc HOST:PORT,... CALLERS     Gets through grpc-go, on CONNECTIONS connections to each address
//	go_load batches HOST:PORT,... CALLERS  Gets through the client of examples/go
//	go_load redis HOST:PORT CALLERS        GETs through go-redis
//
// It writes the keys first. For each number of seconds that it reads from its input it then prints one line
// of JSON: calls a second, the median and the 99th percentile of their durations in microseconds.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	example "cacheexample/cache"
	cachev1 "cacheexample/cacheservice/v1"
)

const (
	keys        = 10_000
	connections = 4
	timeout     = time.Second // of each call, as services set it
	valueBytes  = 100
)

type result struct {
	Rate float64 `json:"rate"`
	P50  float64 `json:"p50"`
	P99  float64 `json:"p99"`
}

// A cache reads and writes one key. Callers may share it.
type cache interface {
	get(ctx context.Context, key string) ([]byte, error)
	set(ctx context.Context, key string, value []byte) error
}

type stub struct{ cachev1.CacheServiceClient }

func (s stub) get(ctx context.Context, key string) ([]byte, error) {
	found, err := s.Get(ctx, &cachev1.GetRequest{Key: key})
	return found.GetValue(), err
}

func (s stub) set(ctx context.Context, key string, value []byte) error {
	_, err := s.Set(ctx, &cachev1.SetRequest{Key: key, Value: value})
	return err
}

type batches struct{ *example.Client }

func (b batches) get(ctx context.Context, key string) ([]byte, error) {
	value, _, err := b.Get(ctx, key)
	return value, err
}

func (b batches) set(ctx context.Context, key string, value []byte) error {
	return b.Set(ctx, key, value, 0)
}

type redisClient struct{ *redis.Client }

func (r redisClient) get(ctx context.Context, key string) ([]byte, error) { return r.Get(ctx, key).Bytes() }

func (r redisClient) set(ctx context.Context, key string, value []byte) error {
	return r.Set(ctx, key, value, 0).Err()
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 4 {
		log.Fatal("usage: go_load grpc|batches|redis HOST:PORT,... CALLERS")
	}
	callers, err := strconv.Atoi(os.Args[3])
	if err != nil {
		log.Fatal(err)
	}
	caches := connect(os.Args[1], strings.Split(os.Args[2], ","), callers)
	for number := range keys {
		if err := caches[0].set(context.Background(), key(number), make([]byte, valueBytes)); err != nil {
			log.Fatal(err)
		}
	}
	input := bufio.NewScanner(os.Stdin)
	for input.Scan() {
		seconds, err := strconv.ParseFloat(input.Text(), 64)
		if err != nil {
			log.Fatal(err)
		}
		line, err := json.Marshal(measure(caches, callers, time.Duration(seconds*float64(time.Second))))
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(string(line))
	}
}

func key(number int) string { return fmt.Sprintf("load:%d", number) }

func connect(kind string, addresses []string, callers int) []cache {
	if kind == "redis" {
		return []cache{redisClient{redis.NewClient(&redis.Options{Addr: addresses[0], PoolSize: callers})}}
	}
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	if kind == "batches" {
		return []cache{batches{example.New(addresses, plain)}}
	}
	var caches []cache
	for range connections {
		for _, address := range addresses {
			connection, err := grpc.NewClient(address, plain)
			if err != nil {
				log.Fatal(err)
			}
			caches = append(caches, stub{cachev1.NewCacheServiceClient(connection)})
		}
	}
	return caches
}

func measure(caches []cache, callers int, length time.Duration) result {
	durations := make([][]float64, callers)
	var group sync.WaitGroup
	begin := time.Now()
	for number := range callers {
		group.Go(func() { durations[number] = call(caches[number%len(caches)], begin.Add(length)) })
	}
	group.Wait()
	seconds := time.Since(begin).Seconds()
	all := slices.Concat(durations...)
	slices.Sort(all)
	return result{Rate: float64(len(all)) / seconds, P50: all[len(all)/2], P99: all[len(all)*99/100]}
}

// Reads one key after the other until the end, and returns how long each took in microseconds.
func call(cache cache, end time.Time) []float64 {
	var durations []float64
	for {
		begin := time.Now()
		if begin.After(end) && len(durations) > 0 {
			return durations
		}
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		value, err := cache.get(ctx, key(rand.IntN(keys)))
		cancel()
		if err != nil || len(value) != valueBytes {
			log.Fatalf("read %d bytes: %v", len(value), err)
		}
		durations = append(durations, float64(time.Since(begin).Nanoseconds())/1_000)
	}
}
