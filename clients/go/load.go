package cacheservice

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	pb "cacheservice/v1"
)

const (
	leaseWait       = time.Second // For which a node holds one request for a value that another process is loading.
	maxLeaseWaits   = 64          // Such requests at a time. Further keys are polled in batches.
	maxRefreshes    = 1_000       // In the background. Further stale values are returned without a refresh.
	maxFailureBytes = 1_024

	firstRenewal = 250 * time.Millisecond // A quarter of a short lease. Faster loads send no renewal.
)

// A Loader reads a value from its origin, such as a database. It returns [ErrNotFound] if there is none.
//
// Other callers may be waiting for it, so it runs in its own goroutine, and goes on if its caller gives up. Its context
// has the caller's values, and ends after Config.LoadTimeout or when the client is closed. A panic becomes an error.
type Loader[T any] func(ctx context.Context) (T, error)

// RecentlyChanged tells a [Loader], from its context, whether its key may have been deleted or invalidated within the
// namespace's settle_seconds. A database replica may then still have the old value. It is false during an outage.
func RecentlyChanged(ctx context.Context) bool { return ctx.Value(recentlyChanged{}) != nil }

type recentlyChanged struct{}

// GetOrLoad returns the key's value, and loads and stores it if it is missing or undecodable. One caller in all
// processes loads, under a lease that it renews, and the others wait (Nishtala et al., "Scaling Memcache at Facebook",
// NSDI 2013). A value that is [Stale] or about to expire is returned at once, and refreshed in the background. If the
// key is written or invalidated during a load, the loaded value is returned but not stored.
//
// If the cluster is unavailable or overloaded, each process loads for itself, and stores nothing.
//
// Callers in the loading process get the loader's error, and others [ErrLoadFailed], unless [StaleIfError] applies.
func (c Cache[T]) GetOrLoad(ctx context.Context, key string, loader Loader[T], options ...Option) (value T, err error) {
	ctx, span := startSpan(ctx, "get_or_load")
	defer span.end(&err)
	o, err := parseOptions(options)
	switch {
	case err != nil:
		return value, err
	case len(o.conditions) > 0:
		return value, invalid("conditions", "0 in GetOrLoad", len(o.conditions))
	case ctx.Value(loading{c.client.cluster.loads, key}) != nil:
		return value, kind(codes.FailedPrecondition, "RECURSIVE_LOAD", "a loader reads the key that it is loading")
	}
	job := load{c.client.cluster.loads, key, o, func(ctx context.Context) ([]byte, error) {
		value, err := loader(ctx)
		if err != nil {
			return nil, err
		}
		return c.encode(value)
	}}
	for range 2 {
		data, err := job.get(ctx)
		if err != nil {
			return value, err
		}
		if value, err := c.decode(data); err == nil {
			return value, nil
		}
		c.removeUndecodable(ctx, key)
	}
	// Its writer is still active, for instance the previous version of this service.
	data, err := job.callLoader(context.WithValue(ctx, loading{job.loads, key}, true))
	if err != nil {
		return value, err
	}
	return c.decode(data)
}

func (c Cache[T]) removeUndecodable(ctx context.Context, key string) {
	if entry, err := c.Lookup(ctx, key); errors.Is(err, ErrUndecodable) {
		c.client.cluster.log.Warn("cacheservice: replacing an undecodable value", "error", err)
		c.CompareAndDelete(ctx, key, entry.Version) // If this fails, the caller loads without the cache.
	}
}

// loads has a client's flights. Unlike in x/sync/singleflight, a new lease replaces a flight, whose lease is then void.
type loads struct {
	cluster   *cluster
	timeout   time.Duration
	life      context.Context
	cancel    context.CancelFunc
	waits     chan struct{} // A semaphore of maxLeaseWaits.
	refreshes chan struct{} // A semaphore of maxRefreshes.
	running   sync.WaitGroup
	mutex     sync.Mutex
	flights   map[string]*flight
}

// flight is a load, or the wait for that of another process, which all callers of a key share.
type flight struct {
	done      chan struct{}
	successor *flight // Has replaced this one.
	outcome
}

type outcome struct {
	data     []byte
	err      error
	cutoff   time.Time // Unless zero, a call that began later may follow a write that the outcome lacks.
	uncached bool      // Loaded during an outage. Callers that cannot reach the cache either ignore the cutoff.
}

// loading marks the context of a key's loader.
type loading struct {
	loads *loads
	key   string
}

