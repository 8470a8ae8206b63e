package cacheservice

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"

	pb "cacheservice/v1"
)

const (
	leaseWait       = time.Second // For which a node holds one request for a value that another process is loading.
	maxFailureBytes = 1_024

	firstRenewal  = 250 * time.Millisecond // A quarter of a short lease. Faster loads send no renewal.
	maxRetryPause = 250 * time.Millisecond // The nodes' pause after one failed load. A new caller waits it out.
	minPatience   = 20 * time.Millisecond  // Or else requests that are almost late would all go to the origin.
	maxNestedWait = 10 * time.Second       // Of a loader for another load, which may be waiting for it in turn.
)

// A Loader reads a value from its origin, such as a database. It returns [ErrNotFound] if there is none.
//
// It runs in the goroutine that has called [Cache.GetOrLoad], so it may use the request's memory and transaction, unless
// the call has [InBackground]. Its context ends with the caller's, after Config.LoadTimeout, or when the client is
// closed. It should then return, and its result is discarded. A panic becomes an error.
type Loader[T any] func(ctx context.Context) (T, error)

// RecentlyChanged tells a [Loader], from its context, whether its key may have been deleted or invalidated within the
// namespace's settle_seconds. A database replica may then still have the old value. It is false during an outage.
func RecentlyChanged(ctx context.Context) bool { return ctx.Value(recentlyChanged{}) != nil }

type recentlyChanged struct{}

// GetOrLoad returns the key's value, and loads and stores it if it is missing or undecodable. One caller in all
// processes loads, under a lease that it renews, and the others wait (Nishtala et al., "Scaling Memcache at Facebook",
// NSDI 2013). If its context ends, one of them loads instead. If the key is written or invalidated during a load, the
// loaded value is returned but not stored.
//
// One caller refreshes a value that is [Stale] or about to expire, and the others get the cached one. So does that
// caller if its loader fails or its deadline passes. No loader outlives its call, except with [InBackground].
//
// In a namespace with the setting verify, the loader also runs for a share of the hits, under the same rule. The caller
// gets the cached value whatever happens, unless it proves stale. It is then logged and deleted.
//
// If the cluster fails, or does not respond within half of the caller's time, each process loads for itself, and stores
// nothing.
//
// Callers in the loading process get the loader's error, and others [ErrLoadFailed], unless [StaleIfError] applies.
func (c Cache[T]) GetOrLoad(ctx context.Context, key string, loader Loader[T], options ...Option) (value T, err error) {
	ctx, span := startSpan(ctx, "get_or_load")
	defer span.end(&err)
	flights := c.client.cluster.loads
	o, err := parseOptions(options)
	switch err := cmp.Or(err, checkText("key", key, maxKeyBytes)); {
	case err != nil:
		return value, err
	case loader == nil:
		return value, invalid("loader", "a function", "nil")
	case len(o.conditions) > 0:
		return value, invalid("conditions", "0 in GetOrLoad", len(o.conditions))
	case ctx.Value(loading{flights, key}) != nil:
		return value, kind(codes.FailedPrecondition, "RECURSIVE_LOAD", "a loader reads the key that it is loading")
	}
	job := load{flights, strings.Clone(key), o, c.client.cluster.patience(ctx), c.encoding(loader), c, nil}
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
	result := job.alone(ctx)
	if result.err != nil {
		return value, result.err
	}
	return c.decode(result.data)
}

// encoding returns a loader of bytes that the codec can read back.
func (c Cache[T]) encoding(loader Loader[T]) Loader[[]byte] {
	return func(ctx context.Context) ([]byte, error) {
		value, err := loader(ctx)
		if err != nil {
			return nil, err
		}
		data, err := c.encode(value)
		if err != nil {
			return nil, err
		}
		if _, err := c.decode(bytes.Clone(data)); err != nil {
			return nil, invalid("value", "one that the codec can read back", err)
		}
		return data, nil
	}
}

func (c Cache[T]) removeUndecodable(ctx context.Context, key string) {
	if entry, err := c.Lookup(ctx, key); errors.Is(err, ErrUndecodable) {
		c.client.cluster.log.Warn("cacheservice: replacing an undecodable value", "error", err)
		c.CompareAndDelete(ctx, key, entry.Version) // If this fails, the caller loads without the cache.
	}
}

