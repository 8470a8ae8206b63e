// The Go site of the benchmark storms: storms HOST:PORT,...|redis://HOST:PORT LISTEN
//
// benchmarks/demos/storms_applications.py describes its requests.
package main

import (
	"context"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"cacheservice"
)

type loader = cacheservice.Loader[string]

type cache interface {
	read(ctx context.Context, key string, load loader, ttl time.Duration) (string, error)
	write(ctx context.Context, key, value string, ttl time.Duration) error
}

type ours struct{ cacheservice.Cache[string] }

func (c ours) read(ctx context.Context, key string, load loader, ttl time.Duration) (string, error) {
	return c.GetOrLoad(ctx, key, load, cacheservice.TTL(ttl))
}

func (c ours) write(ctx context.Context, key, value string, ttl time.Duration) error {
	_, err := c.Set(ctx, key, value, cacheservice.TTL(ttl))
	return err
}

type cacheAside struct{ *redis.Client }

func (c cacheAside) read(ctx context.Context, key string, load loader, ttl time.Duration) (string, error) {
	short, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	value, missed := c.Get(short, key).Result()
	if missed == nil {
		return value, nil
	}
	value, err := load(ctx)
	if err == nil && missed == redis.Nil {
		_ = c.write(ctx, key, value, ttl)
	}
	return value, err
}

func (c cacheAside) write(ctx context.Context, key, value string, ttl time.Duration) error {
	return c.Set(ctx, key, value, ttl).Err()
}

func connect(addresses string) cache {
	if address, isValkey := strings.CutPrefix(addresses, "redis://"); isValkey {
		return cacheAside{redis.NewClient(&redis.Options{Addr: address, ContextTimeoutEnabled: true})}
	}
	client := must(cacheservice.New(cacheservice.Config{Addresses: strings.Split(addresses, ",")}))
	return ours{cacheservice.Typed[string](client)}
}

func serve(c cache, r *http.Request) (string, error) {
	seconds := func(name string) time.Duration { return must(time.ParseDuration(r.FormValue(name) + "s")) }
	query := func(ctx context.Context) (string, error) {
		response, err := http.DefaultClient.Do(must(http.NewRequestWithContext(ctx, "GET", r.FormValue("database"), nil)))
		if err != nil {
			return "", err
		}
		defer response.Body.Close()
		row, err := io.ReadAll(response.Body)
		return string(row), err
	}
	key := r.FormValue("key")
	if r.URL.Path == "/write" {
		return "", c.write(r.Context(), key, "row", seconds("ttl"))
	}
	ctx, cancel := context.WithTimeout(r.Context(), seconds("deadline"))
	defer cancel()
	if key == "" {
		return query(ctx)
	}
	return c.read(ctx, key, query, seconds("ttl"))
}

func main() {
	c := connect(os.Args[1])
	log.Fatal(http.ListenAndServe(os.Args[2], http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, err := serve(c, r); err != nil {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
