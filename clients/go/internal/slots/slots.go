// Package slots makes the request ids of pops. An id is a slot and a sequence number, and tells the nodes that the
// slot's earlier results have arrived. cacheservice/wire/pop_ids.py has the layout.
package slots

import (
	"math/rand/v2"
	"sync"
)

const (
	acknowledges = 1 << 40
	step         = 1 << 41
	markShift    = 56
	mark         = 0b101101
	maxFree      = 1_000
)

// Slots has the slots whose last results have arrived. The zero value is ready for concurrent use.
type Slots struct {
	mutex sync.Mutex
	free  []uint64 // The next id of each.
}

// Take returns the id for a pop.
func (s *Slots) Take() (id uint64) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if last := len(s.free) - 1; last >= 0 {
		id, s.free = s.free[last], s.free[:last]
		return id
	}
	return mark<<markShift | rand.Uint64N(1<<markShift)&^acknowledges
}

// Free lets a later pop use the slot, unless its sequence numbers are used up. Call it once the result has arrived.
func (s *Slots) Free(id uint64) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if (id+2*step)>>markShift == mark && len(s.free) < maxFree {
		s.free = append(s.free, id+step)
	}
}

// Acknowledgement returns the id whose revocation acknowledges a pop's result at once.
func Acknowledgement(id uint64) uint64 { return id + acknowledges }
