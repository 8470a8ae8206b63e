package cacheservice

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/origin"
	"cacheservice/internal/provenance"
	"cacheservice/internal/spelling"
	"cacheservice/internal/uncached"
	pb "cacheservice/v1"
)

const (
	leaseWait       = time.Second // For which a node holds one request for a value that another process is loading.
	maxFailureBytes = 1_024

	firstRenewal    = 250 * time.Millisecond // A quarter of a short lease. Faster loads send no renewal.
	maxRenewalPause = 750 * time.Millisecond
	permitMs        = 2_500                 // For which a node keeps a load's permit after a renewal, so that a process that ends loses it.
	firstPause      = 20 * time.Millisecond // Of a caller that is queued in an outage. It doubles up to leaseWait.
	minPatience     = 20 * time.Millisecond // Or else requests that are almost late would all go to the origin.
	maxQueued       = 10 * time.Second      // Unless Config.LoadTimeout is set.
	maxNestedWait   = 10 * time.Second      // Of a loader for another load, which may be waiting for it in turn.
)

// A Loader reads a value from its origin, such as a database. It returns [ErrNotFound] if there is none.
//
// Use the context that it is given, and return an error, never a fallback, if the query is cut short. Apply fallbacks
// to the result of [Cache.GetOrLoad], or they may be cached for all callers.
//
// It runs in the goroutine that has called [Cache.GetOrLoad], so it may use the request's memory and transaction, unless
// the call has [InBackground]. Its context ends with the caller's, after Config.LoadTimeout, or when the client is
// closed. It should then return, and its result is discarded, because it may be incomplete. A panic becomes an error.
//
// If it ignores its context, its value is stored even after the caller's has ended. The client cannot see that
// another context, or the end of a transaction, has cut it short.
//
// Pass its context to its own calls of GetOrLoad. Only then do those of the same origin share its permit; see
// [ErrOriginBusy].
type Loader[T any] func(ctx context.Context) (T, error)

// RecentlyChanged tells a [Loader], from its context, whether its key may have been deleted or invalidated within the
// namespace's settle_seconds. A database replica may then still have the old value. It is false during an outage.
func RecentlyChanged(ctx context.Context) bool { return ctx.Value(recentlyChanged{}) != nil }

type recentlyChanged struct{}

// GetOrLoad returns the key's value, and loads and stores it if it is missing or undecodable. One caller in all
// processes loads, under a lease that it renews, and the others wait (Nishtala et al., "Scaling Memcache at Facebook",
// NSDI 2013). If its context ends, one of them loads instead. If the key is written or invalidated during a load, the
// loaded value is returned but not stored. So is a value that is too large or cannot be encoded, which is logged.
//
// A [Loader] that is cut short must return an error, because a fallback may be cached.
//
// If the caller's context ends, the loader's result is discarded. But if the loader has ignored its own context, the
// value is stored when it arrives, and other callers wait for it.
//
// One caller refreshes a value that is [Stale] or about to expire, and the others get the cached one. So does that
// caller after an outage, or if its deadline passes. No loader outlives its call, except with [InBackground].
//
// In a namespace with the setting verify, the loader also runs for a share of the hits, under the same rule. The caller
// gets the cached value whatever happens, unless it proves stale. It is then logged and deleted.
//
// If the cluster fails, or does not respond within half of the caller's time, each process loads for itself, and stores
// nothing. An overloaded node is first asked again for all of Config.Timeout.
//
// The nodes' max_concurrent_loads limits how many loads run at a time, also without the cluster. A caller
// that is queued gets an old value within [StaleIfError], or waits for its turn. It gets [ErrOriginBusy] after 10
// seconds, or after Config.LoadTimeout if that is set. If its context ends first, the error matches that one's too.
//
// A loader's error goes only to its own caller. An outage, such as a timeout, a lost connection or HTTP 503, is replaced
// by an old value if there is one. The application's answer, such as sql.ErrNoRows or HTTP 403, never is, and ends that
// value's stale periods. No other error gets an expired value either. Config.IsOutage
// overrides this. After two slow failures in a row that are no answers, the other callers get [ErrLoadFailed]. A wait for
// others ends after Config.LoadTimeout.
func (c Cache[T]) GetOrLoad(ctx context.Context, key string, loader Loader[T], options ...Option) (value T, err error) {
	ctx, span := startSpan(ctx, "get_or_load")
	defer span.end(&err)
	o, err := parseOptions(options, ofLoads)
	if err != nil {
		return value, err
	}
	var lacksTenant bool
	if key, o.tags, lacksTenant, err = enterLoad(c.client.scope(ctx), key, o.tags, loader != nil); err != nil {
		return value, err
	}
	return c.loadEntered(ctx, key, lacksTenant, loader, o)
}

