package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"log"
	"maps"
	"math"
	"strings"

	"cacheservice"
)

type object = map[string]json.RawMessage

type collectionArguments struct {
	Fields         object
	Elements       []json.RawMessage
	Names, Members []string
	Member         string
	Scores         map[string]float64
	First, Offset  int
	Count          *int
	Low, High      *float64
	Renew          bool

	Initial        *int64 `json:"initial,string"`
	FieldTTL       int    `json:"field_ttl_ms"`
	IdempotencyKey string `json:"idempotency_key"`
	OnlyIf         string `json:"only_if"`
	AtFront        bool   `json:"at_front"`
	HighestFirst   *bool  `json:"highest_first"`
	KeepNewest     int    `json:"keep_newest"`
	KeepHighest    int    `json:"keep_highest"`
	KeepLowest     int    `json:"keep_lowest"`
}

func (r request) collectionOptions() (options []cacheservice.Option) {
	add := func(isGiven bool, option cacheservice.Option) {
		if isGiven {
			options = append(options, option)
		}
	}
	rules := map[string]cacheservice.ScoreRule{
		"absent": cacheservice.Absent, "present": cacheservice.Present, "greater": cacheservice.Greater, "less": cacheservice.Less,
	}
	add(r.Renew, cacheservice.Renew())
	add(r.Initial != nil, cacheservice.Initial(or(r.Initial, 0)))
	add(r.FieldTTL != 0, cacheservice.FieldTTL(ms(r.FieldTTL)))
	add(r.IdempotencyKey != "", cacheservice.IdempotencyKey(r.IdempotencyKey))
	add(r.OnlyIf != "", cacheservice.OnlyIf(rules[r.OnlyIf]))
	add(r.AtFront, cacheservice.AtFront())
	add(r.Timeout != 0, cacheservice.WaitFor(ms(r.Timeout)))
	add(or(r.HighestFirst, false), cacheservice.HighestFirst())
	add(strings.HasSuffix(r.Op, ".entries") && !or(r.HighestFirst, true), cacheservice.LowestFirst())
	add(r.KeepNewest != 0, cacheservice.KeepNewest(r.KeepNewest))
	add(r.KeepHighest != 0, cacheservice.KeepHighest(r.KeepHighest))
	add(r.KeepLowest != 0, cacheservice.KeepLowest(r.KeepLowest))
	return options
}

