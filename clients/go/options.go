package cacheservice

import (
	"cmp"
	"math"
	"math/bits"
	"strings"
	"sync"
	"time"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

const (
	maxTags     = 16
	maxTagBytes = 128
	maxTTL      = 10 * 365 * 24 * time.Hour
)

// An Option describes an entry that is written or loaded, or changes a call. A call refuses those that do not apply to it.
// Durations are a millisecond to ten years, and are rounded up to milliseconds. Without an option, or with 0, the
// namespace's setting applies.
type Option func(*options)

type options struct {
	given                               optionSet
	err                                 error // An option's argument is invalid.
	ttl, stale, staleIfError, absentTTL time.Duration
	tags                                []string
	version                             uint64
	inBackground                        bool

	// Only for collections.
	fieldTTL, wait                      time.Duration
	idempotencyKey                      []byte
	initial                             int64
	keepNewest, keepHighest, keepLowest uint32
	rule                                pb.ScoreRule

	// What the client adds for a load.
	isCollection bool
	first        *firstReading
	part         *queryPart
}

// optionSet has a bit for each option.
type optionSet uint32

const (
	ttl optionSet = 1 << iota
	stale
	staleIfError
	absentTTL
	tags
	inBackground
	ifAbsent
	ifPresent
	ifVersion
	renew
	idempotencyKey
	fieldTTL
	initial
	atFront
	waitFor
	keepNewest
	keepHighest
	keepLowest
	highestFirst
	lowestFirst
	onlyIf
	withValues

	conditions         = ifAbsent | ifPresent | ifVersion
	ofSets             = ttl | stale | staleIfError | tags | conditions
	ofLoads            = ttl | stale | staleIfError | tags | absentTTL | inBackground
	ofCollectionWrites = ttl | renew | tags | ifPresent | ifVersion | idempotencyKey
	ofCollectionLoads  = ttl | tags
)

var optionNames = strings.Fields(`TTL Stale StaleIfError AbsentTTL Tags InBackground IfAbsent IfPresent IfVersion Renew IdempotencyKey
	FieldTTL Initial AtFront WaitFor KeepNewest KeepHighest KeepLowest HighestFirst LowestFirst OnlyIf WithValues`)

func (s optionSet) String() string {
	var names []string
	for i, name := range optionNames {
		if s&(1<<i) != 0 {
			names = append(names, name)
		}
	}
	return strings.Join(names, ", ")
}

// has reports whether any of these options was given.
func (o *options) has(some optionSet) bool { return o.given&some != 0 }

// period notes an option whose duration of 0 means nothing.
func (o *options) period(option optionSet, d time.Duration) time.Duration {
	if d != 0 {
		o.given |= option
	}
	if !isDuration(d) {
		o.err = checkDuration(option.String(), d)
	}
	return d
}

// TTL is the time for which the entry is fresh. If the namespace has no default, 0 means for ever, and a loaded value
// without this option gets about a day.
func TTL(d time.Duration) Option {
	return func(o *options) { o.ttl = o.period(ttl, d); o.given |= ttl }
}

// Stale is the time after the TTL during which the entry is still served, while GetOrLoad refreshes it.
func Stale(d time.Duration) Option { return func(o *options) { o.stale = o.period(stale, d) } }

// StaleIfError is the time after the TTL during which GetOrLoad returns the old value during an outage.
func StaleIfError(d time.Duration) Option {
	return func(o *options) { o.staleIfError = o.period(staleIfError, d) }
}

// AbsentTTL is the time for which GetOrLoad caches that the loader returned [ErrNotFound].
func AbsentTTL(d time.Duration) Option {
	return func(o *options) { o.absentTTL = o.period(absentTTL, d) }
}

// Tags are labels for [Client.InvalidateTag]: at most 16, of 1 to 128 bytes each.
func Tags(labels ...string) Option {
	return func(o *options) {
		for _, tag := range labels {
			o.tags = append(o.tags, strings.Clone(tag))
			o.given |= tags
		}
	}
}

// InBackground lets the loader of a GetOrLoad outlive its call, in a goroutine of its own. No caller then waits for a
// refresh, and a load goes on if its caller gives up, unless it cannot be stored and no other caller waits for it. The
// loader must use nothing that belongs to the request, and its context has none of the caller's values but the trace.
//
// With [Tenants], it also has the values that Tenants.Current reads, so the loader's queries find the caller's tenant.
// If one of them contains a pointer, slice, map or interface, a later request may change it, so this option is ignored.
func InBackground() Option {
	return func(o *options) { o.inBackground = true; o.given |= inBackground }
}

// IfAbsent makes Set fail with [ErrConflict] if the key has an entry. See also [Hash.Set].
func IfAbsent() Option { return func(o *options) { o.given |= ifAbsent } }

// IfPresent makes a write fail with [ErrConflict] unless the key has an entry.
func IfPresent() Option { return func(o *options) { o.given |= ifPresent } }

// IfVersion makes a write fail with [ErrConflict] unless the entry has this version. Only for a collection may it be 0,
// which means that there is none.
func IfVersion(version uint64) Option {
	return func(o *options) { o.given |= ifVersion; o.version = version }
}

// spareOptions saves the hits of the near cache an allocation. They parse their options only to check them.
var spareOptions = sync.Pool{New: func() any { return new(options) }}

func (o *options) recycle() {
	*o = options{}
	spareOptions.Put(o)
}

// parseOptions refuses all but the allowed options. Its result is never nil.
func parseOptions(list []Option, allowed optionSet) (*options, error) {
	o := spareOptions.Get().(*options)
	for _, apply := range list {
		if apply == nil {
			return o, invalid("option", "an Option", "nil")
		}
		apply(o)
	}
	switch {
	case o.has(^allowed):
		return o, invalid("options", "among "+allowed.String()+" in this call", o.given&^allowed)
	case len(o.tags) > maxTags:
		return o, invalid("tags", "at most 16", len(o.tags))
	case allowed == ofSets && bits.OnesCount32(uint32(o.given&conditions)) > 1:
		return o, invalid("conditions", "at most 1", o.given&conditions)
	}
	return o, o.err
}

// storedEntry returns the stored forms of an entry's key and tags.
func storedEntry(scope Scope, key string, tags []string) (stored string, storedTags []string, err error) {
	stored, storedTags, err = scope.Entry(key, tags)
	for i := 0; i < len(storedTags) && err == nil; i++ {
		err = checkText("tag", storedTags[i], maxTagBytes)
	}
	return stored, storedTags, err
}

// enterLoad is like storedEntry for a load. If that lacks a tenant, it keeps its key and has no tags.
func enterLoad(scope Scope, key string, tags []string, hasLoader bool) (stored string, storedTags []string, lacksTenant bool, err error) {
	if stored, lacksTenant = key, scope.LacksTenant(key); !lacksTenant {
		stored, storedTags, err = storedEntry(scope, key, tags)
	}
	if err = cmp.Or(err, checkText("key", stored, maxKeyBytes)); err == nil && !hasLoader {
		err = invalid("loader", "a function", "nil")
	}
	return stored, storedTags, lacksTenant, err
}

func isDuration(d time.Duration) bool { return d == 0 || time.Millisecond <= d && d <= maxTTL }

// checkDuration refuses less than a millisecond, which is a number of seconds or milliseconds that lacks its unit.
func checkDuration(field string, d time.Duration) error {
	if !isDuration(d) {
		return invalid(field, "0, or a time.Duration of a millisecond to ten years, such as 60*time.Second", d)
	}
	return nil
}

func (o *options) request(key string, value []byte) *driver.SetRequest {
	request := &driver.SetRequest{
		Key: strings.Clone(key), Value: value, Tags: o.tags,
		TtlSeconds: seconds(o.ttl), StaleSeconds: seconds(o.stale), StaleIfErrorSeconds: seconds(o.staleIfError),
	}
	switch {
	case o.has(ifAbsent):
		request.Condition = &driver.SetRequest_IfAbsent{IfAbsent: true}
	case o.has(ifPresent):
		request.Condition = &driver.SetRequest_IfPresent{IfPresent: true}
	case o.has(ifVersion):
		request.Condition = &driver.SetRequest_IfVersion{IfVersion: o.version}
	}
	return request
}

// seconds rounds up to milliseconds, because 0 would mean no expiry.
func seconds(d time.Duration) float64 {
	if d <= 0 {
		return d.Seconds()
	}
	return float64((d-1).Milliseconds()+1) / 1_000
}

func duration(seconds float64) time.Duration {
	return time.Duration(math.Round(seconds*1_000)) * time.Millisecond
}

func milliseconds(seconds float64) uint64 { return uint64(duration(seconds).Milliseconds()) }
