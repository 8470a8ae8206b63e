package main

import (
	"context"
	"time"

	"cacheservice"
)

func clientCalls(address string) map[string]call {
	c := must(cacheservice.New(cacheservice.Config{Addresses: []string{address}, Timeout: time.Minute}))
	expiring, limit := cacheservice.TTL(ttl), cacheservice.Limit{Rate: 100_000, Period: 24 * time.Hour}
	load := func(ctx context.Context, key string, value []byte) int {
		return len(must(c.GetOrLoad(ctx, key, func(context.Context) ([]byte, error) { return value, nil }, expiring)))
	}
	return map[string]call{
		"get": func(ctx context.Context, in *input) int { return len(must(c.Get(ctx, in.key))) },
		"set": func(ctx context.Context, in *input) int {
			return one(must(c.Set(ctx, in.key, in.value, expiring)) != 0)
		},
		"set, if absent": func(ctx context.Context, in *input) int {
			return one(must(c.Set(ctx, in.key, in.value, expiring, cacheservice.IfAbsent())) != 0)
		},
		"delete":     func(ctx context.Context, in *input) int { return one(must(c.Delete(ctx, in.key))) },
		"touch":      func(ctx context.Context, in *input) int { return one(must(c.Touch(ctx, in.key, ttl))) },
		"incr":       func(ctx context.Context, in *input) int { return one(must(c.Increment(ctx, in.key, 1, 0)) > 0) },
		"rate_limit": func(ctx context.Context, in *input) int { return one(must(c.RateLimit(ctx, in.key, limit, 1)).Allowed) },
		"lock": func(ctx context.Context, in *input) int {
			return must(1, must(c.TryLock(ctx, in.key, 30*time.Second)).Unlock(ctx))
		},
		"get_or_load":         func(ctx context.Context, in *input) int { return load(ctx, in.key, nil) },
		"get_or_load, a miss": func(ctx context.Context, in *input) int { return load(ctx, in.key, in.value) },
		"get_many":            func(ctx context.Context, in *input) int { return len(must(c.GetMany(ctx, in.keys...))) },
		"set_many":            func(ctx context.Context, in *input) int { return must(in.size, c.SetMany(ctx, in.entries)) },
		"delete_many":         func(ctx context.Context, in *input) int { return must(c.DeleteMany(ctx, in.keys...)) },
		"invalidate_tag":      func(ctx context.Context, in *input) int { return must(c.InvalidateTag(ctx, in.key)) },
		"invalidate_prefix":   func(ctx context.Context, in *input) int { return must(c.InvalidatePrefix(ctx, in.key+":")) },
	}
}
