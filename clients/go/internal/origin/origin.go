// Package origin limits how many loads run at a time on the database or service behind the cache.
// docs/design/loading.md has the rule and its reasons.
package origin

import (
	"math"
	"slices"
	"time"
)

// The nodes' default slow_failure_seconds and lease_seconds, for loads without a lease.
const (
	SlowFailure  = 500 * time.Millisecond
	OverdueAfter = 10 * time.Second
)

const (
	burst   = 500 * time.Millisecond // Loading time that a share below one can save up.
	maxRest = 10 * time.Second
)

// Unlimited is the limit that queues nobody.
var Unlimited = math.Inf(1)

// Permit is a load that has been admitted.
type Permit struct{ began time.Time }

// Origin has one client's permits. Call Configure first. It is not safe for concurrent use.
type Origin struct {
	share      float64   // Below 1, it is one permit for that part of the time.
	permits    []*Permit // The oldest first.
	restsUntil time.Time
}

// Configure sets the share of one of so many clients. The limit 0 means none.
func (o *Origin) Configure(limit, clients uint32) {
	switch o.share = float64(limit) / float64(max(1, clients)); {
	case limit == 0:
		o.share = Unlimited
	case o.share > 1:
		o.share = math.Floor(o.share)
	}
}

// Limit returns what the running loads must be below for another to begin.
func (o *Origin) Limit() float64 { return o.share }

// Begin returns a permit for a load, or nil if it is queued.
func (o *Origin) Begin(now time.Time) *Permit {
	for len(o.permits) > 0 && now.Sub(o.permits[0].began) >= OverdueAfter {
		o.Free(o.permits[0], now)
	}
	if float64(len(o.permits)) >= o.share || now.Before(o.restsUntil) {
		return nil
	}
	permit := &Permit{now}
	o.permits = append(o.permits, permit)
	return permit
}

// Free ends a load, unless it has lost its permit already.
func (o *Origin) Free(permit *Permit, now time.Time) {
	i := slices.Index(o.permits, permit)
	if i < 0 {
		return
	}
	if o.permits = slices.Delete(o.permits, i, i+1); o.share < 1 {
		took := float64(min(now.Sub(permit.began), OverdueAfter))
		paid := max(float64(o.restsUntil.Sub(permit.began)), -float64(burst)/o.share)
		o.restsUntil = permit.began.Add(time.Duration(min(paid+took/o.share, took+float64(maxRest))))
	}
}
