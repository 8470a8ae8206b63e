// Package brake limits how many loads of a namespace run at a time, once nearly all of them fail slowly.
// docs/design/loading.md has the rule and its reasons.
package brake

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
	windowLoads       = 20 // Loads are judged together once so many have ended, in at least windowTime.
	windowTime        = time.Second
	lostPerSuccess    = 9
	decreaseDivisor   = 4
	successesPerPlace = 4
	liftAfter         = time.Minute
	maxPlaces         = 1_024
)

// Unlimited is the limit of a brake that holds nobody back.
var Unlimited = math.Inf(1)

// Place is a load that a brake has admitted.
type Place struct{ began time.Time }

// Brake is the brake of one namespace. It is not safe for concurrent use.
type Brake struct {
	places                               []*Place // The oldest first.
	limit                                float64
	lost, succeeded                      int
	windowBegan, heldBackAt, succeededAt time.Time
	lostAt                               time.Time
	longestLoss                          time.Duration
}

// New returns a brake without a limit.
func New(now time.Time) *Brake { return &Brake{limit: Unlimited, windowBegan: now} }

// Limit returns what the running loads must be below for another to begin.
func (b *Brake) Limit(now time.Time) float64 {
	if b.limit < Unlimited && max(now.Sub(b.heldBackAt), now.Sub(b.succeededAt)) >= liftAfter {
		b.limit = Unlimited
		b.beginWindow(now)
	}
	return b.limit
}

// Begin returns a place for a load, or nil if it is held back.
func (b *Brake) Begin(now time.Time) *Place {
	for len(b.places) > 0 && now.Sub(b.places[0].began) >= OverdueAfter {
		b.places = b.places[1:]
	}
	if float64(len(b.places)) >= b.Limit(now) {
		b.heldBackAt = now
		return nil
	}
	place := &Place{now}
	if len(b.places) < maxPlaces {
		b.places = append(b.places, place)
	}
	return place
}

// IsFutile reports whether a wait for a place has lasted as long as a lost load, and loads are still being lost.
// Its caller would have failed by now without the brake.
func (b *Brake) IsFutile(since, now time.Time) bool {
	return b.lostAt.After(since) && now.Sub(since) >= b.longestLoss
}

// End counts a load, even an overdue one, and frees its place. The time that it waited for others does not make it slow.
func (b *Brake) End(place *Place, now time.Time, waited time.Duration, hasSucceeded bool) {
	took := now.Sub(place.began) - waited
	limit, isSlow := b.Limit(now), took >= SlowFailure
	if hasSucceeded {
		b.succeeded, b.succeededAt, b.limit = b.succeeded+1, now, limit+1.0/successesPerPlace
	} else if isSlow {
		b.lost, b.lostAt, b.longestLoss = b.lost+1, now, max(b.longestLoss, took)
	}
	if hasSucceeded && !isSlow { // There is no standing queue.
		b.beginWindow(now)
	} else if b.lost+b.succeeded >= windowLoads && now.Sub(b.windowBegan) >= windowTime {
		if b.lost > lostPerSuccess*b.succeeded {
			b.decrease(now)
		}
		b.beginWindow(now)
	}
	b.places = slices.DeleteFunc(b.places, func(each *Place) bool { return each == place })
}

func (b *Brake) decrease(now time.Time) {
	if b.limit == Unlimited {
		b.heldBackAt, b.succeededAt = now, now
	}
	b.limit = max(1, min(b.limit, float64(len(b.places)))/decreaseDivisor)
}

func (b *Brake) beginWindow(now time.Time) {
	b.windowBegan, b.lost, b.succeeded = now, 0, 0
	if b.limit == Unlimited {
		b.longestLoss = 0
	}
}