// loadEntered continues GetOrLoad after enterLoad.
func (c Cache[T]) loadEntered(ctx context.Context, key string, lacksTenant bool, loader Loader[T], o *options) (T, error) {
	switch {
	case o.first != nil: // It may have a lease.
	case lacksTenant:
		return c.loadUnshared(ctx, key, loader, o, uncached.NoTenant)
	case spelling.IsContested(key):
		return c.loadUnshared(ctx, key, loader, o, uncached.OtherTemplate)
	case o.part == nil:
		if held := c.client.cluster.copyOf(ctx, key, true); held != nil {
			if value, err := c.decodeCopy(held); err == nil || err == ErrNotFound { // An undecodable value is replaced below.
				o.recycle()
				return value, err
			}
		}
	}
	return c.getOrLoad(ctx, key, loader, o)
}

func (l *loads) isLoading(ctx context.Context, key string) bool {
	return ctx.Value(loading{l, key}) != nil
}

func (l *loads) newLoad(ctx context.Context, key string, loader Loader[[]byte], o *options, values comparer) (load, error) {
	if l.isLoading(ctx, key) {
		return load{}, kind(codes.FailedPrecondition, "RECURSIVE_LOAD", "a loader reads the key that it is loading")
	}
	job := load{loads: l, key: strings.Clone(key), options: o, loader: loader, values: values}
	job.inLoader, job.frame = isInLoader(ctx), &frame{key: job.key}
	job.frame.outer, _ = ctx.Value(loading{}).(*frame)
	if o.part != nil {
		job.queryID = o.part.id
	}
	return job, nil
}

func (c Cache[T]) getOrLoad(ctx context.Context, key string, loader Loader[T], o *options) (value T, err error) {
	if current := c.client.tenants.Current; o.inBackground && current != nil {
		loader, o.inBackground = withTenant(ctx, current, loader)
	}
	job, err := c.client.cluster.loads.newLoad(ctx, key, c.encoding(loader), o, c)
	if err != nil {
		return value, err
	}
	for round := 0; ; round++ {
		var result outcome
		if round < 2 {
			result = job.get(ctx)
		} else { // The writer of the undecodable value is still active, for instance the previous version of this service.
			job.whyNoLease = uncached.LostLease
			result = job.lead(ctx, nil, nil)
		}
		if own, ok := result.err.(*unencodable); ok {
			return *own.value.(*T), nil
		} else if result.err != nil {
			return value, result.err
		} else if result.isCollection {
			return value, ErrWrongKind
		}
		if value, err = c.decode(result.data); err == nil || round == 2 {
			return value, err
		}
		c.removeUndecodable(ctx, key)
	}
}

// unencodable carries a loaded value to its own caller. Others cannot get a copy of it.
type unencodable struct {
	error
	value any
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
			return nil, &unencodable{err, new(value)}
		}
		if _, err := c.decode(bytes.Clone(data)); err != nil {
			return nil, &unencodable{invalid("value", "one that the codec can read back", err), new(value)}
		}
		return data, nil
	}
}

func (c Cache[T]) removeUndecodable(ctx context.Context, key string) {
	if entry, err := c.lookup(ctx, key); errors.Is(err, ErrUndecodable) {
		if now := time.Now().Unix() / 60; c.client.cluster.loads.replacedAt.Swap(now) != now { // After a release, all may be.
			c.client.cluster.log.Warn("cacheservice: replacing an undecodable value", "error", err)
		}
		// If this fails, the caller loads without the cache.
		c.client.cluster.discard(ctx, key, entry.Version, driver.DeleteCause_DELETE_CAUSE_UNDECODABLE)
	}
}

// patience returns how long a caller of GetOrLoad waits for a response. The rest of its time is for its loader.
func (c *cluster) patience(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return min(c.timeout, max(minPatience, time.Until(deadline)/2))
	}
	return c.timeout
}

// loading marks the context of a key's loader. Its zero value marks that of any loader, and has its frame.
type loading struct {
	loads *loads
	key   string
}

func isInLoader(ctx context.Context) bool { return ctx.Value(loading{}) != nil }

