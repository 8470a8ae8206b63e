package main

import (
	"context"
	"maps"
	"time"

	"cacheservice"
)

func clientCalls(address string) map[string]call {
	c := must(cacheservice.New(cacheservice.Config{Addresses: []string{address}, Timeout: time.Minute}))
	expiring, limit := cacheservice.TTL(ttl), cacheservice.Limit{Rate: 100_000, Period: 24 * time.Hour}
	load := func(ctx context.Context, key string, value []byte) int {
		return len(must(c.GetOrLoad(ctx, key, func(context.Context) ([]byte, error) { return value, nil }, expiring)))
	}
	calls := map[string]call{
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
		"get_or_load_many": func(ctx context.Context, in *input) int {
			return len(must(c.GetOrLoadMany(ctx, in.keys, func(context.Context, []string) (map[string][]byte, error) { return nil, nil }, expiring)))
		},
		"scan": func(ctx context.Context, in *input) (items int) {
			for _, err := range c.Scan(ctx, in.key+":") {
				items += must(1, err)
			}
			return items
		},
		"publish": func(ctx context.Context, in *input) (items int) {
			messages := must(c.Subscribe(ctx, in.key))
			defer messages.Close()
			for range in.size {
				items += one(must(c.Publish(ctx, in.key, smallValue)) > 0 && len(must(messages.Receive(ctx))) > 0)
			}
			return items
		},
	}
	maps.Copy(calls, collectionCalls(c))
	return calls
}

// unused is the loader of a read that must hit. Its empty result fails the row.
func unused[T any](context.Context) (none T, _ error) { return none, nil }

func collectionCalls(c *cacheservice.Client) map[string]call {
	set := func(in *input) cacheservice.UnsortedSet[string] { return c.UnsortedSet[string](in.key) }
	sorted := func(in *input) cacheservice.SortedSet[string] { return c.SortedSet[string](in.key) }
	return map[string]call{
		"hash.set": func(ctx context.Context, in *input) int {
			return must(c.Hash(in.key).Set(ctx, map[string][]byte{"new": smallValue})).Added
		},
		"hash.get":         func(ctx context.Context, in *input) int { return len(must(c.Hash(in.key).Get(ctx, member))) },
		"hash.get_many":    func(ctx context.Context, in *input) int { return len(must(c.Hash(in.key).GetMany(ctx, five...))) },
		"hash.all":         func(ctx context.Context, in *input) int { return len(must(c.Hash(in.key).All(ctx))) },
		"hash.get_or_load": func(ctx context.Context, in *input) int { return len(must(c.Hash(in.key).GetOrLoad(ctx, unused))) },
		"hash.incr": func(ctx context.Context, in *input) int {
			return one(must(c.Hash(in.key).Increment(ctx, "n", 1)).Value > 0)
		},
		"hash.remove": func(ctx context.Context, in *input) int {
			return must(c.Hash(in.key).Remove(ctx, []string{member})).Removed
		},
		"hash.size": func(ctx context.Context, in *input) int { return must(c.Hash(in.key).Size(ctx)) },

		"list.push": func(ctx context.Context, in *input) int {
			return must(c.List(in.key).Push(ctx, [][]byte{smallValue})).Size - in.size
		},
		"list.pop":   func(ctx context.Context, in *input) int { return len(must(c.List(in.key).Pop(ctx, 1)).Elements) },
		"list.range": func(ctx context.Context, in *input) int { return len(must(c.List(in.key).Range(ctx, 0, in.size/2))) },
		"list.get_or_load": func(ctx context.Context, in *input) int {
			return len(must(c.List(in.key).GetOrLoad(ctx, 0, 10, unused)))
		},
		"list.size": func(ctx context.Context, in *input) int { return must(c.List(in.key).Size(ctx)) },

		"unsorted_set.add":           func(ctx context.Context, in *input) int { return must(set(in).Add(ctx, []string{"new"})).Added },
		"unsorted_set.remove":        func(ctx context.Context, in *input) int { return must(set(in).Remove(ctx, []string{member})).Removed },
		"unsorted_set.contains":      func(ctx context.Context, in *input) int { return one(must(set(in).Contains(ctx, member))) },
		"unsorted_set.contains_many": func(ctx context.Context, in *input) int { return len(must(set(in).ContainsMany(ctx, five...))) },
		"unsorted_set.members":       func(ctx context.Context, in *input) int { return len(must(set(in).Members(ctx))) },
		"unsorted_set.get_or_load":   func(ctx context.Context, in *input) int { return len(must(set(in).GetOrLoad(ctx, unused))) },
		"unsorted_set.random":        func(ctx context.Context, in *input) int { return len(must(set(in).Random(ctx, 1))) },
		"unsorted_set.union":         func(ctx context.Context, in *input) int { return len(must(set(in).Union(ctx, in.twin()))) },
		"unsorted_set.intersection":  func(ctx context.Context, in *input) int { return len(must(set(in).Intersection(ctx, in.twin()))) },
		"unsorted_set.size":          func(ctx context.Context, in *input) int { return must(set(in).Size(ctx)) },

		"sorted_set.add": func(ctx context.Context, in *input) int {
			return must(sorted(in).Add(ctx, map[string]float64{"new": 9.5})).Added
		},
		"sorted_set.incr": func(ctx context.Context, in *input) int {
			return one(must(sorted(in).Increment(ctx, member, 1)).Value > 10)
		},
		"sorted_set.remove": func(ctx context.Context, in *input) int {
			return must(sorted(in).Remove(ctx, []string{member})).Removed
		},
		"sorted_set.remove_ranks":  func(ctx context.Context, in *input) int { return must(sorted(in).RemoveRanks(ctx, 0, 5)).Removed },
		"sorted_set.remove_scores": func(ctx context.Context, in *input) int { return must(sorted(in).RemoveScores(ctx, 0, 4)).Removed },
		"sorted_set.range":         func(ctx context.Context, in *input) int { return len(must(sorted(in).Range(ctx, 0, in.size/2))) },
		"sorted_set.range_by_score": func(ctx context.Context, in *input) int {
			return len(must(sorted(in).RangeByScore(ctx, 5, 14, 0, cacheservice.All)))
		},
		"sorted_set.entries": func(ctx context.Context, in *input) int {
			posts := must(sorted(in).Entries(ctx, c.Cache, in.key, 0, 10))
			return count(posts, func(post cacheservice.MemberEntry[string, []byte]) bool { return post.Found })
		},
		"sorted_set.get_or_load": func(ctx context.Context, in *input) int { return len(must(sorted(in).GetOrLoad(ctx, 0, 10, unused))) },
		"sorted_set.scores":      func(ctx context.Context, in *input) int { return len(must(sorted(in).Scores(ctx, member))) },
		"sorted_set.rank":        func(ctx context.Context, in *input) int { return one(must(sorted(in).Rank(ctx, member)) == 10) },
		"sorted_set.count":       func(ctx context.Context, in *input) int { return must(sorted(in).Count(ctx, 5, 14)) },
		"sorted_set.size":        func(ctx context.Context, in *input) int { return must(sorted(in).Size(ctx)) },
	}
}
