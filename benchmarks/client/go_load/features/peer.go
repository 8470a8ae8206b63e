package main

import (
	"context"
	"crypto/rand"
	"strconv"

	"github.com/redis/rueidis"
)

func peerCalls(address, gcra, unlock string) map[string]call {
	r := must(rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{address}, DisableCache: true}))
	seconds, small := strconv.Itoa(int(ttl.Seconds())), string(smallValue)
	do := func(ctx context.Context, command string, arguments ...string) rueidis.RedisResult {
		return r.Do(ctx, r.B().Arbitrary(command).Args(arguments...).Build())
	}
	number := func(result rueidis.RedisResult) int { return int(must(result.AsInt64())) }
	length := func(result rueidis.RedisResult) int { return len(must(result.ToArray())) }
	get := func(ctx context.Context, in *input) int { return len(must(do(ctx, "GET", in.key).AsBytes())) }
	set := func(ctx context.Context, in *input) int {
		return must(1, do(ctx, "SET", in.key, rueidis.BinaryString(in.value), "EX", seconds).Error())
	}
	scan := func(ctx context.Context, in *input) (keys []string) {
		for cursor := uint64(0); ; {
			found := must(r.Do(ctx, r.B().Scan().Cursor(cursor).Match(in.key+":*").Count(page).Build()).AsScanEntry())
			keys = append(keys, found.Elements...)
			if cursor = found.Cursor; cursor == 0 {
				return keys
			}
		}
	}
	present := func(result rueidis.RedisResult) int {
		return count(must(result.AsStrSlice()), func(value string) bool { return value != "" })
	}
	calls := map[string]call{
		"get": get,
		"set": set,
		"set, if absent": func(ctx context.Context, in *input) int {
			return must(1, do(ctx, "SET", in.key, rueidis.BinaryString(in.value), "EX", seconds, "NX").Error())
		},
		"delete": func(ctx context.Context, in *input) int { return number(do(ctx, "DEL", in.key)) },
		"touch":  func(ctx context.Context, in *input) int { return number(do(ctx, "EXPIRE", in.key, seconds)) },
		"incr":   func(ctx context.Context, in *input) int { return one(number(do(ctx, "INCR", in.key)) > 0) },
		"rate_limit": func(ctx context.Context, in *input) int {
			return number(do(ctx, "EVALSHA", gcra, "1", in.key, "100000", "86400"))
		},
		"lock": func(ctx context.Context, in *input) int {
			token := rand.Text()
			must(0, do(ctx, "SET", in.key, token, "EX", "30", "NX").Error())
			return number(do(ctx, "EVALSHA", unlock, "1", in.key, token))
		},
		"get_or_load": get,
		"get_or_load, a miss": func(ctx context.Context, in *input) int {
			return one(rueidis.IsRedisNil(do(ctx, "GET", in.key).Error())) * set(ctx, in) * in.size
		},
		"get_many": func(ctx context.Context, in *input) int { return present(do(ctx, "MGET", in.keys...)) },
		"set_many": func(ctx context.Context, in *input) int {
			pairs := r.B().Mset().KeyValue()
			for _, key := range in.keys {
				pairs = pairs.KeyValue(key, small)
			}
			return must(in.size, r.Do(ctx, pairs.Build()).Error())
		},
		"delete_many": func(ctx context.Context, in *input) int { return number(do(ctx, "DEL", in.keys...)) },
		"invalidate_tag": func(ctx context.Context, in *input) int {
			return number(do(ctx, "UNLINK", append(must(do(ctx, "SMEMBERS", in.key).AsStrSlice()), in.key)...)) - 1
		},
		"invalidate_prefix": func(ctx context.Context, in *input) int { return number(do(ctx, "UNLINK", scan(ctx, in)...)) },
		"scan":              func(ctx context.Context, in *input) int { return len(scan(ctx, in)) },
		"publish": func(ctx context.Context, in *input) (items int) {
			subscriber, release := r.Dedicate()
			defer release()
			messages := make(chan string, 1)
			subscriber.SetPubSubHooks(rueidis.PubSubHooks{OnMessage: func(m rueidis.PubSubMessage) { messages <- m.Message }})
			must(0, subscriber.Do(ctx, r.B().Subscribe().Channel(in.key).Build()).Error())
			for range in.size {
				items += one(number(do(ctx, "PUBLISH", in.key, small)) > 0 && <-messages == small)
			}
			return items
		},
		"hash.set":  func(ctx context.Context, in *input) int { return number(do(ctx, "HSET", in.key, "new", small)) },
		"hash.get":  func(ctx context.Context, in *input) int { return len(must(do(ctx, "HGET", in.key, member).AsBytes())) },
		"hash.all":  func(ctx context.Context, in *input) int { return len(must(do(ctx, "HGETALL", in.key).AsStrMap())) },
		"list.push": func(ctx context.Context, in *input) int { return number(do(ctx, "RPUSH", in.key, small)) - in.size },
		"list.pop":  func(ctx context.Context, in *input) int { return must(1, do(ctx, "RPOP", in.key).Error()) },
		"list.range": func(ctx context.Context, in *input) int {
			return length(do(ctx, "LRANGE", in.key, "0", strconv.Itoa(in.size/2-1)))
		},
		"unsorted_set.add":      func(ctx context.Context, in *input) int { return number(do(ctx, "SADD", in.key, "new")) },
		"unsorted_set.contains": func(ctx context.Context, in *input) int { return number(do(ctx, "SISMEMBER", in.key, member)) },
		"unsorted_set.members":  func(ctx context.Context, in *input) int { return length(do(ctx, "SMEMBERS", in.key)) },
		"sorted_set.add":        func(ctx context.Context, in *input) int { return number(do(ctx, "ZADD", in.key, "9.5", "new")) },
		"sorted_set.incr": func(ctx context.Context, in *input) int {
			return one(must(do(ctx, "ZINCRBY", in.key, "1", member).AsFloat64()) > 10)
		},
		"sorted_set.range": func(ctx context.Context, in *input) int {
			return length(do(ctx, "ZRANGE", in.key, "0", strconv.Itoa(in.size/2-1), "WITHSCORES"))
		},
		"hash.get_many": func(ctx context.Context, in *input) int {
			return present(do(ctx, "HMGET", append([]string{in.key}, five...)...))
		},
		"hash.incr":                 func(ctx context.Context, in *input) int { return one(number(do(ctx, "HINCRBY", in.key, "n", "1")) > 0) },
		"hash.remove":               func(ctx context.Context, in *input) int { return number(do(ctx, "HDEL", in.key, member)) },
		"hash.size":                 func(ctx context.Context, in *input) int { return number(do(ctx, "HLEN", in.key)) },
		"list.get_or_load":          func(ctx context.Context, in *input) int { return length(do(ctx, "LRANGE", in.key, "0", "9")) },
		"list.size":                 func(ctx context.Context, in *input) int { return number(do(ctx, "LLEN", in.key)) },
		"unsorted_set.remove":       func(ctx context.Context, in *input) int { return number(do(ctx, "SREM", in.key, member)) },
		"unsorted_set.random":       func(ctx context.Context, in *input) int { return length(do(ctx, "SRANDMEMBER", in.key, "1")) },
		"unsorted_set.union":        func(ctx context.Context, in *input) int { return length(do(ctx, "SUNION", in.key, in.twin())) },
		"unsorted_set.intersection": func(ctx context.Context, in *input) int { return length(do(ctx, "SINTER", in.key, in.twin())) },
		"unsorted_set.size":         func(ctx context.Context, in *input) int { return number(do(ctx, "SCARD", in.key)) },
		"sorted_set.remove":         func(ctx context.Context, in *input) int { return number(do(ctx, "ZREM", in.key, member)) },
		"sorted_set.remove_ranks":   func(ctx context.Context, in *input) int { return number(do(ctx, "ZREMRANGEBYRANK", in.key, "0", "4")) },
		"sorted_set.remove_scores":  func(ctx context.Context, in *input) int { return number(do(ctx, "ZREMRANGEBYSCORE", in.key, "0", "4")) },
		"sorted_set.range_by_score": func(ctx context.Context, in *input) int {
			return length(do(ctx, "ZRANGEBYSCORE", in.key, "5", "14", "WITHSCORES"))
		},
		"sorted_set.get_or_load": func(ctx context.Context, in *input) int {
			return length(do(ctx, "ZRANGE", in.key, "0", "9", "WITHSCORES"))
		},
		"sorted_set.scores": func(ctx context.Context, in *input) int {
			return one(must(do(ctx, "ZSCORE", in.key, member).AsFloat64()) == 10)
		},
		"sorted_set.rank":  func(ctx context.Context, in *input) int { return one(number(do(ctx, "ZRANK", in.key, member)) == 10) },
		"sorted_set.count": func(ctx context.Context, in *input) int { return number(do(ctx, "ZCOUNT", in.key, "5", "14")) },
		"sorted_set.size":  func(ctx context.Context, in *input) int { return number(do(ctx, "ZCARD", in.key)) },
		"unsorted_set.contains_many": func(ctx context.Context, in *input) int {
			found := must(do(ctx, "SMISMEMBER", append([]string{in.key}, five...)...).AsIntSlice())
			return count(found, func(each int64) bool { return each == 1 })
		},
		"sorted_set.entries": func(ctx context.Context, in *input) int {
			keys := must(do(ctx, "ZREVRANGE", in.key, "0", "9").AsStrSlice())
			for index, each := range keys {
				keys[index] = in.key + each
			}
			return present(do(ctx, "MGET", keys...))
		},
	}
	calls["get_or_load_many"], calls["hash.get_or_load"] = calls["get_many"], calls["hash.all"]
	calls["unsorted_set.get_or_load"] = calls["unsorted_set.members"]
	return calls
}