func (a *adapter) onCollection(ctx context.Context, r request) (any, error) {
	client := a.client.Load()
	cache, options := cacheservice.Typed[json.RawMessage](client), r.options()
	hash, values, set, sorted := cache.Hash(r.Key), cache.List(r.Key), client.UnsortedSet[string](r.Key), client.SortedSet[string](r.Key)
	count, low, high := or(r.Count, cacheservice.All), or(r.Low, math.Inf(-1)), or(r.High, math.Inf(1))
	switch r.Op {
	case "hash.set":
		return written(hash.Set(ctx, r.Fields, options...))
	case "hash.incr":
		sum, err := hash.Increment(ctx, r.Name, must(r.Delta.Int64()), options...)
		return writtenWith(sum.Write, err, map[string]any{"value": fmt.Sprint(sum.Value)})
	case "hash.remove":
		return written(hash.Remove(ctx, r.Names, options...))
	case "hash.get":
		value, err := hash.Get(ctx, r.Name)
		return value, unlessUndecodable(err)
	case "hash.get_many":
		fields, err := hash.GetMany(ctx, r.Names...)
		return fields, unlessUndecodable(err)
	case "hash.all":
		return hash.All(ctx)
	case "hash.get_or_load":
		fields, err := hash.GetOrLoad(ctx, loaderOf[object](a, r.ID), options...)
		return maps.Collect(maps.All(fields)), err
	case "hash.iterate":
		return collect(hash.Iterate(ctx), func(f cacheservice.Field[json.RawMessage]) any { return []any{f.Name, f.Value} })
	case "hash.size":
		return hash.Size(ctx)

	case "list.push":
		return written(values.Push(ctx, r.Elements, options...))
	case "list.pop":
		popped, err := values.Pop(ctx, or(r.Count, 1), options...)
		return writtenWith(popped.Write, err, map[string]any{"elements": list(popped.Elements)})
	case "list.range":
		return listed(values.Range(ctx, r.First, count))
	case "list.get_or_load":
		return listed(values.GetOrLoad(ctx, r.First, count, loaderOf[[]json.RawMessage](a, r.ID), options...))
	case "list.iterate":
		return collect(values.Iterate(ctx), func(element json.RawMessage) any { return element })
	case "list.size":
		return values.Size(ctx)

	case "unsorted_set.add":
		return written(set.Add(ctx, r.Members, options...))
	case "unsorted_set.remove":
		return written(set.Remove(ctx, r.Members, options...))
	case "unsorted_set.contains":
		return set.Contains(ctx, r.Member)
	case "unsorted_set.contains_many":
		return listed(set.ContainsMany(ctx, r.Members...))
	case "unsorted_set.members":
		return listed(set.Members(ctx))
	case "unsorted_set.random":
		return listed(set.Random(ctx, count))
	case "unsorted_set.union":
		return listed(set.Union(ctx, r.Keys...))
	case "unsorted_set.intersection":
		return listed(set.Intersection(ctx, r.Keys...))
	case "unsorted_set.get_or_load":
		return listed(set.GetOrLoad(ctx, loaderOf[[]string](a, r.ID), options...))
	case "unsorted_set.iterate":
		return collect(set.Iterate(ctx), func(member string) any { return member })
	case "unsorted_set.size":
		return set.Size(ctx)

	case "sorted_set.add":
		return written(sorted.Add(ctx, r.Scores, options...))
	case "sorted_set.incr":
		sum, err := sorted.Increment(ctx, r.Member, must(r.Delta.Float64()), options...)
		return writtenWith(sum.Write, err, map[string]any{"value": sum.Value})
	case "sorted_set.remove":
		return written(sorted.Remove(ctx, r.Members, options...))
	case "sorted_set.remove_ranks":
		return written(sorted.RemoveRanks(ctx, r.First, count, options...))
	case "sorted_set.remove_scores":
		return written(sorted.RemoveScores(ctx, low, high, options...))
	case "sorted_set.range":
		return pairs(sorted.Range(ctx, r.First, count, options...))
	case "sorted_set.range_by_score":
		return pairs(sorted.RangeByScore(ctx, low, high, r.Offset, count, options...))
	case "sorted_set.entries":
		entries, err := sorted.Entries(ctx, cache, r.Prefix, r.First, count, options...)
		posts := []any{}
		for _, each := range entries {
			posts = append(posts, []any{each.Member, each.Value})
		}
		return posts, err
	case "sorted_set.scores":
		return sorted.Scores(ctx, r.Members...)
	case "sorted_set.rank":
		return sorted.Rank(ctx, r.Member, options...)
	case "sorted_set.count":
		return sorted.Count(ctx, low, high)
	case "sorted_set.get_or_load":
		return pairs(sorted.GetOrLoad(ctx, r.First, count, loaderOf[map[string]float64](a, r.ID), options...))
	case "sorted_set.iterate":
		return collect(sorted.Iterate(ctx), pair)
	case "sorted_set.size":
		return sorted.Size(ctx)
	}
	panic("unknown op " + r.Op)
}

// loaderOf returns a loader whose result is the runner's value as a T.
func loaderOf[T any](a *adapter, id int, keys ...string) cacheservice.Loader[T] {
	return func(ctx context.Context) (value T, err error) {
		data, err := a.load(ctx, cacheservice.Typed[json.RawMessage](a.client.Load()), id, keys...)
		if err == nil {
			value = parse[T](data)
		}
		return value, err
	}
}

func written(w cacheservice.Write, err error) (any, error) { return writtenWith(w, err, nil) }

func writtenWith(w cacheservice.Write, err error, more map[string]any) (any, error) {
	result := map[string]any{
		"done": err == nil, "version": fmt.Sprint(w.Version), "size": w.Size, "added": w.Added, "changed": w.Changed, "removed": w.Removed,
	}
	if maps.Copy(result, more); err == cacheservice.ErrConflict {
		return result, nil
	}
	return result, err
}

// unlessUndecodable gives the runner the miss that other clients report.
func unlessUndecodable(err error) error {
	if errors.Is(err, cacheservice.ErrUndecodable) {
		return nil
	}
	return err
}

func pair(each cacheservice.Scored[string]) any { return []any{each.Member, each.Score} }

func pairs(scored []cacheservice.Scored[string], err error) (any, error) {
	all := []any{}
	for _, each := range scored {
		all = append(all, pair(each))
	}
	return all, err
}

func collect[T any](items iter.Seq2[T, error], asJSON func(T) any) (any, error) {
	all := []any{}
	for item, err := range items {
		if err != nil {
			return nil, err
		}
		all = append(all, asJSON(item))
	}
	return all, nil
}

// list keeps a nil slice from becoming null.
func list[T any](items []T) []T { return append([]T{}, items...) }

func listed[T any](items []T, err error) (any, error) { return list(items), err }

func or[T any](given *T, otherwise T) T {
	if given == nil {
		return otherwise
	}
	return *given
}

func parse[T any](data []byte) (value T) {
	err := json.Unmarshal(data, &value)
	return must(value, err)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
