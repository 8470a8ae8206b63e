// Hits times the hits of one goroutine in our near cache, and in the client-side cache of rueidis.
//
//	hits NODE VALKEY ROUNDS SECONDS
//
// The node must have near_cache = true for the namespace hot. It prints one line of JSON for each kind of read.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/redis/rueidis"

	"cacheservice"
)

const keyCount = 500

type product struct {
	ID          int     `json:"id"`
	Price       float64 `json:"price"`
	Description string  `json:"description"`
}

// taggedProduct has a slice, so each caller must get a value of its own.
type taggedProduct struct {
	product
	Tags []string `json:"tags"`
}

// read returns the length of the value, or of its description.
type read func(key string) int

type row struct {
	name         string
	ours, theirs read
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 5 {
		log.Fatal("usage: hits NODE VALKEY ROUNDS SECONDS")
	}
	rounds, turn := must(strconv.Atoi(os.Args[3])), must(time.ParseDuration(os.Args[4]+"s"))
	client := must(cacheservice.New(cacheservice.Config{Addresses: os.Args[1:2]}))
	defer client.Close()
	valkey := must(rueidis.NewClient(rueidis.ClientOption{InitAddress: os.Args[2:3]}))
	defer valkey.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Hour) // Like that of a request, it has a deadline.
	defer cancel()
	for _, size := range []int{100, 10_000} {
		var keys []string
		for id := range keyCount {
			key := fmt.Sprintf("hot:%d:%d", size, id)
			data := must(json.Marshal(taggedProduct{product{id, 9.5, strings.Repeat("x", size-55)}, []string{"new"}}))
			must(client.Set(ctx, key, data))
			must(0, valkey.Do(ctx, valkey.B().Set().Key(key).Value(string(data)).Build()).Error())
			keys = append(keys, key)
		}
		for _, r := range rows(ctx, client, valkey) {
			ours, theirs, ratio := compare(r, keys, rounds, turn)
			result := map[string]any{"read": r.name, "bytes": size, "ours_ns": ours, "theirs_ns": theirs, "ratio": ratio}
			fmt.Println(string(must(json.Marshal(result))))
		}
	}
}

func rows(ctx context.Context, client *cacheservice.Client, valkey rueidis.Client) []row {
	cached := func(key string) rueidis.RedisResult {
		return valkey.DoCache(ctx, valkey.B().Get().Key(key).Cache(), time.Hour)
	}
	theirBytes := func(key string) int { return len(must(cached(key).AsBytes())) }
	theirText := func(key string) int { return len(must(cached(key).ToString())) }
	texts, loader := cacheservice.Text(client), func(context.Context) (string, error) { return "", cacheservice.ErrNotFound }
	products, tagged := cacheservice.Typed[product](client), cacheservice.Typed[taggedProduct](client)
	return []row{
		{"Get of a string", func(key string) int { return len(must(texts.Get(ctx, key))) }, theirText},
		{"GetOrLoad of a string", func(key string) int {
			return len(must(texts.GetOrLoad(ctx, key, loader, cacheservice.TTL(time.Hour))))
		}, theirText},
		{"Get of bytes", func(key string) int { return len(must(client.Get(ctx, key))) }, theirBytes},
		{"Get of JSON", func(key string) int { return len(must(products.Get(ctx, key)).Description) }, func(key string) int {
			var p product
			return len(must(&p, cached(key).DecodeJSON(&p)).Description)
		}},
		{"Get of JSON with a slice", func(key string) int { return len(must(tagged.Get(ctx, key)).Description) }, func(key string) int {
			var p taggedProduct
			return len(must(&p, cached(key).DecodeJSON(&p)).Description)
		}},
	}
}

// compare lets the two take turns, and returns the medians of their times and of the rounds' ratios.
func compare(r row, keys []string, rounds int, turn time.Duration) (ours, theirs, ratio float64) {
	reads := [2]read{r.ours, r.theirs}
	var times [2][]float64
	var ratios []float64
	for range 4 { // Both get their copies.
		meanNanoseconds(r.ours, keys, 0)
		meanNanoseconds(r.theirs, keys, 0)
	}
	for round := range rounds {
		for _, side := range []int{round % 2, 1 - round%2} {
			times[side] = append(times[side], meanNanoseconds(reads[side], keys, turn))
		}
		ratios = append(ratios, times[0][round]/times[1][round])
	}
	return median(times[0]), median(times[1]), median(ratios)
}

// meanNanoseconds reads all keys at least once. It times no single read, which takes hardly longer than the clock.
func meanNanoseconds(get read, keys []string, turn time.Duration) float64 {
	began, reads := time.Now(), 0
	for ; reads == 0 || time.Since(began) < turn; reads += len(keys) {
		for _, key := range keys {
			if get(key) == 0 {
				log.Fatalf("%s is empty", key)
			}
		}
	}
	return float64(time.Since(began).Nanoseconds()) / float64(reads)
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
