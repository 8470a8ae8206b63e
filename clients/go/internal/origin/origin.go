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
	burst      = 500 * time.Millisecond // Loading time that a share below one can save up.
	maxRest    = 10 * time.Second
	maxTracked = 1_024 // Running loads that are counted without a stated limit.
)

// Unlimited is the limit that holds nobody back.
var Unlimited = math.Inf(1)

// Place is a load that has been admitted.
type Place struct{ began time.Time }

// Origin has one client's places. Call Configure first. It is not safe for concurrent use.
type Origin struct {
	share      float64  // Below 1, it is one place for that part of the time.
	brake      *brake   // Nil if it is off.
	places     []*Place // The oldest first.
	restsUntil time.Time
}

// Configure sets the share of one of so many clients. The limit 0 means none.
func (o *Origin) Configure(limit, clients uint32, hasBrake bool, now time.Time) {
	switch o.share = float64(limit) / float64(max(1, clients)); {
	case limit == 0:
		o.share = Unlimited
	case o.share > 1:
		o.share = math.Floor(o.share)
	}
	if !hasBrake {
		o.brake = nil
	} else if o.brake == nil {
		o.brake = &brake{limit: Unlimited, windowBegan: now, heldBackAt: now, succeededAt: now}
	}
}

// Limit returns what the running loads must be below for another to begin.
func (o *Origin) Limit(now time.Time) float64 {
	if o.brake == nil {
		return o.share
	}
	return min(o.share, o.brake.limitAt(now))
}

// IsBraking reports whether the brake allows less than the share.
func (o *Origin) IsBraking(now time.Time) bool { return o.Limit(now) < o.share }

// Begin returns a place for a load, or nil if it is held back.
func (o *Origin) Begin(now time.Time) *Place {
	for len(o.places) > 0 && now.Sub(o.places[0].began) >= OverdueAfter {
		o.free(o.places[0], now)
	}
	if float64(len(o.places)) >= o.Limit(now) || now.Before(o.restsUntil) {
		if o.IsBraking(now) {
			o.brake.heldBackAt = now
		}
		return nil
	}
	place := &Place{now}
	if o.share < Unlimited || len(o.places) < maxTracked {
		o.places = append(o.places, place)
	}
	return place
}

// End counts a load, even an overdue one, and frees its place. The time that it waited for others does not make it slow.
func (o *Origin) End(place *Place, now time.Time, waited time.Duration, hasSucceeded bool) {
	if o.brake != nil {
		o.brake.count(now, now.Sub(place.began)-waited, hasSucceeded, len(o.places))
	}
	o.free(place, now)
}

func (o *Origin) free(place *Place, now time.Time) {
	i := slices.Index(o.places, place)
	if i < 0 {
		return
	}
	if o.places = slices.Delete(o.places, i, i+1); o.share < 1 {
		took := float64(min(now.Sub(place.began), OverdueAfter))
		paid := max(float64(o.restsUntil.Sub(place.began)), -float64(burst)/o.share)
		o.restsUntil = place.began.Add(time.Duration(min(paid+took/o.share, took+float64(maxRest))))
	}
}
