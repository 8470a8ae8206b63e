package near

import (
	"sync/atomic"
	"time"
)

// leaseKind selects one of a stream's two leases.
type leaseKind uint8

const (
	inexact leaseKind = iota
	exact
	leaseKinds
)

func kindOf(isExact bool) leaseKind {
	if isExact {
		return exact
	}
	return inexact
}

// lease is the right to serve a stream's copies of one kind. A renewal replaces it.
type lease struct {
	askedAt           moment
	lasts, renewAfter time.Duration
	isRenewed         atomic.Bool
}

func newLease(askedAt moment, milliseconds uint32) *lease {
	lasts := lessDrift(uint64(milliseconds))
	return &lease{askedAt: askedAt, lasts: lasts, renewAfter: lasts * 6 / 10}
}

// lessDrift gives up 2 % of a time, because the node's clock may run faster.
func lessDrift(milliseconds uint64) time.Duration {
	const perMillisecond = 980 * time.Microsecond
	return time.Duration(min(milliseconds, uint64(forever/perMillisecond))) * perMillisecond
}

// moment is a reading of the monotonic clock, which may stand while the machine is suspended, and of the wall clock,
// which may be set back.
type moment struct{ monotonic, wall time.Duration }

var start = time.Now()

func readClocks() moment {
	now := time.Now()
	return moment{now.Sub(start), time.Duration(now.UnixNano())}
}

// since returns the longer time by the two clocks. A monotonic clock only goes back if it is replaced, as in a bubble
// of testing/synctest, and any lease is over then.
func (m moment) since(earlier moment) time.Duration {
	if m.monotonic < earlier.monotonic {
		return forever
	}
	return max(m.monotonic-earlier.monotonic, m.wall-earlier.wall)
}
