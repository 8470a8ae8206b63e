package origin

import (
	"math"
	"time"
)

const (
	windowLoads       = 20 // Loads are judged together once so many have ended, in at least windowTime.
	windowTime        = time.Second
	lostPerSuccess    = 9
	decreaseDivisor   = 4
	successesPerPlace = 4
	liftAfter         = time.Minute
	usualSeconds      = 300 // The time constant of the average of concurrent loads.
)

// brake finds a limit for an origin's loads, once nearly all of them fail slowly.
type brake struct {
	limit                               float64
	lost, succeeded                     int
	windowBegan, engagedAt              time.Time
	heldBackAt, succeededAt, firstBegan time.Time
	loadSeconds                         float64 // Of the loads that have succeeded, decayed until succeededAt.
}

func (b *brake) limitAt(now time.Time) float64 {
	useless := min(now.Sub(b.engagedAt), max(now.Sub(b.heldBackAt), now.Sub(b.succeededAt)))
	if b.limit < Unlimited && useless >= liftAfter {
		b.limit = Unlimited
		b.beginWindow(now)
	}
	return b.limit
}

// count judges a load that has ended, as one of running.
func (b *brake) count(now time.Time, took time.Duration, hasSucceeded bool, running int) {
	limit, isSlow := b.limitAt(now), took >= SlowFailure
	if hasSucceeded {
		b.limit = max(limit+1.0/successesPerPlace, 2*b.countSuccess(now, took))
	} else if isSlow {
		b.lost++
	}
	if hasSucceeded && !isSlow { // There is no standing queue.
		b.beginWindow(now)
	} else if !hasSucceeded && b.lost+b.succeeded >= windowLoads && now.Sub(b.windowBegan) >= windowTime {
		if b.lost > lostPerSuccess*b.succeeded {
			b.decrease(now, running)
		}
		b.beginWindow(now)
	}
}

// countSuccess returns how many loads usually run at a time and succeed (Little's law).
func (b *brake) countSuccess(now time.Time, took time.Duration) float64 {
	decay := func(since time.Time) float64 { return math.Exp(-now.Sub(since).Seconds() / usualSeconds) }
	b.loadSeconds = b.loadSeconds*decay(b.succeededAt) + took.Seconds()
	b.succeeded, b.succeededAt = b.succeeded+1, now
	if began := now.Add(-took); b.firstBegan.IsZero() || began.Before(b.firstBegan) {
		b.firstBegan = began
	}
	return b.loadSeconds / max(usualSeconds*(1-decay(b.firstBegan)), windowTime.Seconds())
}

func (b *brake) decrease(now time.Time, running int) {
	if b.limit == Unlimited {
		b.engagedAt = now
	}
	b.limit = max(1, min(b.limit, float64(running))/decreaseDivisor)
}

func (b *brake) beginWindow(now time.Time) { b.windowBegan, b.lost, b.succeeded = now, 0, 0 }