// load is one call of GetOrLoad, on encoded values.
type load struct {
	*loads
	key     string
	options *options
	loader  Loader[[]byte]
	values  comparer
	nesting
	calledAt    uint64 // By loads.clock.
	began       time.Time
	waitEnds    time.Time
	frame       *frame
	isImpatient bool                // It is in a loader, and loads for itself once its wait for another load is over.
	queued      *driver.LoadFailure // Why nobody may load the key yet, if that is so.
	freePermit  func()              // Set if its load has one of the client's permits in an outage.
	whyNoLease  uncached.Reason     // Set if its load gets no lease for a reason that may last, unlike a failure.

	verification *driver.Verification // Under a lease for that, the loader fills it in.
}

// reading is the response to a read that asks for the lease.
type reading struct {
	outcome pb.GetOutcome
	data    []byte
	lease   *driver.LeaseAt
	failure *driver.LoadFailure
	ticket  uint64
	awaited driver.AwaitedLoad
}

// firstReading is the result of a read that was made before the load began.
type firstReading struct {
	reading
	err    error
	isUsed bool
}

// readingAt returns the result of a leased read in columns.
func readingAt(read *call) (reading, error) {
	if read.err != nil {
		return reading{}, read.err
	}
	columns, row := read.batch.response.GetGet(), read.row
	return reading{
		outcome: columns.Outcomes[row], data: columns.Values[row], lease: atRow(columns.Leases, row),
		failure: atRow(columns.LoadFailures, row).GetFailure(), ticket: atRow(columns.Tickets, row).GetTicket(),
	}, nil
}

func readingOf(r *driver.GetResponse) reading {
	found := reading{r.GetOutcome(), r.GetValue(), nil, r.GetLoadFailure(), r.GetTicket(), r.GetAwaitedLoad()}
	if len(r.GetLeaseToken()) > 0 {
		found.lease = &driver.LeaseAt{Token: r.LeaseToken, LeaseMs: r.LeaseMs, RecentlyChanged: r.RecentlyChanged}
	}
	return found
}

func (r reading) mustWait() bool {
	return r.outcome == pb.GetOutcome_GET_OUTCOME_MISS && r.lease == nil &&
		r.awaited == driver.AwaitedLoad_AWAITED_LOAD_UNSPECIFIED && (r.failure == nil || r.failure.MayWait)
}

// get tries the cache again for as long as the load is queued in an outage.
func (l load) get(ctx context.Context) outcome {
	if l.inLoader {
		l.cluster.awaitTopology(ctx)
	}
	l.began, l.calledAt = time.Now(), l.clock.Load()
	for pause, askedAt := firstPause, l.began; ; pause, askedAt = min(2*pause, leaseWait), time.Now() {
		l.planWait()
		result := l.try(ctx)
		if l.queued = result.queued; l.queued == nil {
			return result
		}
		if l.isRefused(askedAt) {
			return l.stopWaiting(ctx)
		}
		l.await(ctx, l.life.Done(), pause/2+rand.N(pause/2))
		if l.frame.outer.addWait(askedAt); !l.mayWait(ctx) {
			return l.stopWaiting(ctx)
		}
	}
}

// planWait decides by the latest topology whether a nested load needs a permit, and how long the caller waits.
func (l *load) planWait() {
	if v := l.cluster.view.Load(); l.inLoader {
		l.needsPermit = v.needsPermit(l.key, l.frame.outer)
		l.isImpatient = !l.needsPermit || v.originOf(namespaceOf(l.key)).MaxConcurrentLoads == 0 // Or else it would pass the limit.
	}
	if l.waitEnds = l.began.Add(l.timeout); l.isImpatient {
		l.waitEnds = l.began.Add(min(l.timeout, maxNestedWait))
	}
}

// try follows the table in clients/conformance/PROTOCOL.md#leases.
func (l load) try(ctx context.Context) outcome {
	found, err := l.read(ctx)
	for round, began, askedAt := 0, time.Now(), l.began; err == nil && found.mustWait(); round++ {
		l.queued, provenance.Of(ctx, l.key).HasWaited = found.failure, true
		l.beginWait()
		// All who wait for a flight ask the node at the same moments, and so share that read.
		if f := l.leased(l.key); f != nil && l.await(ctx, f.done, leaseWait-time.Since(f.began)%leaseWait) &&
			f.isLoaded() && (l.calledAt < f.beganAt || l.calledAt < f.storedAt && !l.inLoader) {
			l.frame.outer.addWait(began)
			return f.shared()
		}
		if !l.mayWait(ctx) || l.isRefused(askedAt) {
			return l.stopWaiting(ctx)
		}
		askedAt = time.Now()
		found, err = l.poll(ctx, found, round)
		l.frame.outer.addWait(began)
	}
	switch {
	case err != nil && l.queued != nil && hasEnded(ctx):
		return l.stopWaiting(ctx)
	case err != nil && (ctx.Err() != nil || !isOutage(err)):
		return outcome{err: err, meetsCollection: errors.Is(err, ErrWrongKind)}
	case err != nil:
		return l.withoutLease(ctx, true)
	case found.lease.GetVerify():
		return l.verify(ctx, found.lease, outcomeOf(found.outcome, found.data))
	case found.outcome != pb.GetOutcome_GET_OUTCOME_MISS:
		return l.refresh(ctx, found)
	case found.lease != nil:
		return l.lead(ctx, found.lease, l.start(l.key))
	case found.awaited == driver.AwaitedLoad_AWAITED_LOAD_FAILED:
		return l.lead(ctx, nil, nil)
	case found.awaited == driver.AwaitedLoad_AWAITED_LOAD_COLLECTION && l.options.isCollection:
		return outcome{data: found.data, isCollection: true}
	case found.awaited != driver.AwaitedLoad_AWAITED_LOAD_UNSPECIFIED:
		l.whyNoLease = uncached.Unstorable
		return l.withoutLease(ctx, false)
	}
	return loadFailed(found.failure)
}