// patience returns how long a caller of GetOrLoad waits for a response. The rest of its time is for its loader.
func (c *cluster) patience(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return min(c.timeout, max(minPatience, time.Until(deadline)/2))
	}
	return c.timeout
}

// loading marks the context of a key's loader. With an empty key, it marks that of any loader.
type loading struct {
	loads *loads
	key   string
}

// load is one call of GetOrLoad, on encoded values.
type load struct {
	*loads
	key      string
	options  *options
	patience time.Duration
	loader   Loader[[]byte]
	values   comparer

	verification *pb.Verification // Under a lease for that, the loader fills it in.
}

// reading is the response to a read that asks for the lease.
type reading struct {
	outcome pb.GetOutcome
	data    []byte
	lease   *pb.LeaseAt
	failure *pb.LoadFailure
}

func (l load) get(ctx context.Context) ([]byte, error) {
	began, waiting := time.Now(), ctx
	if ctx.Value(loading{loads: l.loads}) != nil {
		var cancel context.CancelFunc
		waiting, cancel = context.WithTimeout(ctx, maxNestedWait)
		defer cancel()
	}
	for round := 0; ; round++ {
		found, err := l.read(ctx)
		pause := time.Duration(found.failure.GetRetryAfterMs()+1) * time.Millisecond
		var result outcome
		switch {
		case err != nil && (ctx.Err() != nil || !isOutage(err)):
			return nil, err
		case err != nil:
			result = l.joinOr(ctx, waiting, l.withoutCache)
		case found.lease.GetVerify():
			result = l.verify(ctx, found.lease, outcomeOf(found.outcome, found.data, began))
			return result.data, result.err
		case found.outcome != pb.GetOutcome_GET_OUTCOME_MISS:
			result = l.refresh(ctx, found.lease, outcomeOf(found.outcome, found.data, began))
			return result.data, result.err
		case found.lease != nil:
			result = l.loadUnder(ctx, waiting, found.lease)
		case round == 0 && found.failure != nil && !found.failure.MayWait && pause <= maxRetryPause+time.Millisecond:
			sleep(ctx, pause)
			continue
		default:
			result = l.joinOr(ctx, waiting, l.waitForOthers)
		}
		switch {
		case result.isOwn:
			return bytes.Clone(result.data), result.err
		case result.isAbandoned && l.interrupted(ctx) != nil:
			return nil, l.interrupted(ctx)
		case result.isAbandoned && waiting.Err() != nil:
			result = l.alone(ctx)
			return result.data, result.err
		case result.isCurrentFor(began, err != nil):
			return bytes.Clone(result.data), result.err
		}
	}
}

func (l load) read(ctx context.Context) (reading, error) {
	if l.cluster.isDown() && ctx.Err() == nil {
		return reading{}, ErrUnavailable
	}
	ctx, cancel := context.WithTimeout(ctx, l.patience)
	defer cancel()
	read := call{key: l.key, kind: leasedGetColumns}
	if err := l.cluster.execute(ctx, &read); err != nil {
		return reading{}, err
	}
	columns := read.batch.response.GetGet()
	failure := atRow(columns.LoadFailures, read.row).GetFailure()
	l.noteThrottling(failure)
	return reading{columns.Outcomes[read.row], columns.Values[read.row], atRow(columns.Leases, read.row), failure}, nil
}

// work leads a flight, and returns the outcome for its own caller. It waits for other loads only until waiting ends.
type work func(ctx, waiting context.Context, f *flight) outcome

// loadUnder leads a new flight with the lease.
func (l load) loadUnder(ctx, waiting context.Context, lease *pb.LeaseAt) outcome {
	f := l.replace(l.key)
	return l.share(ctx, waiting, f, func(ctx, _ context.Context, f *flight) outcome { return l.runLoader(ctx, lease, f) })
}

// joinOr shares the key's flight, or leads a new one with the work.
func (l load) joinOr(ctx, waiting context.Context, lead work) outcome {
	f, isNew := l.joinOrStart(l.key)
	if !isNew {
		lead = nil
	}
	return l.share(ctx, waiting, f, lead)
}

