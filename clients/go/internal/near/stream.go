package near

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	driver "cacheservice/driver/v1"
)

const (
	maxRows = 1_000 // Of the reads in a message, and of its uses.

	refusalPause = 100 * time.Millisecond // Without requests, after the node has refused a lease.
	failurePause = time.Second
)

// stream asks one node for leases and copies, and applies its grants and recalls. One goroutine sends and another
// receives, so no caller waits for flow control. But for leases, its fields need the cache's mutex.
type stream struct {
	cache  *Cache
	leases [leaseKinds]atomic.Pointer[lease] // Nil if ended.
	isOpen bool
	woken  chan struct{} // There may be a message to send.
	ended  chan struct{}

	next        *request // It has not been sent yet.
	inFlight    []*request
	lastID      uint64
	pausedUntil time.Time
	unconfirmed uint64 // The number of a recall, or 0.

	used        map[*Copy]struct{} // The copies with uncounted hits.
	unreported  map[use]int64
	reporter    *time.Timer // Nil unless a report is planned.
	isReportDue bool
}

// request asks for the leases, and for copies of its reads.
type request struct {
	reads         []*driver.KeyOperation
	isOvertaken   map[string]bool // For each key of reads, whether this client has written it since askedAt.
	needs         [leaseKinds]bool
	grantsNothing bool // This client's invalidation has ended since askedAt.
	askedAt       moment
	applied       chan struct{}
}

func newStream(c *Cache) *stream {
	return &stream{
		cache: c, woken: make(chan struct{}, 1), ended: make(chan struct{}),
		used: map[*Copy]struct{}{}, unreported: map[use]int64{},
	}
}

// startStream connects in the background. A stream that has ended keeps its place for a while, so that no other begins.
func startStream(c *Cache, node Node) *stream {
	s := newStream(c)
	go func() {
		err := s.run(node)
		c.config.Logger.Debug("cacheservice: a stream of the near cache has ended", "error", err)
		node.Sleep(failurePause)
		c.mutex.Lock()
		defer c.mutex.Unlock()
		delete(c.streams, node)
	}()
	return s
}

func (s *stream) run(node Node) error {
	defer close(s.ended)
	call, err := node.Hold()
	if err != nil {
		return err
	}
	s.locked(func() { s.isOpen = !s.cache.isClosed })
	defer s.locked(s.end)
	go s.send(call)
	for {
		response, err := call.Recv()
		if err != nil {
			return err
		}
		s.locked(func() { s.apply(response) })
	}
}

// send writes messages until the stream ends. After an error, Recv fails too.
func (s *stream) send(call driver.DriverService_HoldClient) {
	defer call.CloseSend()
	host, _ := os.Hostname()
	message := &driver.HoldRequest{Holder: strings.ToValidUTF8(fmt.Sprintf("%s/%d", host, os.Getpid()), "?")}
	for (message == nil || call.Send(message) == nil) && !message.GetRelease() {
		select {
		case <-s.woken:
			s.locked(func() { message = s.nextMessage() })
		case <-s.ended:
			return
		}
	}
}

func (s *stream) locked(f func()) {
	s.cache.mutex.Lock()
	defer s.cache.mutex.Unlock()
	f()
}

func (s *stream) wake() {
	select {
	case s.woken <- struct{}{}:
	default:
	}
}

// nextMessage returns all that waits to be sent, or nil.
func (s *stream) nextMessage() *driver.HoldRequest {
	message := &driver.HoldRequest{Confirmed: s.unconfirmed, Release: !s.isOpen}
	if s.isReportDue || message.Release {
		message.Uses = s.takeUses()
	}
	if r := s.next; r != nil {
		s.lastID++
		message.RequestId, message.Reads, r.askedAt = s.lastID, r.reads, readClocks()
		s.next, s.inFlight = nil, append(s.inFlight, r)
	} else if message.Confirmed == 0 && !message.Release && len(message.Uses) == 0 {
		return nil
	}
	s.unconfirmed = 0
	return message
}

// isReady reports whether a request is likely to get its response within that time.
func (s *stream) isReady(patience time.Duration) bool {
	return s.isOpen && !time.Now().Before(s.pausedUntil) &&
		(len(s.inFlight) == 0 || readClocks().since(s.inFlight[0].askedAt) < patience)
}

func (s *stream) nextRequest() *request {
	if s.next == nil {
		s.next = &request{isOvertaken: map[string]bool{}, applied: make(chan struct{})}
		s.wake()
	}
	return s.next
}

