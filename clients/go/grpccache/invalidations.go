package grpccache

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"

	"cacheservice"
)

const (
	minInvalidation = 100 * time.Millisecond // For which a response waits, however close the call's deadline is.
	lateCommit      = 5 * time.Second        // When that of a handler that was cut short is repeated.
	retryPause      = 500 * time.Millisecond
	maxQueueBytes   = 4 << 20
	recordBytes     = 160 // For each name besides its text: the map's slots, and the copy that is being repeated.
	namesAtOnce     = 64
)

// errLost is not UNAVAILABLE, because the caller must not repeat the change.
var errLost = status.Error(codes.Internal, "the call has taken effect, but its cached responses could not be invalidated")

// name is a key or a tag.
type name struct {
	text  string
	isTag bool
}

func (n name) stored(scope cacheservice.Scope) (_ name, err error) {
	if n.isTag {
		n.text, err = scope.Tag(n.text)
	} else {
		n.text, err = scope.Key(n.text)
	}
	return n, err
}

// invalidations removes what the calls of an invalidating method may have changed.
type invalidations struct {
	*method
	queue *queue
	count func(context.Context, outcome)
}

func (i *invalidations) serve(ctx context.Context, scope cacheservice.Scope, request any, fields protoreflect.Message, handler grpc.UnaryHandler) (response any, err error) {
	names := i.removedBy(fields) // The handler may change its request.
	for at, n := range names {
		if names[at], err = n.stored(scope); err != nil {
			return nil, status.Errorf(codes.FailedPrecondition, "the call's cached responses cannot be invalidated: %v", err)
		}
	}
	defer func() {
		result, isLost := i.after(ctx, names, status.Code(err))
		if i.count(ctx, result); isLost && err == nil {
			response, err = nil, errLost
		}
	}()
	return handler(ctx, request)
}

// after invalidates now, or else later. It waits for half of the call's time, so that its caller still gets the reply.
func (i *invalidations) after(call context.Context, names []name, code codes.Code) (_ outcome, isLost bool) {
	if code == codes.Unauthenticated || code == codes.PermissionDenied {
		return skipped, false
	}
	deadline, hasDeadline := call.Deadline()
	hasLeft := call.Err() != nil || hasDeadline && !time.Now().Before(deadline)
	if hasLeft && code != codes.OK { // The database may still commit its query.
		i.queue.repeatLater(names)
	}
	ctx := trace.ContextWithSpan(context.Background(), trace.SpanFromContext(call))
	if hasDeadline && !hasLeft {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, max(minInvalidation, time.Until(deadline)/2))
		defer cancel()
	}
	return i.queue.removeOrAdd(ctx, names)
}

// remove makes one attempt for all names at once, and returns the error of each.
func remove(ctx context.Context, client *cacheservice.Client, names []name) []error {
	errs := make([]error, len(names))
	var attempts sync.WaitGroup
	for i, n := range names {
		attempts.Go(func() {
			if n.isTag {
				_, errs[i] = client.InvalidateTag(ctx, n.text)
			} else {
				_, errs[i] = client.Delete(ctx, n.text)
			}
		})
	}
	attempts.Wait()
	return errs
}

// queue has the names whose entries are still to be removed. A goroutine repeats that for as long as there are any.
type queue struct {
	client  *cacheservice.Client
	metrics metrics
	closing chan struct{}
	retries sync.WaitGroup
	close   func() error

	mutex      sync.RWMutex
	pending    map[name]uint64 // The number of its last failure. A removal makes up only for those before it.
	failures   uint64
	bytes      int
	isRetrying bool
	isClosed   bool
	loggedAt   time.Time
}

func newQueue(client *cacheservice.Client, metrics metrics) *queue {
	q := &queue{client: client, metrics: metrics, closing: make(chan struct{}), pending: map[name]uint64{}}
	q.close = sync.OnceValue(q.finish)
	return q
}

// covers reports whether an entry must not be served. Ask before the read, which a removal could overtake.
func (q *queue) covers(key string, tags []string) bool {
	q.mutex.RLock()
	defer q.mutex.RUnlock()
	return q.pending[name{text: key}] > 0 || slices.ContainsFunc(tags, func(tag string) bool { return q.pending[name{tag, true}] > 0 })
}

