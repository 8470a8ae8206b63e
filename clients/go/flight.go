package cacheservice

import (
	"context"
	"fmt"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	pb "cacheservice/v1"
)

const (
	maxLeaseWaits = 64               // Requests that nodes hold at a time. Further keys are polled in batches.
	maxRefreshes  = 1_000            // In the background. Further stale values are returned without a refresh.
	throttledFor  = 10 * time.Second // After a node has throttled a load, none runs without the cache.
)

// loads has a client's flights. Unlike in x/sync/singleflight, a new lease replaces a flight, whose lease is then void.
type loads struct {
	cluster   *cluster
	timeout   time.Duration
	tooSlow   error // The cause with which a loader's context ends after the timeout.
	life      context.Context
	cancel    context.CancelFunc
	waits     semaphore
	refreshes semaphore
	throttled atomic.Pointer[time.Time]
	running   sync.WaitGroup
	mutex     sync.Mutex
	flights   map[string]*flight
}

// flight is a load, or the wait for that of another process. One caller of the key leads it, and the others share it.
type flight struct {
	done       chan struct{} // The other fields may be read once it is closed.
	isFinished bool
	successor  *flight // Has replaced this one.
	outcome
}

type outcome struct {
	data        []byte
	err         error
	cutoff      time.Time // Unless zero, a call that began later may follow a write that the outcome lacks.
	uncached    bool      // Loaded during an outage. Callers that cannot reach the cache either ignore the cutoff.
	isAbandoned bool      // The leader has left, so another caller must lead.
	isOwn       bool      // It is from this caller's loader, so the cutoff does not apply.

	refutesEntry bool // It is from a verification that has shown the cached entry to be stale.
}

// isCurrentFor reports whether a caller that began at this time may use another's outcome.
func (o outcome) isCurrentFor(began time.Time, isInOutage bool) bool {
	return !o.isAbandoned && (o.cutoff.IsZero() || !began.After(o.cutoff) || o.uncached && isInOutage)
}

func outcomeOf(found pb.GetOutcome, data []byte, cutoff time.Time) outcome {
	if !hasValue(found) {
		return outcome{err: ErrNotFound, cutoff: cutoff}
	}
	return outcome{data: data, cutoff: cutoff}
}

func newLoads(c *cluster, timeout time.Duration) *loads {
	l := &loads{cluster: c, timeout: timeout, flights: map[string]*flight{}}
	l.tooSlow = kind(codes.DeadlineExceeded, "", fmt.Sprintf("the loader took over %v (Config.LoadTimeout)", timeout))
	l.waits, l.refreshes = make(semaphore, maxLeaseWaits), make(semaphore, maxRefreshes)
	l.life, l.cancel = context.WithCancel(c.life)
	return l
}

func newFlight() *flight { return &flight{done: make(chan struct{})} }

// joinOrStart returns the key's flight. It adds one if there is none, which the caller must finish.
func (l *loads) joinOrStart(key string) (f *flight, isNew bool) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.flights[key] == nil {
		l.flights[key], isNew = newFlight(), true
	}
	return l.flights[key], isNew
}

// replace adds a flight, which the caller must finish.
func (l *loads) replace(key string) *flight {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	f := newFlight()
	if current := l.flights[key]; current != nil {
		current.successor = f
	}
	l.flights[key] = f
	return f
}

// finish ends the flight with the outcome unless it has ended, and returns that outcome.
func (l *loads) finish(key string, f *flight, result outcome) outcome {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if !f.isFinished {
		f.outcome, f.isFinished = result, true
		close(f.done)
	}
	if l.flights[key] == f {
		delete(l.flights, key)
	}
	return result
}

// forget keeps later callers from joining the flight of a key that this client has written, or tried to.
func (l *loads) forget(key string) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	delete(l.flights, key)
}

func (l *loads) forgetPrefix(prefix string) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	maps.DeleteFunc(l.flights, func(key string, _ *flight) bool { return strings.HasPrefix(key, prefix) })
}

func (l *loads) noteThrottling(failure *pb.LoadFailure) {
	if failure.GetMayWait() {
		l.throttled.Store(new(time.Now()))
	}
}

func (l *loads) isThrottled() bool {
	at := l.throttled.Load()
	return at != nil && time.Since(*at) < throttledFor
}

// spawn starts a goroutine that close waits for. It returns false if the client is closed.
func (l *loads) spawn(run func()) bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.life.Err() != nil {
		return false
	}
	l.running.Go(run)
	return true
}

func (l *loads) close() {
	l.mutex.Lock()
	l.cancel()
	l.mutex.Unlock()
	l.running.Wait()
}

type semaphore chan struct{}

func (s semaphore) tryAcquire() bool {
	select {
	case s <- struct{}{}:
		return true
	default:
		return false
	}
}

func (s semaphore) release() { <-s }
