package uncached

import (
	"math"
	"sync"

	driver "cacheservice/driver/v1"
)

// maxWaiting limits the reports that wait for those in flight. Calls that would need a further one are not reported.
const maxWaiting = 1_000

// Reports tells the nodes of uncached calls in the background. It is safe for concurrent use.
type Reports struct {
	// Send returns when all requests have ended, in whatever way.
	Send func([]*driver.ReleaseLeaseRequest)

	mutex     sync.Mutex
	waiting   map[subject]uint32 // The number of calls.
	isSending bool
}

type subject struct {
	key    string
	reason Reason
}

// Add reports one call. It keeps the key's text.
func (r *Reports) Add(key string, reason Reason) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if r.waiting == nil {
		r.waiting = map[subject]uint32{}
	}
	s := subject{key, reason}
	if calls := r.waiting[s]; calls < math.MaxUint32 && (calls > 0 || len(r.waiting) < maxWaiting) {
		r.waiting[s]++
	}
	if !r.isSending {
		r.isSending = true
		go r.sendAll()
	}
}

func (r *Reports) sendAll() {
	for requests := r.take(); len(requests) > 0; requests = r.take() {
		r.Send(requests)
	}
}

// take returns the reports that wait. Without any, the next call of Add must start another sender.
func (r *Reports) take() (requests []*driver.ReleaseLeaseRequest) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	for s, calls := range r.waiting {
		report := &driver.UncachedReport{Reason: s.reason, Calls: calls}
		requests = append(requests, &driver.ReleaseLeaseRequest{Key: s.key, Uncached: report})
	}
	r.waiting, r.isSending = nil, len(requests) > 0
	return requests
}
