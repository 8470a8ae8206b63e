package cacheservice

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/origin"
	pb "cacheservice/v1"
)

const (
	maxLeaseWaits = 64    // Requests that nodes hold at a time. Further keys are polled in batches.
	maxRefreshes  = 1_000 // In the background. Further stale values are returned without a refresh.

	maxUnstoredBytes = 64 << 20 // Of loaded values whose Set is being repeated. Further ones are dropped.
)

// loads has what a client's callers of GetOrLoad share.
type loads struct {
	cluster    *cluster
	timeout    time.Duration
	permitWait time.Duration // For which a caller may be queued.
	tooSlow    error         // The cause with which a loader's context ends after the timeout.
	isOutage   predicate
	life       context.Context
	cancel     context.CancelFunc
	waits      semaphore
	refreshes  semaphore
	origins    outageOrigins
	running    sync.WaitGroup
	clock      atomic.Uint64 // Logical, since two times can be equal. A call that read a lower value began before the event.
	mutex      sync.Mutex
	flights    map[string]*flight // The latest of each key.
	polls      sync.Map           // From pollKey to *poll.

	unstoredBytes atomic.Int64
	replacedAt    atomic.Int64 // When an undecodable value was last logged, in minutes of Unix time.
}

// flight is a load that other callers can wait for. Without a lease, it may get further loaders; the first to end counts.
type flight struct {
	began      time.Time
	beganAt    uint64 // By loads.clock.
	hasLease   bool
	overdue    time.Time
	extraLoads int
	done       chan struct{} // The outcome may be read once it is closed.
	isFinished bool
	callers    int             // Those that have joined it, and not left.
	wanted     context.Context // Without a lease, it ends when the last of them leaves.
	cancel     context.CancelFunc
	outcome
}

type outcome struct {
	data            []byte
	err             error
	kind            pb.ErrorKind        // Set if err is a loader's failure.
	storedAt        uint64              // When the Set was sent that has stored it, by loads.clock.
	isAbandoned     bool                // The loader's caller has left.
	queued          *driver.LoadFailure // In an outage, why its load has got no permit.
	isCollection    bool                // The data is the operation that writes a loaded collection.
	meetsCollection bool                // The error is that of a read which has found a collection.
	refutesEntry    bool                // It is from a verification that has shown the cached entry to be stale.
}

// isLoaded reports whether the outcome is a value or an absence. No other is shared.
func (o outcome) isLoaded() bool {
	return !o.isAbandoned && (o.err == nil || errors.Is(o.err, ErrNotFound))
}

// hasReturned reports whether the loader has succeeded, even with a value that cannot be encoded.
func (o outcome) hasReturned() bool {
	_, isUnencodable := o.err.(*unencodable)
	return isUnencodable || o.isLoaded()
}

// mayGetOld reports whether a cached value with that outcome may replace this error.
func (o outcome) mayGetOld(old pb.GetOutcome) bool {
	return o.kind != answerError && (o.kind != otherError || old != pb.GetOutcome_GET_OUTCOME_STALE)
}

// shared returns another caller's copy of a loaded outcome.
func (o outcome) shared() outcome {
	if o.err != nil {
		return outcome{err: ErrNotFound}
	}
	return outcome{data: bytes.Clone(o.data), isCollection: o.isCollection}
}

func outcomeOf(found pb.GetOutcome, data []byte) outcome {
	return outcome{data: data, err: missingValue(found)}
}

// nesting is how a read relates to the loads around it. Reads that differ in it share neither a batch nor a poll.
type nesting struct {
	inLoader    bool
	needsPermit bool   // It is in a loader, but no load around it has a permit at its origin.
	queryID     uint32 // Not 0 if one query loads several keys.
}

// frame is what the loads within a loader know of it.
type frame struct {
	outer     *frame // Of the enclosing loader, or nil.
	key       string
	isRunning atomic.Bool
	waited    atomic.Int64 // How long it has waited for other loads.
	until     atomic.Pointer[time.Time]
}

// addWait counts a wait that lasts until now, also for the enclosing loaders. Waits at the same time count once.
func (f *frame) addWait(began time.Time) {
	for now := time.Now(); f != nil; f = f.outer {
		took := now.Sub(began)
		if until := f.until.Swap(&now); until != nil {
			took = max(0, min(took, now.Sub(*until)))
		}
		f.waited.Add(int64(took))
	}
}

type pollKey struct {
	key     string
	ticket  uint64
	nesting nesting
}

// poll is a read that waiting callers share.
type poll struct {
	sentAt      uint64 // By loads.clock.
	done        chan struct{}
	found       reading
	err         error
	isAbandoned bool
}

func newLoads(c *cluster, config Config) *loads {
	timeout := cmp.Or(config.LoadTimeout, time.Minute)
	l := &loads{cluster: c, timeout: timeout, permitWait: cmp.Or(config.LoadTimeout, maxQueued), isOutage: config.IsOutage}
	l.flights = map[string]*flight{}
	l.tooSlow = kind(codes.DeadlineExceeded, "", fmt.Sprintf("the loader took over %v (Config.LoadTimeout)", timeout))
	l.waits, l.refreshes = make(semaphore, maxLeaseWaits), make(semaphore, maxRefreshes)
	l.origins = outageOrigins{cluster: c, byName: map[string]*origin.Origin{}}
	l.life, l.cancel = context.WithCancel(c.life)
	return l
}

// leased returns the key's flight if it has a lease, or nil.
func (l *loads) leased(key string) *flight {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if f := l.flights[key]; f != nil && f.hasLease {
		return f
	}
	return nil
}

// start adds the flight of a lease.
func (l *loads) start(key string) *flight {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.add(key, true)
}

func (l *loads) add(key string, hasLease bool) *flight {
	now := time.Now()
	l.flights[key] = &flight{began: now, beganAt: l.clock.Add(1), hasLease: hasLease, overdue: now.Add(origin.OverdueAfter), done: make(chan struct{})}
	return l.flights[key]
}

// join returns the flight for a caller without a lease, and how long to wait for it. With 0, the caller must load.
// It returns nil if there is none to wait for and admit refuses a load. Otherwise the caller must leave the flight.
func (l *loads) join(key string, calledAt uint64, isInOutage bool, admit func() bool) (*flight, time.Duration) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	f := l.flights[key]
	if f == nil || f.beganAt <= calledAt && (f.hasLease || !isInOutage) {
		if !admit() {
			return nil, 0
		}
		f = l.add(key, false)
		f.wanted, f.cancel = context.WithCancel(context.Background())
		f.callers++
		return f, 0
	}
	f.callers++
	if left := time.Until(f.overdue); left > 0 {
		return f, left
	} else if !admit() {
		return f, leaseWait
	}
	f.extraLoads++
	f.overdue = time.Now().Add(origin.OverdueAfter << f.extraLoads)
	return f, 0
}

// leave undoes a join. A flight without a lease stores nothing, so it ends with its last caller.
func (l *loads) leave(key string, f *flight) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if f.callers--; f.callers == 0 && !f.hasLease {
		if f.cancel(); l.flights[key] == f {
			delete(l.flights, key)
		}
	}
}

// finish ends the flight with the outcome, unless it is nil or has ended.
func (l *loads) finish(key string, f *flight, result outcome) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if f != nil && !f.isFinished {
		f.outcome, f.isFinished = result, true
		close(f.done)
	}
	if l.flights[key] == f {
		delete(l.flights, key)
	}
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