func newLoads(c *cluster, timeout time.Duration) *loads {
	l := &loads{cluster: c, timeout: timeout, waits: make(chan struct{}, maxLeaseWaits), flights: map[string]*flight{}}
	l.refreshes = make(chan struct{}, maxRefreshes)
	l.life, l.cancel = context.WithCancel(c.life)
	return l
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

func (l *loads) close() {
	l.mutex.Lock()
	l.cancel()
	l.mutex.Unlock()
	l.running.Wait()
}

// load is one call of GetOrLoad, on encoded values.
type load struct {
	*loads
	key     string
	options *options
	loader  Loader[[]byte]
}

func (l load) get(ctx context.Context) ([]byte, error) {
	if err := checkText("key", l.key, maxKeyBytes); err != nil {
		return nil, err
	}
	for began := time.Now(); ; {
		read, err := call{key: l.key, kind: leasedGetColumns}, ErrUnavailable
		if !l.cluster.isDown() {
			err = l.cluster.execute(ctx, &read)
		}
		var f *flight
		switch {
		case err == nil:
			columns := read.batch.response.GetGet()
			lease := atRow(columns.Leases, read.row)
			if found := columns.Outcomes[read.row]; found != pb.GetOutcome_GET_OUTCOME_MISS {
				if lease != nil {
					l.refresh(ctx, lease)
				}
				result := outcomeOf(found, columns.Values[read.row], began)
				return result.data, result.err
			}
			if lease != nil {
				f = l.fly(ctx, true, func(ctx context.Context) outcome { return l.underLease(ctx, lease) })
			} else {
				f = l.fly(ctx, false, l.waitForOthers)
			}
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case isOutage(err):
			f = l.fly(ctx, false, l.withoutCache)
		default:
			return nil, err
		}
		if !await(ctx, f.done) {
			return nil, ctx.Err()
		}
		// If the flight was waiting for this process's own loader, that has the original error.
		if f.successor != nil && errors.Is(f.err, ErrLoadFailed) {
			if f = f.successor; !await(ctx, f.done) {
				return nil, ctx.Err()
			}
		}
		if f.cutoff.IsZero() || !began.After(f.cutoff) || f.uncached && err != nil {
			return bytes.Clone(f.data), f.err
		}
	}
}

// refresh loads in the background. No caller waits for it, so a slow origin would otherwise get ever more loads.
func (l load) refresh(ctx context.Context, lease *pb.LeaseAt) {
	select {
	case l.refreshes <- struct{}{}:
		l.fly(ctx, true, func(ctx context.Context) outcome {
			defer func() { <-l.refreshes }()
			return l.underLease(ctx, lease)
		})
	default:
		go l.cluster.release(l.cluster.life, l.key, lease.Token, "")
	}
}

// fly returns the key's flight. It starts one with work if there is none, or if replace is true.
func (l load) fly(ctx context.Context, replace bool, work func(context.Context) outcome) *flight {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	current := l.flights[l.key]
	if current != nil && !replace {
		return current
	}
	f := &flight{done: make(chan struct{})}
	if l.life.Err() != nil {
		f.err = ErrClosed
		close(f.done)
		return f
	}
	if l.flights[l.key] = f; current != nil {
		current.successor = f
	}
	l.running.Go(func() {
		ctx, cancel := context.WithCancel(context.WithValue(context.WithoutCancel(ctx), loading{l.loads, l.key}, true))
		defer cancel()
		defer context.AfterFunc(l.life, cancel)()
		if f.outcome = work(ctx); f.err != nil && ctx.Err() != nil {
			f.outcome = outcome{err: ErrClosed}
		}
		l.mutex.Lock()
		defer l.mutex.Unlock()
		if close(f.done); l.flights[l.key] == f {
			delete(l.flights, l.key)
		}
	})
	return f
}

// waitForOthers waits until the key has a value, its load has failed, or this process gets the lease.
func (l load) waitForOthers(ctx context.Context) outcome {
	for round, deadline := 0, time.Now().Add(l.timeout); time.Now().Before(deadline); round++ {
		asked := time.Now()
		found, err := l.askForLease(ctx)
		switch failure := found.GetLoadFailure(); {
		case isOutage(err) && ctx.Err() == nil:
			return l.withoutCache(ctx)
		case err != nil:
			return outcome{err: err}
		case found.Outcome != pb.GetOutcome_GET_OUTCOME_MISS:
			if len(found.LeaseToken) > 0 { // The next caller refreshes the value.
				l.cluster.release(ctx, l.key, found.LeaseToken, "")
			}
			return outcomeOf(found.Outcome, found.Value, asked)
		case len(found.LeaseToken) > 0:
			return l.underLease(ctx, &pb.LeaseAt{Token: found.LeaseToken, LeaseMs: found.LeaseMs, RecentlyChanged: found.RecentlyChanged})
		case failure != nil && !failure.MayWait:
			metadata := map[string]string{"retry_after_ms": strconv.Itoa(int(failure.RetryAfterMs))}
			return outcome{err: &Error{codes.Aborted, "LOAD_FAILED", "another caller's load failed: " + failure.Error, metadata}}
		}
		sleep(ctx, backoff(round)-time.Since(asked)) // A node with too many waiting callers responds at once.
	}
	return outcome{err: kind(codes.DeadlineExceeded, "", fmt.Sprintf("no value was loaded within %v", l.timeout))}
}

func (l load) askForLease(ctx context.Context) (found *pb.GetResponse, err error) {
	request := &pb.GetRequest{Key: l.key, Lease: &pb.LeaseOptions{ShortFirst: true}}
	select {
	case l.waits <- struct{}{}:
		defer func() { <-l.waits }()
	default: // Thousands of unary calls would overload the node, which looks like an outage.
		result, err := l.cluster.run(ctx, &call{key: l.key, operation: &pb.KeyOperation{Operation: &pb.KeyOperation_Get{Get: request}}})
		return result.GetGet(), err
	}
	request.Lease.WaitMs = uint32(leaseWait.Milliseconds())
	err = l.cluster.unary(ctx, l.key, leaseWait, func(ctx context.Context, n *node) (err error) {
		found, err = pb.NewCacheServiceClient(n.conn).Get(ctx, request)
		return err
	})
	return found, err
}

// underLease loads the value, and stores it or releases the lease.
func (l load) underLease(ctx context.Context, lease *pb.LeaseAt) outcome {
	token := lease.Token
	if lease.RecentlyChanged {
		ctx = context.WithValue(ctx, recentlyChanged{}, true)
	}
	renewals, stop := context.WithCancel(ctx)
	defer stop()
	go l.renew(renewals, token, time.Duration(max(lease.LeaseMs, 3))*time.Millisecond/3)
	began := time.Now()
	data, err := l.callLoader(ctx)
	loaded, cleanup := time.Now(), context.WithoutCancel(ctx)
	request := l.options.request(l.key, data)
	switch {
	case errors.Is(err, ErrNotFound):
		request = &pb.SetRequest{Key: l.key, Absent: true, TtlSeconds: seconds(l.options.absentTTL), Tags: l.options.tags}
	case err != nil && ctx.Err() != nil:
		l.cluster.release(cleanup, l.key, token, "")
		return outcome{err: err}
	case err != nil:
		l.cluster.log.WarnContext(ctx, "cacheservice: a loader failed", "error", err)
		failure := strings.ToValidUTF8(err.Error()[:min(len(err.Error()), maxFailureBytes)], "")
		if old := l.cluster.release(cleanup, l.key, token, cmp.Or(failure, "unknown error")); old != nil {
			return outcomeOf(old.Outcome, old.Value, loaded)
		}
		return outcome{err: err}
	}
	request.LeaseToken, request.LoadSeconds = token, seconds(loaded.Sub(began))
	result, failure := l.cluster.run(cleanup, setCall(request))
	if failure != nil {
		l.cluster.log.WarnContext(ctx, "cacheservice: could not store a loaded value", "error", failure)
		if !isTransient(failure) {
			l.cluster.release(cleanup, l.key, token, "")
		}
	}
	if set := result.GetSet(); set.GetOutcome() == pb.SetOutcome_SET_OUTCOME_STORED ||
		set.GetReason() == pb.NotStoredReason_NOT_STORED_REASON_NO_TTL {
		return outcome{data: data, err: err, cutoff: loaded} // The lease shows that nobody wrote the key during the load.
	}
	return outcome{data: data, err: err, cutoff: began}
}

// renew goes on after a refusal, which may only mean that the key's primary was unreachable. The pauses double up
// to longest, and no renewal waits for an earlier one, so a short lease survives the loss of the first.
func (l load) renew(ctx context.Context, token []byte, longest time.Duration) {
	for age, pause := time.Duration(0), min(firstRenewal, longest); sleep(ctx, pause); pause = min(age, longest) {
		age += pause
		operation := &pb.KeyOperation{Operation: &pb.KeyOperation_Renew{Renew: &pb.HeldLease{Key: l.key, LeaseToken: token}}}
		go l.cluster.execute(ctx, &call{key: l.key, operation: operation})
	}
}

func (l load) withoutCache(ctx context.Context) outcome {
	began := time.Now()
	data, err := l.callLoader(ctx)
	return outcome{data: data, err: err, cutoff: began, uncached: true}
}

// callLoader returns in time even if the loader ignores its context.
func (l load) callLoader(ctx context.Context) (data []byte, err error) {
	ctx, span := startSpan(ctx, "load")
	defer span.end(&err)
	ctx, cancel := context.WithTimeout(ctx, l.timeout)
	defer cancel()
	result, done := outcome{err: errors.New("cacheservice: the loader called runtime.Goexit")}, make(chan struct{})
	go func() {
		defer close(done)
		defer func() {
			if cause := recover(); cause != nil {
				result.err = fmt.Errorf("cacheservice: the loader panicked: %v", cause)
				l.cluster.log.ErrorContext(ctx, result.err.Error(), "stack", string(debug.Stack()))
			}
		}()
		result.data, result.err = l.loader(ctx)
	}()
	if !await(ctx, done) {
		return nil, ctx.Err()
	}
	return result.data, result.err
}

func outcomeOf(found pb.GetOutcome, data []byte, cutoff time.Time) outcome {
	if !hasValue(found) {
		return outcome{err: ErrNotFound, cutoff: cutoff}
	}
	return outcome{data: data, cutoff: cutoff}
}

func isOutage(err error) bool { return isTransient(err) || errors.Is(err, errExhausted) }