func loadFailed(failure *driver.LoadFailure) outcome {
	return outcome{err: loadError("LOAD_FAILED", "another caller's load failed: ", failure)}
}

func loadError(reason, prefix string, failure *driver.LoadFailure) error {
	metadata := map[string]string{"retry_after_ms": strconv.Itoa(int(failure.RetryAfterMs))}
	if failure.ErrorKind == otherError {
		metadata["error_kind"] = "OTHER"
	}
	return &Error{codes.Aborted, reason, prefix + failure.Error, metadata}
}

func (l load) read(ctx context.Context) (reading, error) {
	if first := l.options.first; first != nil && !first.isUsed {
		first.isUsed = true
		return first.reading, first.err
	}
	read := call{key: l.key, kind: leasedGetColumns, nesting: l.nesting}
	l.cluster.readLeased(ctx, &read)
	return readingAt(&read)
}

// readLeased executes the first reads of loads. They fail at once while all nodes are down.
func (c *cluster) readLeased(ctx context.Context, reads ...*call) {
	if !c.isDown() || ctx.Err() != nil {
		c.executeWithin(ctx, c.patience(ctx), reads...)
		return
	}
	for _, read := range reads {
		read.err = ErrUnavailable
	}
}

// poll asks the node again, in one read for the callers with this ticket. It returns last if it learns nothing new.
func (l load) poll(ctx context.Context, last reading, round int) (reading, error) {
	ticket := last.ticket
	key := pollKey{l.key, ticket, l.nesting}
	entry, isShared := l.polls.LoadOrStore(key, &poll{sentAt: l.clock.Add(1), done: make(chan struct{})})
	p := entry.(*poll)
	switch {
	case !isShared:
		sent, wait := time.Now(), min(leaseWait, time.Until(l.waitEnds))
		if l.leased(l.key) != nil {
			wait = 0
		}
		if p.found, p.err = l.ask(ctx, ticket, wait); p.found.mustWait() {
			sleep(ctx, min(wait, backoff(round))-time.Since(sent)) // A node with too many waiting callers responds at once.
		}
		p.isAbandoned = hasEnded(ctx)
		l.polls.Delete(key)
		close(p.done)
	case !l.await(ctx, p.done, l.timeout) || p.isAbandoned || p.err == nil && p.sentAt <= l.calledAt:
		return last, nil
	case p.found.awaited == driver.AwaitedLoad_AWAITED_LOAD_FAILED:
		return l.ask(ctx, ticket, 0) // Each load counts towards the limits.
	case p.found.lease != nil:
		return reading{outcome: pb.GetOutcome_GET_OUTCOME_MISS, ticket: ticket}, nil
	}
	found := p.found
	found.data = bytes.Clone(found.data)
	return found, p.err
}

