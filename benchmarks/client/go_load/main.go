// Load from Go for the benchmarks stubs and go.
//
//	go_load grpc HOST:PORT,... CALLERS    Gets through generated stubs, on several connections to each address
//	go_load lease HOST:PORT,... CALLERS   the same with GetOrLease, of entries that have a load time
//	go_load client HOST:PORT,... CALLERS  Gets through clients/go
//	go_load redis HOST:PORT CALLERS       GETs through go-redis
//	go_load rueidis HOST:PORT CALLERS     GETs through rueidis, which pipelines concurrent calls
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
	"github.com/redis/rueidis"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"cacheservice"
	cachev1 "cacheservice/v1"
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

type leasingStub struct{ cachev1.CacheServiceClient }

func (s leasingStub) get(ctx context.Context, key string) ([]byte, error) {
	found, err := s.GetOrLease(ctx, &cachev1.GetOrLeaseRequest{Key: key})
	return found.GetValue(), err
}

func (s leasingStub) set(ctx context.Context, key string, value []byte) error {
	_, err := s.Set(ctx, &cachev1.SetRequest{Key: key, Value: value, TtlSeconds: 3_600, LoadSeconds: 0.01})
	return err
}

type client struct{ *cacheservice.Client }

func (c client) get(ctx context.Context, key string) ([]byte, error) { return c.Get(ctx, key) }

func (c client) set(ctx context.Context, key string, value []byte) error {
	_, err := c.Set(ctx, key, value)
	return err
}

type rueidisClient struct{ rueidis.Client }

func (r rueidisClient) get(ctx context.Context, key string) ([]byte, error) {
	return r.Do(ctx, r.B().Get().Key(key).Build()).AsBytes()
}

func (r rueidisClient) set(ctx context.Context, key string, value []byte) error {
	return r.Do(ctx, r.B().Set().Key(key).Value(rueidis.BinaryString(value)).Build()).Error()
}

type redisClient struct{ *redis.Client }

func (r redisClient) get(ctx context.Context, key string) ([]byte, error) {
	return r.Get(ctx, key).Bytes()
}

func (r redisClient) set(ctx context.Context, key string, value []byte) error {
	return r.Set(ctx, key, value, 0).Err()
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 4 {
		log.Fatal("usage: go_load grpc|lease|client|redis|rueidis HOST:PORT,... CALLERS")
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

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func key(number int) string { return fmt.Sprintf("load:%d", number) }

func connect(kind string, addresses []string, callers int) []cache {
	switch kind {
	case "redis":
		return []cache{redisClient{redis.NewClient(&redis.Options{Addr: addresses[0], PoolSize: callers})}}
	case "rueidis":
		return []cache{rueidisClient{must(rueidis.NewClient(rueidis.ClientOption{InitAddress: addresses, DisableCache: true}))}}
	case "client":
		return []cache{client{must(cacheservice.New(cacheservice.Config{Addresses: addresses}))}}
	}
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	var caches []cache
	for range connections {
		for _, address := range addresses {
			connection, err := grpc.NewClient(address, plain)
			if err != nil {
				log.Fatal(err)
			}
			if service := cachev1.NewCacheServiceClient(connection); kind == "lease" {
				caches = append(caches, leasingStub{service})
			} else {
				caches = append(caches, stub{service})
			}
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
