// Usage: programs NAME PORT. See test_programs.py.
package main

import (
	"context"
	"fmt"
	"os"
	"reflect"
	"time"

	"github.com/go-redis/redis_rate/v10"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidisaside"
)

var (
	ctx     = context.Background()
	address = "127.0.0.1:" + os.Args[2]
	patient = redis.Options{Addr: address, ReadTimeout: time.Minute} // For busy test machines.
	option  = rueidis.ClientOption{InitAddress: []string{address}}
)

func main() {
	map[string]func(){
		"go_redis":      goRedis,
		"rueidis":       rueidisCommands,
		"rueidis_cache": rueidisCache,
		"rueidisaside":  rueidisAside,
		"redis_rate":    redisRate,
		"redsync":       redsyncMutex,
	}[os.Args[1]]()
}

func goRedis() {
	client := redis.NewClient(&patient)
	must(client.Set(ctx, "a", "1", time.Hour).Result())
	equal(must(client.Get(ctx, "a").Result()), "1")
	equal(must(client.Incr(ctx, "b").Result()), 1)
	equal(must(client.MGet(ctx, "a", "none", "b").Result()), []any{"1", nil, "1"})
	equal(must(client.Expire(ctx, "b", time.Hour).Result()), true)
	equal(must(client.Del(ctx, "a", "none", "b").Result()), 2)
	equal[error](client.Get(ctx, "a").Err(), redis.Nil)
}

func rueidisCommands() {
	client := must(rueidis.NewClient(option))
	defer client.Close()
	must(client.Do(ctx, client.B().Set().Key("a").Value("1").Build()).ToString())
	equal(must(client.Do(ctx, client.B().Get().Key("a").Build()).ToString()), "1")
	equal(must(client.Do(ctx, client.B().Del().Key("a", "none").Build()).ToInt64()), 1)
	equal(rueidis.IsRedisNil(client.Do(ctx, client.B().Get().Key("a").Build()).Error()), true)
}

func rueidisCache() {
	reader, writer := must(rueidis.NewClient(option)), must(rueidis.NewClient(option))
	read := func() rueidis.RedisResult {
		return reader.DoCache(ctx, reader.B().Get().Key("a").Cache(), time.Hour)
	}
	for _, value := range []string{"1", "2"} {
		must(writer.Do(ctx, writer.B().Set().Key("a").Value(value).Build()).ToString())
		until(func() bool {
			result := read()
			return must(result.ToString()) == value && result.IsCacheHit()
		})
	}
	must(writer.Do(ctx, writer.B().Del().Key("a").Build()).ToInt64())
	until(func() bool { return rueidis.IsRedisNil(read().Error()) })
}

func rueidisAside() {
	connect := func() rueidisaside.CacheAsideClient {
		return must(rueidisaside.NewClient(rueidisaside.ClientOption{ClientOption: option}))
	}
	get := func(client rueidisaside.CacheAsideClient, loaded string) string {
		load := func(context.Context, string) (string, error) { return loaded, nil }
		return must(client.Get(ctx, time.Hour, "a", load))
	}
	first, second := connect(), connect()
	equal(get(first, "1"), "1")
	equal(get(second, "not loaded"), "1")
	equal(first.Del(ctx, "a"), nil)
	until(func() bool { return get(second, "2") == "2" })
}

func redisRate() {
	limiter := redis_rate.NewLimiter(redis.NewClient(&patient))
	for _, allowed := range []int{1, 1, 0} {
		equal(must(limiter.Allow(ctx, "user", redis_rate.PerHour(2))).Allowed, allowed)
	}
}

func redsyncMutex() {
	locks := redsync.New(goredis.NewPool(redis.NewClient(&patient)))
	hour := redsync.WithExpiry(time.Hour)
	first, second := locks.NewMutex("lock", hour), locks.NewMutex("lock", hour)
	equal(first.Lock(), nil)
	equal(second.TryLock() != nil, true)
	equal(must(first.Extend()), true)
	equal(must(first.Unlock()), true)
	equal(second.TryLock(), nil)
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func equal[T any](actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("got %v, expected %v", actual, expected))
	}
}

func until(condition func() bool) {
	for !condition() {
		time.Sleep(10 * time.Millisecond)
	}
}
