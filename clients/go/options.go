package cacheservice

import (
	"math"
	"strings"
	"sync"
	"time"

	driver "cacheservice/driver/v1"
)

const (
	maxTags     = 16
	maxTagBytes = 128
	maxTTL      = 10 * 365 * 24 * time.Hour
)

// An Option describes an entry that is written or loaded. Durations are a millisecond to ten years, and are rounded up
// to milliseconds. Without an option, or with 0, the namespace's setting applies.
type Option func(*options)

type options struct {
	ttl, stale, staleIfError, absentTTL time.Duration
	tags                                []string
	conditions                          []func(*driver.SetRequest)
	inBackground, hasTTL                bool
}

// TTL is the time for which the entry is fresh. If the namespace has no default, 0 means for ever, and a loaded value
// without this option gets about a day.
func TTL(d time.Duration) Option { return func(o *options) { o.ttl, o.hasTTL = d, true } }

// Stale is the time after the TTL during which the entry is still served, while GetOrLoad refreshes it.
func Stale(d time.Duration) Option { return func(o *options) { o.stale = d } }

// StaleIfError is the time after the TTL during which GetOrLoad returns the old value during an outage.
func StaleIfError(d time.Duration) Option { return func(o *options) { o.staleIfError = d } }

// AbsentTTL is the time for which GetOrLoad caches that the loader returned [ErrNotFound].
func AbsentTTL(d time.Duration) Option { return func(o *options) { o.absentTTL = d } }

// Tags are labels for [Client.InvalidateTag]: at most 16, of 1 to 128 bytes each.
func Tags(tags ...string) Option {
	return func(o *options) {
		for _, tag := range tags {
			o.tags = append(o.tags, strings.Clone(tag))
		}
	}
}

// InBackground lets the loader of a GetOrLoad outlive its call, in a goroutine of its own. No caller then waits for a
// refresh, and a load goes on if its caller gives up, unless it cannot be stored and no other caller waits for it. The
// loader must use nothing that belongs to the request, and its context has none of the caller's values but the trace.
//
// With [Tenants], it also has the values that Tenants.Current reads, so the loader's queries find the caller's tenant.
// If one of them contains a pointer, slice, map or interface, a later request may change it, so this option is ignored.
func InBackground() Option { return func(o *options) { o.inBackground = true } }

// IfAbsent makes Set fail with [ErrConflict] if the key has an entry.
func IfAbsent() Option {
	return condition(func(r *driver.SetRequest) { r.Condition = &driver.SetRequest_IfAbsent{IfAbsent: true} })
}

// IfPresent makes Set fail with [ErrConflict] unless the key has an entry.
func IfPresent() Option {
	return condition(func(r *driver.SetRequest) { r.Condition = &driver.SetRequest_IfPresent{IfPresent: true} })
}

// IfVersion makes Set fail with [ErrConflict] unless the entry has this version, which must not be 0.
func IfVersion(version uint64) Option {
	return condition(func(r *driver.SetRequest) { r.Condition = &driver.SetRequest_IfVersion{IfVersion: version} })
}

func condition(apply func(*driver.SetRequest)) Option {
	return func(o *options) { o.conditions = append(o.conditions, apply) }
}

// spareOptions saves the hits of the near cache an allocation. They parse their options only to check them.
var spareOptions = sync.Pool{New: func() any { return new(options) }}

func (o *options) recycle() {
	*o = options{}
	spareOptions.Put(o)
}

func parseOptions(list []Option) (*options, error) {
	o := spareOptions.Get().(*options)
	for _, apply := range list {
		if apply == nil {
			return nil, invalid("option", "an Option", "nil")
		}
		apply(o)
	}
	for i, d := range []time.Duration{o.ttl, o.stale, o.staleIfError, o.absentTTL} {
		if err := checkDuration([]string{"TTL", "Stale", "StaleIfError", "AbsentTTL"}[i], d); err != nil {
			return nil, err
		}
	}
	switch {
	case len(o.tags) > maxTags:
		return nil, invalid("tags", "at most 16", len(o.tags))
	case len(o.conditions) > 1:
		return nil, invalid("conditions", "at most 1", len(o.conditions))
	}
	return o, nil
}

// enter returns the stored form of an entry's key, and gives the options that of its tags.
func (o *options) enter(scope Scope, key string) (stored string, err error) {
	stored, o.tags, err = scope.Entry(key, o.tags)
	for i := 0; i < len(o.tags) && err == nil; i++ {
		err = checkText("tag", o.tags[i], maxTagBytes)
	}
	return stored, err
}

// parseWriteOptions refuses the options that only GetOrLoad has.
func parseWriteOptions(list []Option) (*options, error) {
	o, err := parseOptions(list)
	if err == nil && (o.absentTTL != 0 || o.inBackground) {
		return nil, invalid("options", "without AbsentTTL and InBackground, which are for GetOrLoad", "one of them")
	}
	return o, err
}

// checkDuration refuses less than a millisecond, which is a number of seconds or milliseconds that lacks its unit.
func checkDuration(field string, d time.Duration) error {
	if d != 0 && (d < time.Millisecond || d > maxTTL) {
		return invalid(field, "0, or a time.Duration of a millisecond to ten years, such as 60*time.Second", d)
	}
	return nil
}

func (o *options) request(key string, value []byte) *driver.SetRequest {
	request := &driver.SetRequest{
		Key: strings.Clone(key), Value: value, Tags: o.tags,
		TtlSeconds: seconds(o.ttl), StaleSeconds: seconds(o.stale), StaleIfErrorSeconds: seconds(o.staleIfError),
	}
	for _, apply := range o.conditions {
		apply(request)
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