// add reports whether the name is in the queue.
func (q *queue) add(n name) bool {
	q.mutex.Lock()
	defer q.mutex.Unlock()
	switch size := len(n.text) + recordBytes; {
	case q.isClosed:
		q.drop("the interceptor is closed")
		return false
	case q.pending[n] > 0:
	case q.bytes+size > maxQueueBytes:
		q.drop("too many to remember")
		return false
	default:
		q.bytes += size
		q.metrics.pending.Add(context.Background(), 1)
	}
	q.failures++
	if q.pending[n] = q.failures; !q.isRetrying {
		q.isRetrying = true
		q.start(q.retry)
	}
	return true
}

// removeOrAdd queues only the names that it fails to remove, because the callers of a queued one share no load.
func (q *queue) removeOrAdd(ctx context.Context, names []name) (result outcome, isLost bool) {
	result = done
	for i, err := range remove(ctx, q.client, names) {
		if err != nil {
			result, isLost = deferred, !q.add(names[i]) || isLost
		}
	}
	return result, isLost
}

// repeatLater removes the names after lateCommit, or in the last attempt if that comes first.
func (q *queue) repeatLater(names []name) {
	q.mutex.Lock()
	defer q.mutex.Unlock()
	q.start(func() {
		select {
		case <-time.After(lateCommit):
			q.removeOrAdd(context.Background(), names)
		case <-q.closing:
			for _, n := range names {
				q.add(n)
			}
		}
	})
}

// start runs a goroutine for which finish waits, unless that has begun. The mutex must be held.
func (q *queue) start(run func()) {
	select {
	case <-q.closing:
	default:
		q.retries.Go(run)
	}
}

// forget takes a name out of the queue. The mutex must be held.
func (q *queue) forget(n name) {
	delete(q.pending, n)
	q.bytes -= len(n.text) + recordBytes
	q.metrics.pending.Add(context.Background(), -1)
}

// drop reports that a name is given up, in the log at most once a minute. The mutex must be held.
func (q *queue) drop(reason any) {
	if q.metrics.dropped.Add(context.Background(), 1); time.Since(q.loggedAt) >= time.Minute {
		q.loggedAt = time.Now()
		q.client.Logger().Error("cacheservice: invalidations have failed, and old responses may be served until they expire", "reason", reason)
	}
}

func (q *queue) retry() {
	for isRetrying := true; isRetrying; {
		select {
		case <-time.After(retryPause):
		case <-q.closing:
			return
		}
		q.removeAll()
		q.mutex.Lock()
		isRetrying = len(q.pending) > 0
		q.isRetrying = isRetrying
		q.mutex.Unlock()
	}
}

// removeAll goes through the queue in a random order, until a whole batch fails.
func (q *queue) removeAll() {
	q.mutex.RLock()
	due, lastFailure := slices.Collect(maps.Keys(q.pending)), q.failures
	q.mutex.RUnlock()
	for names := range slices.Chunk(due, namesAtOnce) {
		errs, isStuck := remove(context.Background(), q.client, names), true
		q.mutex.Lock()
		for i, err := range errs {
			if errors.Is(err, cacheservice.ErrInvalidArgument) || errors.Is(err, cacheservice.ErrPermissionDenied) ||
				errors.Is(err, cacheservice.ErrClosed) {
				q.drop(err)
			} else if err != nil {
				continue
			}
			if isStuck = false; q.pending[names[i]] <= lastFailure {
				q.forget(names[i])
			}
		}
		if q.mutex.Unlock(); isStuck {
			return
		}
	}
}

// finish ends the goroutines, makes a last attempt, and gives up what is left.
func (q *queue) finish() error {
	q.mutex.Lock()
	close(q.closing)
	q.mutex.Unlock()
	q.retries.Wait()
	q.removeAll()
	q.mutex.Lock()
	defer q.mutex.Unlock()
	q.isClosed = true
	left := len(q.pending)
	for n := range q.pending {
		q.forget(n)
		q.drop("the interceptor is closed")
	}
	if left > 0 {
		return fmt.Errorf("grpccache: %d keys and tags could not be invalidated", left)
	}
	return nil
}
