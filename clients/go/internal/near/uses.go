package near

import (
	"math"
	"time"

	driver "cacheservice/driver/v1"
)

// This file reports hits to the nodes, which count them in their statistics and as a use of the entry.

const (
	reportPause   = time.Second
	maxUnreported = 10_000 // Keys whose hits wait for a report. Those of further keys are not reported.
)

type use struct {
	key       string
	isMissing bool
}

// count passes a copy's uncounted hits to the statistics, the order of eviction and the next report. It reports
// whether there were any.
func (s *stream) count(held *Copy) bool {
	delete(s.used, held)
	if held.uncounted.Load() <= 0 {
		return false
	}
	reads := held.uncounted.Swap(0)
	held.reads += reads
	s.cache.stats.Hits += reads
	s.cache.order.MoveToFront(held.element)
	if u := (use{held.key, held.isMissing()}); len(s.unreported) < maxUnreported || s.unreported[u] > 0 {
		s.unreported[u] += reads
	}
	return true
}

func (s *stream) countUses() {
	for held := range s.used {
		s.count(held)
	}
}

func (s *stream) reportSoon() {
	if s.isOpen && s.reporter == nil {
		s.reporter = time.AfterFunc(reportPause, func() {
			s.locked(func() { s.isReportDue = true })
			s.wake()
		})
	}
}

// takeUses returns the next report, and plans another if hits are left.
func (s *stream) takeUses() (uses []*driver.CopyUse) {
	s.reporter, s.isReportDue = nil, false
	s.countUses()
	for u, reads := range s.unreported {
		if len(uses) == maxRows {
			s.reportSoon()
			break
		}
		uses = append(uses, &driver.CopyUse{Key: u.key, Reads: uint32(min(reads, math.MaxUint32)), Missing: u.isMissing})
		delete(s.unreported, u)
	}
	return uses
}