// ask makes a read that the node may hold for the time wait.
func (l load) ask(ctx context.Context, ticket uint64, wait time.Duration) (_ reading, err error) {
	patience := max(l.cluster.patience(ctx), minAttempt)
	wait = max(0, min(wait, patience/2))
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < wait+minAttempt {
		wait = 0 // The deadline would end the unary call, which counts against the node.
	}
	if l.queued != nil {
		patience = max(patience, l.cluster.timeout) // A late response must not let this caller pass.
	}
	options := &driver.LeaseOptions{ShortFirst: true, NeedsPermit: l.needsPermit, QueryId: l.queryID}
	request := &driver.GetRequest{Key: l.key, Lease: options, Ticket: ticket, InLoader: l.inLoader}
	var r *driver.GetResponse
	isUnary := wait > 0 && l.waits.tryAcquire() // Thousands of unary calls would overload the node.
	if isUnary {
		defer l.waits.release()
		ctx, cancel := context.WithTimeout(ctx, wait+patience)
		defer cancel()
		request.Lease.WaitMs = uint32(wait.Milliseconds())
		err = l.cluster.unary(ctx, l.key, wait, func(ctx context.Context, n *node) (err error) {
			r, err = driver.NewDriverServiceClient(n.conn).Get(ctx, request)
			return err
		})
	}
	if !isUnary || errors.Is(err, ErrOverloaded) { // In a batch, it is repeated until the timeout.
		request.Lease.WaitMs = 0
		read := call{key: l.key, operation: getOperation(request)}
		if err = l.cluster.executeWithin(ctx, wait+patience, &read); err == nil {
			r = read.result().GetGet()
		}
	}
	return readingOf(r), err
}

// withoutLease applies the nodes' rules to the callers in this process.
func (l load) withoutLease(ctx context.Context, isInOutage bool) outcome {
	awaited, slowFailures := 1, 0 // A load on the node has sent this caller here.
	if isInOutage {
		awaited = 0
	}
	l.queued = nil
	var queued *driver.LoadFailure
	admit := func() bool {
		if isInOutage && (!l.inLoader || l.needsPermit) {
			l.freePermit, queued = l.admit()
		}
		return queued == nil
	}
	for began := time.Now(); awaited < 2; {
		f, wait := l.join(l.key, l.calledAt, isInOutage, admit)
		if f == nil {
			return outcome{queued: queued}
		}
		defer l.leave(l.key, f) // Not earlier, because the next round may wait for the same flight.
		if wait == 0 {
			return l.lead(ctx, nil, f)
		}
		isDone := l.await(ctx, f.done, wait)
		switch l.frame.outer.addWait(began); {
		case !isDone || f.isAbandoned:
			if !l.mayWait(ctx) {
				return l.stopWaiting(ctx)
			}
		case f.isLoaded():
			return f.shared()
		case f.kind == answerError: // Each caller gets its own.
			awaited = 2
		default:
			awaited++
			if _, ok := f.err.(*unencodable); !ok && time.Since(f.began) >= origin.SlowFailure {
				if slowFailures++; slowFailures == 2 {
					return loadFailed(&driver.LoadFailure{Error: describe(f.err), ErrorKind: f.kind})
				}
			}
		}
	}
	if !admit() {
		return outcome{queued: queued}
	}
	return l.lead(ctx, nil, nil)
}

func (l load) admit() (free func(), queued *driver.LoadFailure) {
	if part := l.options.part; part != nil {
		return part.admit(l.key)
	}
	return l.origins.admit(l.key)
}

// beginWait lets the query go on without this key, if it is one of many.
func (l load) beginWait() {
	if part := l.options.part; part != nil {
		part.decide()
	}
}

// await reports whether done is closed within the limit, and before this caller's wait ends.
func (l load) await(ctx context.Context, done <-chan struct{}, limit time.Duration) bool {
	l.beginWait()
	ctx, cancel := context.WithTimeout(ctx, min(limit, time.Until(l.waitEnds)))
	defer cancel()
	return await(ctx, done)
}

func (l load) mayWait(ctx context.Context) bool {
	return l.interrupted(ctx) == nil && time.Now().Before(l.waitEnds)
}

// isRefused reports whether the caller was queued although it asked after its time. By then, a load that was hanging
// when it came has lost its permit.
func (l load) isRefused(askedAt time.Time) bool {
	waited := askedAt.Sub(l.began)
	return l.queued != nil && (waited >= l.permitWait || l.inLoader && waited >= maxNestedWait)
}

func (l load) stopWaiting(ctx context.Context) outcome {
	switch err := l.interrupted(ctx); {
	case l.queued != nil:
		busy := loadError("ORIGIN_BUSY", "the key's load was queued: ", l.queued)
		if err != nil {
			busy = fmt.Errorf("%w (%w)", err, busy)
		}
		return outcome{err: busy}
	case err != nil:
		return outcome{err: err}
	case l.isImpatient:
		return l.lead(ctx, nil, nil)
	}
	return outcome{err: l.waitedTooLong()}
}

func (l *loads) waitedTooLong() error {
	return kind(codes.DeadlineExceeded, "", fmt.Sprintf("no value was loaded within %v (Config.LoadTimeout)", l.timeout))
}

