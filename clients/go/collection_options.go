package cacheservice

import (
	"math"
	"time"

	pb "cacheservice/v1"
)

// Renew restarts a collection's time to live with this write. Otherwise [TTL] holds only for a collection that is new or
// has none. It needs a TTL, unless the namespace has a default.
func Renew() Option { return func(o *options) { o.given |= renew } }

// IdempotencyKey names a write of a collection with 1 to 64 bytes, so that the application can repeat it. The cluster
// ignores a duplicate of the collection's last 1,000 names, for a minute.
func IdempotencyKey(name string) Option {
	return func(o *options) {
		o.given |= idempotencyKey
		if o.idempotencyKey = []byte(name); name == "" {
			o.err = invalid("IdempotencyKey", "1 to 64 bytes", name)
		}
	}
}

// FieldTTL removes the fields of a [Hash.Set] alone after this time. A strict namespace refuses it.
func FieldTTL(d time.Duration) Option {
	return func(o *options) { o.fieldTTL = o.period(fieldTTL, d) }
}

// Initial is the value from which [Hash.Increment] starts a counter that is missing.
func Initial(n int64) Option { return func(o *options) { o.given |= initial; o.initial = n } }

// AtFront makes [List.Push] and [List.Pop] work at the front instead of the end.
func AtFront() Option { return func(o *options) { o.given |= atFront } }

// WaitFor makes [List.Pop] wait up to this time for an element. Callers are served in the order in which they came.
func WaitFor(d time.Duration) Option { return func(o *options) { o.wait = o.period(waitFor, d) } }

// KeepNewest trims a list to n elements after [List.Push], from the other end. With 0, it keeps all.
func KeepNewest(n int) Option {
	return func(o *options) { o.keepNewest = o.length(keepNewest, n) }
}

// KeepHighest trims a sorted set to the n members with the highest scores after an addition. With 0, it keeps all.
func KeepHighest(n int) Option {
	return func(o *options) { o.keepHighest = o.length(keepHighest, n) }
}

// KeepLowest is like [KeepHighest] for the lowest scores.
func KeepLowest(n int) Option {
	return func(o *options) { o.keepLowest = o.length(keepLowest, n) }
}

func (o *options) length(option optionSet, n int) uint32 {
	o.given |= option
	if err := checkRange(option.String(), n, 0, math.MaxUint32); err != nil {
		o.err = err
	}
	return uint32(n)
}

// HighestFirst orders and ranks the members of a sorted set from the highest score.
func HighestFirst() Option { return func(o *options) { o.given |= highestFirst } }

// LowestFirst makes [SortedSet.Entries] begin at the lowest score.
func LowestFirst() Option { return func(o *options) { o.given |= lowestFirst } }

// A ScoreRule says which scores [SortedSet.Add] writes.
type ScoreRule int32

// The rules for [OnlyIf].
const (
	Absent  = ScoreRule(pb.ScoreRule_SCORE_RULE_IF_ABSENT)  // Only adds members.
	Present = ScoreRule(pb.ScoreRule_SCORE_RULE_IF_PRESENT) // Only updates members.
	Greater = ScoreRule(pb.ScoreRule_SCORE_RULE_IF_GREATER) // Adds members, and raises scores.
	Less    = ScoreRule(pb.ScoreRule_SCORE_RULE_IF_LESS)    // Adds members, and lowers scores.
)

// OnlyIf applies a rule to each member of a [SortedSet.Add].
func OnlyIf(rule ScoreRule) Option {
	return func(o *options) { o.given |= onlyIf; o.rule = pb.ScoreRule(rule) }
}