// share returns the flight's outcome. This caller leads it, unless lead is nil.
func (l load) share(ctx, waiting context.Context, f *flight, lead work) outcome {
	isNew := lead != nil
	var result outcome
	if isNew && !l.options.inBackground {
		result = lead(ctx, waiting, f)
	} else {
		if isNew {
			ctx := detached(ctx)
			go lead(ctx, ctx, f)
		}
		if !await(waiting, f.done) {
			return outcome{isAbandoned: true}
		}
		result = f.outcome
		result.isOwn = isNew && !result.isAbandoned
	}
	// If the flight was waiting for this process's own loader, that has the original error.
	if errors.Is(result.err, ErrLoadFailed) && f.successor != nil && await(waiting, f.successor.done) {
		return f.successor.outcome
	}
	return result
}

// refresh returns a new value if this caller has the lease and can load one, and otherwise the cached one.
func (l load) refresh(ctx context.Context, lease *pb.LeaseAt, cached outcome) outcome {
	switch {
	case lease == nil:
	case !l.options.inBackground:
		result := l.loadUnder(ctx, ctx, lease)
		if ctx.Err() == context.Canceled {
			return outcome{err: ctx.Err()}
		}
		if result.isOwn && (result.err == nil || errors.Is(result.err, ErrNotFound)) {
			return outcome{data: bytes.Clone(result.data), err: result.err}
		}
	default:
		l.loadInBackground(ctx, lease, func() *flight { return l.replace(l.key) })
	}
	return cached
}

// loadInBackground leads the flight that start returns, or releases the lease if there are too many such loads.
func (l load) loadInBackground(ctx context.Context, lease *pb.LeaseAt, start func() *flight) {
	if !l.refreshes.tryAcquire() { // No caller waits for these, so a slow origin would otherwise get ever more loads.
		go l.cluster.release(l.cluster.life, l.key, lease.Token, "")
		return
	}
	f := start()
	go func(ctx context.Context) {
		defer l.refreshes.release()
		l.runLoader(ctx, lease, f)
	}(detached(ctx))
}

// waitForOthers waits until the key has a value, its load has failed, or this process gets the lease.
func (l load) waitForOthers(ctx, waiting context.Context, f *flight) outcome {
	for round, deadline := 0, time.Now().Add(l.timeout); time.Now().Before(deadline); round++ {
		asked := time.Now()
		found, err := l.askForLease(waiting)
		failure := found.GetLoadFailure()
		l.noteThrottling(failure)
		switch {
		case err != nil && (hasEnded(waiting) || l.life.Err() != nil):
			return l.finish(l.key, f, outcome{isAbandoned: true})
		case isOutage(err):
			return l.withoutCache(ctx, waiting, f)
		case err != nil:
			return l.finish(l.key, f, outcome{err: err})
		case found.Outcome != pb.GetOutcome_GET_OUTCOME_MISS:
			if len(found.LeaseToken) > 0 { // The next caller refreshes the value.
				go l.cluster.release(l.cluster.life, l.key, found.LeaseToken, "")
			}
			return l.finish(l.key, f, outcomeOf(found.Outcome, found.Value, asked))
		case len(found.LeaseToken) > 0:
			return l.runLoader(ctx, &pb.LeaseAt{Token: found.LeaseToken, LeaseMs: found.LeaseMs, RecentlyChanged: found.RecentlyChanged}, f)
		case failure != nil && !failure.MayWait:
			metadata := map[string]string{"retry_after_ms": strconv.Itoa(int(failure.RetryAfterMs))}
			return l.finish(l.key, f, outcome{err: &Error{codes.Aborted, "LOAD_FAILED", "another caller's load failed: " + failure.Error, metadata}})
		}
		sleep(waiting, backoff(round)-time.Since(asked)) // A node with too many waiting callers responds at once.
	}
	return l.finish(l.key, f, outcome{err: kind(codes.DeadlineExceeded, "", fmt.Sprintf("no value was loaded within %v", l.timeout))})
}