// refresh returns a new value if this caller has the lease and can load one. Otherwise it returns the cached one,
// unless that must not replace the loader's error.
func (l load) refresh(ctx context.Context, cached reading) outcome {
	old := outcomeOf(cached.outcome, cached.data)
	if cached.lease != nil && !l.isUndecodable(old) {
		provenance.Of(ctx, l.key).Refreshes = true
	}
	switch lease := cached.lease; {
	case lease == nil:
	case l.options.inBackground:
		l.loadInBackground(ctx, lease)
	default:
		result := l.runLoader(ctx, lease, l.start(l.key))
		if ctx.Err() == context.Canceled {
			return outcome{err: ctx.Err()}
		}
		if result.hasReturned() || !result.mayGetOld(cached.outcome) || l.isUndecodable(old) {
			return result
		}
	}
	return old
}

// isUndecodable reports whether an old value is of no use in place of a loader's error.
func (l load) isUndecodable(old outcome) bool { return old.err == nil && !l.values.canDecode(old.data) }

// loadInBackground starts a load, or releases the lease if there are too many such loads.
func (l load) loadInBackground(ctx context.Context, lease *driver.LeaseAt) {
	if !l.refreshes.tryAcquire() { // No caller waits for these, so a slow origin would otherwise get ever more loads.
		go l.cluster.release(l.cluster.life, l.key, lease.Token)
		return
	}
	go func(ctx context.Context) {
		defer l.refreshes.release()
		l.runLoader(ctx, lease, nil)
	}(detached(ctx))
}

// lead returns the outcome of this caller's loader.
func (l load) lead(ctx context.Context, lease *driver.LeaseAt, f *flight) outcome {
	if !l.options.inBackground {
		return l.runLoader(ctx, lease, f)
	}
	background, ended := detached(ctx), make(chan outcome, 1)
	if f != nil && !f.hasLease {
		background = trace.ContextWithSpan(f.wanted, trace.SpanFromContext(ctx))
	} else if lease == nil { // Its value is not stored, so it ends with this call.
		var cancel context.CancelFunc
		background, cancel = context.WithCancel(background)
		defer cancel()
	}
	go func() { ended <- l.runLoader(background, lease, f) }()
	select {
	case result := <-ended:
		return result
	case <-ctx.Done():
	case <-l.life.Done():
	}
	return outcome{err: l.interrupted(ctx)}
}

// runLoader calls the loader. Another goroutine looks after the lease and the flight, so that they end in time even if
// the loader does not. Either may be nil.
func (l load) runLoader(caller context.Context, lease *driver.LeaseAt, f *flight) (result outcome) {
	ctx, cancel := l.loaderContext(caller, lease)
	defer cancel()
	wanted, giveUp := context.WithCancelCause(l.life) // It ends once the loader's result would be discarded.
	defer giveUp(nil)
	defer time.AfterFunc(l.timeout, func() { giveUp(l.tooSlow) }).Stop()
	watched := &watchedContext{Context: ctx, giveUp: giveUp}
	if lease == nil || lease.Verify { // A late value could not be stored.
		watched.heed()
	}
	traced, loaded, ended := detached(caller), make(chan outcome), make(chan outcome, 1)
	running, markReturned := context.WithCancel(l.life) // A closed client could not report the loader's end.
	defer markReturned()
	if !l.spawn(func() {
		if lease != nil {
			go l.keepRenewing(wanted, running, traced, lease)
		}
		result, stillLoading := l.supervise(wanted, running, traced, lease, loaded)
		l.finish(l.key, f, result)
		if ended <- result; stillLoading {
			<-running.Done()
			l.cluster.sendRelease(traced, l.releaseRequest(lease, false))
		}
	}) {
		l.finish(l.key, f, outcome{isAbandoned: true})
		return outcome{err: ErrClosed}
	}
	if result.data, result.err = l.callLoader(watched, ctx); !result.hasReturned() {
		result = l.failure(result.err)
	}
	result.isCollection = l.options.isCollection && result.err == nil
	if markReturned(); l.freePermit != nil {
		l.freePermit()
	}
	if hasEnded(ctx) || !send(wanted, loaded, result) {
		if err := l.interrupted(caller); err != nil {
			if watched.isHeeded.Load() || !result.isLoaded() && result.kind != answerError {
				return outcome{err: err}
			}
			if send(wanted, loaded, result); result.isLoaded() {
				return outcome{err: err}
			}
			return result
		}
		result = l.failure(l.tooSlow)
		<-wanted.Done()
	}
	storing, stop := context.WithTimeout(caller, l.cluster.patience(caller))
	defer stop()
	select {
	case final := <-ended:
		if result.hasReturned() || !l.isUndecodable(final) {
			result = final
		}
	case <-storing.Done(): // A node hangs.
		l.finish(l.key, f, result)
	}
	result.data = bytes.Clone(result.data)
	return result
}