// renew returns a request that will bring the lease.
func (s *stream) renew(kind leaseKind) (r *request) {
	if last := len(s.inFlight) - 1; last >= 0 && !s.inFlight[last].grantsNothing {
		r = s.inFlight[last]
	} else {
		r = s.nextRequest()
	}
	r.needs[kind] = true
	return r
}

func (s *stream) renewAhead(kind leaseKind) {
	s.locked(func() {
		if s.isReady(maxWait) {
			s.renew(kind)
		}
	})
}

// read returns a request that will bring the key's copy, or nil if the next one is full.
func (s *stream) read(key string, mayLoad bool) *request {
	hasKey := func(r *request) bool { _, ok := r.isOvertaken[key]; return ok }
	if i := slices.IndexFunc(s.inFlight, hasKey); i >= 0 {
		return s.inFlight[i]
	}
	r := s.nextRequest()
	if hasKey(r) {
		return r
	} else if len(r.reads) == maxRows {
		return nil
	}
	get := &driver.GetRequest{Key: strings.Clone(key)} // The caller may reuse the memory of its strings.
	if mayLoad {
		get.Lease = &driver.LeaseOptions{}
	}
	r.reads = append(r.reads, &driver.KeyOperation{Operation: &driver.KeyOperation_Get{Get: get}})
	r.isOvertaken[get.Key] = false
	r.needs[kindOf(Contains(s.cache.exact.Load(), key))] = true
	return r
}

// overtake keeps the requests in flight from bringing a copy of the key.
func (s *stream) overtake(key string) {
	for _, r := range s.inFlight {
		if _, ok := r.isOvertaken[key]; ok {
			r.isOvertaken[strings.Clone(key)] = true // An assignment replaces the map's key too.
		}
	}
}

func (s *stream) apply(response *driver.HoldResponse) {
	if response.Recall != nil && s.isOpen {
		s.applyRecall(response.Recall)
	}
	if response.RequestId == 0 || len(s.inFlight) == 0 {
		return
	}
	r := s.inFlight[0]
	s.inFlight = slices.Delete(s.inFlight, 0, 1)
	for i, granted := range response.Copies[:min(len(response.Copies), len(r.reads))] {
		if key := r.reads[i].GetGet().Key; s.keep(r, key, granted) {
			s.cache.counts.restart(key)
		} else {
			s.cache.counts.backOff(key)
		}
	}
	for kind, milliseconds := range [leaseKinds]uint32{inexact: response.LeaseMs, exact: response.ExactLeaseMs} {
		if milliseconds > 0 && !r.grantsNothing {
			s.leases[kind].Store(newLease(r.askedAt, milliseconds))
		} else if milliseconds == 0 && r.needs[kind] {
			s.pausedUntil = time.Now().Add(refusalPause)
		}
	}
	close(r.applied)
}

func (s *stream) applyRecall(recall *driver.Recall) {
	if recall.EndsLeases {
		s.endLeases()
	}
	if recall.All {
		s.dropAll()
	}
	for _, key := range recall.Keys {
		s.cache.recall(key)
	}
	s.unconfirmed = recall.Number
	s.wake()
}

// keep reports whether the key has got a copy.
func (s *stream) keep(r *request, key string, granted *driver.Copy) bool {
	found := granted.GetResult().GetGet()
	if found == nil || r.isOvertaken[key] || !granted.Exact && !s.cache.isNamed(key) {
		return false
	}
	held := &Copy{
		Outcome: found.Outcome, Value: string(found.Value),
		key: key, stream: s, kind: kindOf(granted.Exact), askedAt: r.askedAt, lasts: forever,
	}
	if granted.KeepMs > 0 {
		held.lasts = lessDrift(granted.KeepMs)
	}
	return s.cache.add(held)
}

func (s *stream) endLeases() {
	s.leases[inexact].Store(nil)
	s.leases[exact].Store(nil)
}

func (s *stream) dropAll() {
	for _, found := range s.cache.copies.Range {
		if held := found.(*Copy); held.stream == s {
			s.cache.drop(held)
		}
	}
}

// end drops the copies, and frees the callers that wait.
func (s *stream) end() {
	s.isOpen = false
	s.endLeases()
	s.dropAll()
	if s.reporter != nil {
		s.reporter.Stop()
	}
	for _, r := range append(s.inFlight, s.next) {
		if r != nil {
			close(r.applied)
		}
	}
	s.inFlight, s.next = nil, nil
}