func (l load) askForLease(ctx context.Context) (found *pb.GetResponse, err error) {
	patience := max(l.cluster.patience(ctx), minAttempt)
	wait := min(leaseWait, patience/2)
	ctx, cancel := context.WithTimeout(ctx, wait+patience)
	defer cancel()
	request := &pb.GetRequest{Key: l.key, Lease: &pb.LeaseOptions{ShortFirst: true}}
	if !l.waits.tryAcquire() { // Thousands of unary calls would overload the node, which looks like an outage.
		result, err := l.cluster.run(ctx, &call{key: l.key, operation: &pb.KeyOperation{Operation: &pb.KeyOperation_Get{Get: request}}})
		return result.GetGet(), err
	}
	defer l.waits.release()
	request.Lease.WaitMs = uint32(wait.Milliseconds())
	err = l.cluster.unary(ctx, l.key, wait, func(ctx context.Context, n *node) (err error) {
		found, err = pb.NewCacheServiceClient(n.conn).Get(ctx, request)
		return err
	})
	return found, err
}

// withoutCache loads during an outage, unless the nodes have been protecting the origin.
func (l load) withoutCache(ctx, _ context.Context, f *flight) outcome {
	if l.isThrottled() {
		return l.finish(l.key, f, outcome{err: errThrottled})
	}
	return l.runLoader(ctx, nil, f)
}

// alone loads a value for this caller only.
func (l load) alone(ctx context.Context) outcome {
	result := l.withoutCache(ctx, ctx, newFlight())
	if result.isAbandoned {
		return outcome{err: l.interrupted(ctx)}
	}
	return result
}

// runLoader calls the loader under a lease, which is nil during an outage. Another goroutine looks after the lease and
// the flight, so that they end in time even if the loader does not.
func (l load) runLoader(caller context.Context, lease *pb.LeaseAt, f *flight) outcome {
	ctx, cancel := l.loaderContext(caller, lease)
	defer cancel()
	traced, loaded := detached(caller), make(chan outcome)
	if !l.spawn(func() { l.supervise(ctx, traced, lease, f, loaded) }) {
		return l.finish(l.key, f, outcome{isAbandoned: true})
	}
	result := outcome{cutoff: time.Now(), uncached: lease == nil}
	if result.data, result.err = l.callLoader(ctx); hasEnded(ctx) || !send(ctx, loaded, result) {
		if l.interrupted(caller) != nil {
			return outcome{isAbandoned: true}
		}
		result.data, result.err = nil, l.tooSlow
		<-ctx.Done()
	}
	storing, stop := context.WithTimeout(caller, l.cluster.patience(caller))
	defer stop()
	await(storing, f.done)
	l.finish(l.key, f, result) // In case a node hangs.
	if !f.isAbandoned {
		result = f.outcome
	}
	result.isOwn = true
	return result
}

// detached returns a context with only the span of ctx. Frameworks reuse a request's context once it has ended.
func detached(ctx context.Context) context.Context {
	return trace.ContextWithSpan(context.Background(), trace.SpanFromContext(ctx))
}

func (l load) loaderContext(ctx context.Context, lease *pb.LeaseAt) (context.Context, context.CancelFunc) {
	ctx = context.WithValue(context.WithValue(ctx, loading{loads: l.loads}, true), loading{l.loads, l.key}, true)
	if lease.GetRecentlyChanged() {
		ctx = context.WithValue(ctx, recentlyChanged{}, true)
	} else {
		ctx = context.WithValue(ctx, recentlyChanged{}, nil) // Hides that of an enclosing load.
	}
	ctx, cancel := context.WithTimeoutCause(ctx, l.timeout, l.tooSlow)
	stop := context.AfterFunc(l.life, cancel)
	return ctx, func() { stop(); cancel() }
}