// detached returns a context with only the span of ctx. Frameworks reuse a request's context once it has ended.
func detached(ctx context.Context) context.Context {
	return trace.ContextWithSpan(context.Background(), trace.SpanFromContext(ctx))
}

func (l load) loaderContext(ctx context.Context, lease *driver.LeaseAt) (context.Context, context.CancelFunc) {
	ctx = context.WithValue(context.WithValue(ctx, loading{}, l.frame), loading{l.loads, l.key}, true)
	if lease.GetRecentlyChanged() {
		ctx = context.WithValue(ctx, recentlyChanged{}, true)
	} else {
		ctx = context.WithValue(ctx, recentlyChanged{}, nil) // Hides that of an enclosing load.
	}
	ctx, cancel := context.WithTimeoutCause(ctx, l.timeout, l.tooSlow)
	stop := context.AfterFunc(l.life, cancel)
	return ctx, func() { stop(); cancel() }
}

// keepRenewing renews the lease and the permit while the loader is running. A loader that is no longer wanted has no
// lease, but keeps its permit until it is overdue.
//
// Renewals go on after a refusal, because a void load keeps its permit too. Two may be in flight: a short lease survives
// the loss of the first, and more would bury a node that has fallen behind.
func (l load) keepRenewing(wanted, running, ctx context.Context, lease *driver.LeaseAt) {
	term := time.Duration(max(lease.LeaseMs, 3)) * time.Millisecond
	began, longest, inFlight := time.Now(), min(term/3, maxRenewalPause), make(semaphore, 2)
	for pause := min(firstRenewal, longest); sleep(running, pause); pause = min(time.Since(began), longest) {
		if wanted.Err() != nil && time.Since(began) >= term {
			return
		}
		if inFlight.tryAcquire() {
			go func() {
				defer inFlight.release()
				held := &driver.HeldLease{Key: l.key, LeaseToken: lease.Token, PermitMs: permitMs}
				l.cluster.execute(ctx, &call{key: l.key, operation: &driver.KeyOperation{Operation: &driver.KeyOperation_Renew{Renew: held}}})
			}()
		}
	}
}

// supervise waits until the loader has returned or is no longer wanted. It then fills or releases the lease, and
// reports whether it has told the node that the loader is still running.
func (l load) supervise(wanted, running, ctx context.Context, lease *driver.LeaseAt, loaded <-chan outcome) (outcome, bool) {
	began := time.Now()
	select {
	case result := <-loaded:
		return l.end(ctx, lease, result, time.Since(began)), false
	case <-wanted.Done():
	}
	result, stillLoading := outcome{err: wanted.Err(), isAbandoned: true}, running.Err() == nil
	if context.Cause(wanted) == l.tooSlow {
		result = l.failure(l.tooSlow)
	}
	if lease == nil {
		return result, false
	}
	return l.release(ctx, lease, result, stillLoading), stillLoading
}

func (l load) releaseRequest(lease *driver.LeaseAt, stillLoading bool) *driver.ReleaseLeaseRequest {
	waited := time.Duration(l.frame.waited.Load())
	request := &driver.ReleaseLeaseRequest{Key: l.key, LeaseToken: lease.Token, WaitedMs: uint32(waited.Milliseconds())}
	if stillLoading {
		request.StillLoading, request.PermitMs = true, permitMs
	}
	return request
}

// release ends the lease of a load that has failed or was abandoned. After a failure, the node may offer an old value.
func (l load) release(ctx context.Context, lease *driver.LeaseAt, result outcome, stillLoading bool) outcome {
	request := l.releaseRequest(lease, stillLoading)
	if !result.isAbandoned {
		// Its caller gets an answer, and a query logs once for all its keys.
		if l.options.part == nil && (result.kind != answerError || l.options.inBackground || lease.Verify) {
			l.cluster.log.WarnContext(ctx, "cacheservice: a loader failed", "error", result.err)
		}
		request.Error, request.ErrorKind, request.Tags = describe(result.err), result.kind, l.options.tags
	}
	if old := l.cluster.sendRelease(ctx, request).GetFallback(); old != nil && !result.isAbandoned {
		return outcomeOf(old.Outcome, old.Value)
	}
	return result
}