// supervise renews the lease until the loader has returned or its context has ended. It then fills or releases it.
//
// Renewals go on after a refusal, which may only mean that the key's primary was unreachable. The pauses double, and
// no renewal waits for an earlier one, so a short lease survives the loss of the first.
func (l load) supervise(loaderContext, ctx context.Context, lease *pb.LeaseAt, f *flight, loaded <-chan outcome) {
	longest := time.Duration(max(lease.GetLeaseMs(), 3)) * time.Millisecond / 3
	for age, pause := time.Duration(0), min(firstRenewal, longest); ; pause = min(age, longest) {
		var renewal <-chan time.Time
		if lease != nil {
			renewal = time.After(pause)
		}
		select {
		case <-renewal:
			age += pause
			operation := &pb.KeyOperation{Operation: &pb.KeyOperation_Renew{Renew: &pb.HeldLease{Key: l.key, LeaseToken: lease.Token}}}
			go l.cluster.execute(ctx, &call{key: l.key, operation: operation})
		case result := <-loaded:
			l.finish(l.key, f, l.end(ctx, lease, result))
			return
		case <-loaderContext.Done():
			if context.Cause(loaderContext) == l.tooSlow {
				l.finish(l.key, f, l.end(ctx, lease, outcome{err: l.tooSlow}))
			} else if l.finish(l.key, f, outcome{isAbandoned: true}); lease != nil {
				l.cluster.release(ctx, l.key, lease.Token, "")
			}
			return
		}
	}
}

// end stores the loader's result, or reports its failure or its verification.
func (l load) end(ctx context.Context, lease *pb.LeaseAt, result outcome) outcome {
	if lease == nil {
		return result
	}
	loaded, request := time.Now(), l.options.request(l.key, result.data)
	switch err := result.err; {
	case lease.Verify && (err == nil || errors.Is(err, ErrNotFound)):
		return l.report(ctx, lease, result)
	case errors.Is(err, ErrNotFound):
		request = &pb.SetRequest{Key: l.key, Absent: true, TtlSeconds: seconds(l.options.absentTTL), Tags: l.options.tags}
	case err != nil:
		l.cluster.log.WarnContext(ctx, "cacheservice: a loader failed", "error", err)
		failure := strings.ToValidUTF8(err.Error()[:min(len(err.Error()), maxFailureBytes)], "")
		if old := l.cluster.release(ctx, l.key, lease.Token, cmp.Or(failure, "unknown error")); old != nil {
			return outcomeOf(old.Outcome, old.Value, loaded)
		}
		return outcome{err: err}
	}
	request.LeaseToken, request.LoadSeconds = lease.Token, seconds(loaded.Sub(result.cutoff))
	response, failure := l.cluster.run(ctx, setCall(request))
	if failure != nil {
		l.cluster.log.WarnContext(ctx, "cacheservice: could not store a loaded value", "error", failure)
		if !isTransient(failure) {
			l.cluster.sendRelease(ctx, &pb.ReleaseLeaseRequest{Key: l.key, LeaseToken: lease.Token, TooLarge: isTooLarge(failure)})
		}
	}
	if set := response.GetSet(); set.GetOutcome() == pb.SetOutcome_SET_OUTCOME_STORED ||
		set.GetReason() == pb.NotStoredReason_NOT_STORED_REASON_NO_TTL {
		result.cutoff = loaded // The lease shows that nobody wrote the key during the load.
	}
	return result
}

func (l load) callLoader(ctx context.Context) (data []byte, err error) {
	ctx, span := startSpan(ctx, "load")
	defer span.end(&err)
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("cacheservice: the loader panicked: %v", cause)
			l.cluster.log.ErrorContext(ctx, err.Error(), "stack", string(debug.Stack()))
		}
	}()
	if hasEnded(ctx) {
		return nil, context.DeadlineExceeded
	}
	return l.loader(ctx)
}

// interrupted returns the error of a call that must end, or nil.
func (l load) interrupted(ctx context.Context) error {
	switch {
	case l.life.Err() != nil:
		return ErrClosed
	case hasEnded(ctx):
		return cmp.Or(ctx.Err(), context.DeadlineExceeded)
	}
	return nil
}

// hasEnded also checks the deadline, because a database driver may notice it before the context does.
func hasEnded(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ctx.Err() != nil || ok && !time.Now().Before(deadline)
}

func send[T any](ctx context.Context, channel chan<- T, value T) bool {
	select {
	case channel <- value:
		return true
	case <-ctx.Done():
		return false
	}
}

func isOutage(err error) bool { return isTransient(err) || errors.Is(err, errExhausted) }