// end stores the loader's result, or reports its failure or its verification.
func (l load) end(ctx context.Context, lease *driver.LeaseAt, result outcome, took time.Duration) outcome {
	switch _, isUnencodable := result.err.(*unencodable); {
	case lease == nil:
		if isUnencodable {
			l.cluster.countUncached(ctx, l.key, uncached.Unstorable)
		} else if result.err == nil && l.whyNoLease != uncached.None {
			l.cluster.countUncached(ctx, l.key, l.whyNoLease)
		}
		return result
	case isUnencodable:
		l.notStored(ctx, lease, result.err, true)
		return result
	case !result.isLoaded():
		return l.release(ctx, lease, result, false)
	case lease.Verify:
		return l.report(ctx, lease, result)
	}
	fill, hasValue := l.fill(result, lease.Token, took), result.err == nil
	sentAt := l.clock.Add(1)
	switch err := l.cluster.execute(ctx, fill); {
	case isTransient(err):
		go l.storeLater(ctx, lease, fill, hasValue, err)
	case err != nil:
		l.notStored(ctx, lease, err, hasValue)
	case fill.hasFilled():
		result.storedAt = sentAt // The lease shows that nobody wrote the key during the load.
		if fill.isFill {
			l.cluster.uncached.Stored(namespaceOf(l.key))
		}
	case hasValue:
		l.cluster.countUncached(ctx, l.key, uncached.LostLease)
	}
	return result
}

// fill returns the call that stores a loaded value, collection or absence.
func (l load) fill(result outcome, token []byte, took time.Duration) *call {
	if result.isCollection {
		return l.collectionFill(result.data, token)
	}
	request := l.options.request(l.key, result.data)
	if result.err != nil {
		request = &driver.SetRequest{Key: l.key, Absent: true, TtlSeconds: seconds(l.options.absentTTL), Tags: l.options.tags}
	} else if l.options.has(ttl) && l.options.ttl == 0 {
		request.ExpiresByDefault = new(false)
	}
	request.LeaseToken, request.LoadSeconds = token, seconds(took)
	return setCall(request)
}

// hasFilled reports whether the lease of a fill that has been executed was valid.
func (c *call) hasFilled() bool {
	if c.isFill {
		_, response := chosen(c.result().GetCollection())
		written, ok := response.(writeResponse)
		return ok && written.GetState().GetOutcome() == pb.CollectionOutcome_COLLECTION_OUTCOME_DONE
	}
	set := c.result().GetSet()
	return set.GetOutcome() == pb.SetOutcome_SET_OUTCOME_STORED || set.GetReason() == driver.NotStoredReason_NOT_STORED_REASON_NO_TTL
}

// storeLater repeats a fill that has reached no node. Otherwise the key's callers would wait until the lease expires.
func (l load) storeLater(ctx context.Context, lease *driver.LeaseAt, fill *call, hasValue bool, err error) {
	size := int64(fill.valueBytes() + len(l.key))
	defer l.unstoredBytes.Add(-size)
	if l.unstoredBytes.Add(size) <= maxUnstoredBytes {
		err = l.cluster.resend(ctx, *fill)
	}
	if err != nil && l.life.Err() == nil {
		l.notStored(ctx, lease, err, hasValue)
	}
}

func (l load) notStored(ctx context.Context, lease *driver.LeaseAt, err error, hasValue bool) {
	l.cluster.log.WarnContext(ctx, "cacheservice: could not store a loaded value", "error", err)
	if isTransient(err) {
		return
	}
	if hasValue && !lease.Verify {
		l.cluster.countUncached(ctx, l.key, uncached.Unstorable)
	}
	l.cluster.sendRelease(ctx, &driver.ReleaseLeaseRequest{Key: l.key, LeaseToken: lease.Token, TooLarge: isTooLarge(err), NotCacheable: describe(err)})
}

// describe returns the error's text as far as a node accepts it.
func describe(err error) string {
	text := fmt.Sprint(err) // It recovers if Error panics, as for a nil pointer. Nothing else would in this goroutine.
	return cmp.Or(strings.ToValidUTF8(text[:min(len(text), maxFailureBytes)], ""), "unknown error")
}

// callLoader gives the loader the first context. The second ends with it, and may be asked without heeding it.
func (l load) callLoader(ctx, unwatched context.Context) (data []byte, err error) {
	ctx, span := startSpan(ctx, "load")
	defer span.end(&err)
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("cacheservice: the loader panicked: %v", cause)
			l.cluster.log.ErrorContext(ctx, err.Error(), "stack", string(debug.Stack()))
		}
	}()
	if hasEnded(unwatched) {
		return nil, context.DeadlineExceeded
	}
	l.frame.isRunning.Store(true)
	defer l.frame.isRunning.Store(false)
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
