package cacheservice

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

const (
	maxKeyBytes = 3_072
	minAttempt  = 100 * time.Millisecond
	maxAttempt  = 10 * time.Second // Nodes keep the completion record of a retry for as long.
)

// call is one operation on one key, through all its attempts.
type call struct {
	key       string
	operation *driver.KeyOperation // Nil for reads and Sets in columns.
	attempt   **pb.Attempt         // The operation's field, if it is a write.
	kind      batchKind
	value     []byte // Of a Set in columns, which needs no request.
	ttlMs     uint64
	nesting          // For reads in columns.
	once      bool   // The write is not idempotent, so its caller must learn whether it was executed.
	isFill    bool   // It stores a loaded collection.
	size      int    // Of a collection's request.
	requestID uint64 // Of a pop. Other writes get theirs from their first batch.
	// It continues an earlier call, such as the one that acquired a lock, so it waits for no abandoned write.
	skipsAbandoned bool
	finished       bool

	batch   *batch // Of the last attempt.
	row     int
	err     error
	reason  error // The last one that a node gave for a failed attempt.
	tried   []*node
	retry   *retry    // Set once an attempt of a write may have been executed.
	expires time.Time // When the last attempt without a response expires.
	resumes time.Time // When to ask again, if an overloaded node has refused an attempt.
}

// isPaused reports whether the call waits for an overloaded node. An attempt just before the deadline would time out,
// and make that node look unreachable.
func (c *call) isPaused(now, deadline time.Time) bool {
	return !c.resumes.IsZero() && (now.Before(c.resumes) || deadline.Sub(now) < minAttempt)
}

// isOrdered reports whether the call is a write with a request id, which must not take effect after a later one.
func (c *call) isOrdered() bool { return c.attempt != nil || c.kind == setColumns }

func (c *call) isSet() bool { return c.kind == setColumns || c.operation.GetSet() != nil }

// isWrite also holds for storing a loaded value or collection, which has no attempt.
func (c *call) isWrite() bool { return c.isOrdered() || c.isFill || c.isSet() }

// valueBytes returns the size of what a Set or a collection's request carries.
func (c *call) valueBytes() int { return c.size + len(c.value) + len(c.operation.GetSet().GetValue()) }

func (c *call) result() *driver.KeyResult { return c.batch.response.GetOperations().Results[c.row] }

// attemptTimeout leaves half of the remaining time for failover. Its limit grows with the time that the call has spent,
// so that a frozen node is left early, and a slow network still gets through.
func (c *cluster) attemptTimeout(spent, remaining time.Duration) time.Duration {
	return max(minAttempt, min(remaining/2, c.timeout/4+spent, maxAttempt))
}

// backoff returns the pause after a failed attempt, counted from 0: about 2 ms, doubling to at most 128 ms.
func backoff(attempt int) time.Duration {
	half := time.Millisecond << min(attempt, 6)
	return half + rand.N(half)
}

// execute runs the calls concurrently, each until it has a result or an error, and returns the first error.
func (c *cluster) execute(ctx context.Context, calls ...*call) error {
	began := time.Now()
	limit := c.limits.of(ctx, began, c.timeout)
	deadline := limit.deadline
	outage := c.outageError()
	var heldBack error
	if outage == nil && slices.ContainsFunc(calls, func(call *call) bool { return call.isOrdered() && !call.skipsAbandoned }) {
		heldBack = c.abandoned.wait(limit)
		defer c.abandoned.leave(c.abandoned.enter(ctx))
	}
	for _, call := range calls {
		if call.err = cmp.Or(checkText("key", call.key, maxKeyBytes), outage); call.err == nil && call.isOrdered() {
			call.err = heldBack
		}
		if call.finished = call.err != nil; call.isWrite() {
			c.near.Written(call.key)
		}
	}
	traced := traceContextOf(ctx)
	for round, now := 0, time.Now(); c.interrupted(limit) == nil; round, now = round+1, time.Now() {
		timeout := c.attemptTimeout(now.Sub(began), deadline.Sub(now))
		begun := make([]*batch, 0, 4)
		for _, call := range calls {
			if !call.finished && !call.isPaused(now, deadline) {
				if err := c.pick(call.key, call.tried).enqueue(call, timeout, deadline, traced); err != nil {
					call.err = err
				} else if call.row == 0 {
					begun = append(begun, call.batch)
				}
			}
		}
		for _, b := range begun {
			b.announce()
		}
		finished := true
		for _, call := range calls {
			if !call.finished && call.batch != nil && limit.await(call.batch.done) {
				c.evaluate(call, now)
			}
			finished = finished && call.finished
		}
		if finished || !limit.sleep(backoff(round)) {
			break
		}
	}
	var first error
	for _, call := range calls {
		if !call.finished || call.err != nil {
			c.giveUp(call, c.interrupted(limit))
		}
		if call.isOrdered() {
			c.loads.forget(call.key)
		}
		if call.isWrite() {
			c.near.Written(call.key)
		}
		if call.isSet() {
			c.countSet(ctx, call)
		}
		if first == nil {
			first = call.err
		}
	}
	return first
}

// executeWithin gives reads the time patience, or the client's whole timeout if their nodes are only overloaded.
func (c *cluster) executeWithin(caller context.Context, patience time.Duration, reads ...*call) error {
	if patience >= c.timeout {
		return c.execute(caller, reads...)
	}
	began := time.Now()
	ctx, cancel := context.WithTimeout(caller, patience)
	defer cancel()
	c.execute(ctx, reads...)
	var refused []*call
	for _, read := range reads {
		if errors.Is(read.err, ErrOverloaded) {
			read.batch, refused = nil, append(refused, read) // An attempt in flight was given up, and its lease will be released.
		}
	}
	if len(refused) > 0 {
		ctx, cancel = context.WithDeadline(caller, began.Add(c.timeout))
		defer cancel()
		c.execute(ctx, refused...)
	}
	for _, read := range reads {
		if read.err != nil {
			return read.err
		}
	}
	return nil
}

func (c *cluster) interrupted(limit limit) error {
	if c.life.Err() != nil {
		return ErrClosed
	}
	return limit.err()
}

// evaluate finishes a call whose batch is done, or prepares its next attempt.
func (c *cluster) evaluate(call *call, enqueued time.Time) {
	b := call.batch
	if call.err = b.errorAt(call.row); call.err == nil {
		call.finished = true
		return
	}
	call.batch, call.reason = nil, lastReason(call.reason, call.err)
	c.releaseUnused(b, call.row)
	if call.isOrdered() && b.isInDoubt(call.row) {
		call.expires = later(call.expires, b.lostUntil())
		if call.retry == nil {
			call.retry = &retry{&pb.Attempt{RequestId: cmp.Or(call.requestID, b.requestID+uint64(call.row))}, enqueued}
			if call.kind == setColumns {
				set := setCall(&driver.SetRequest{Key: b.keys[call.row], Value: call.value, TtlSeconds: float64(call.ttlMs) / 1_000})
				call.operation, call.attempt, call.value = set.operation, set.attempt, nil
			}
			call.kind, *call.attempt = operations, call.retry.attempt
		}
	}
	inDoubt := call.once && call.retry != nil
	switch {
	case isResend(call.err), errors.Is(call.err, errAnswerTooLarge) && len(b.keys) > 1:
	case errors.Is(call.err, ErrOverloaded) && !call.isWrite(), isTooManyPops(call.err):
		call.resumes = time.Now().Add(overloadPause(call.err)) // The caller of a read would otherwise query the origin.
	case errors.Is(call.err, ErrLockUnavailable) && !inDoubt:
		call.finished = true // It comes from the key's primary.
	case isTransient(call.err), inDoubt && (b.err != nil || errors.Is(call.err, ErrOverloaded)):
		call.tried = append(call.tried, b.node)
		call.finished = !inDoubt && c.isDown() && c.life.Err() == nil
	default:
		call.finished = true
	}
}

// giveUp sets the final error of a failed or interrupted call, and looks after its attempts that are still alive.
func (c *cluster) giveUp(call *call, interruption error) {
	b, row, expires := call.batch, call.row, call.expires
	if call.once && b != nil && b.withdraw(row) {
		b = nil
	}
	mayExecute := call.isOrdered() && (b != nil || call.retry != nil)
	if !call.finished {
		if call.err == nil && b != nil && interruption == context.DeadlineExceeded {
			call.err = kind(codes.DeadlineExceeded, "", b.node.address+" has not responded")
		}
		call.err = withLastError(interruption, cmp.Or(call.reason, call.err))
		if mayExecute && call.once {
			call.err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, call.err)
		}
	}
	switch {
	case mayExecute:
		c.abandoned.add(func() {
			if b != nil && await(c.life, b.done) {
				sleep(c.life, time.Until(b.lostUntil()))
			}
			sleep(c.life, time.Until(expires))
		})
	case b != nil && (b.kind == leasedGetColumns || call.operation.GetGet().GetLease() != nil):
		go func() {
			<-b.done
			c.releaseUnused(b, row)
		}()
	}
}

// releaseUnused releases a lease that no caller gets, so that others need not wait for its expiry.
func (c *cluster) releaseUnused(b *batch, row int) {
	token := atRow(b.response.GetGet().GetLeases(), row).GetToken()
	if results := b.response.GetOperations().GetResults(); row < len(results) {
		token = results[row].GetGet().GetLeaseToken()
	}
	if len(token) > 0 {
		go c.release(c.life, b.keys[row], token)
	}
}

// unary makes an idempotent call with failover. The node may hold each attempt for the time wait.
func (c *cluster) unary(ctx context.Context, key string, wait time.Duration, rpc func(context.Context, *node) error) error {
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, c.timeout+wait)
	defer cancel()
	deadline, _ := ctx.Deadline()
	ctx = traceContextOf(ctx).outgoing(ctx)
	if err := c.outageError(); err != nil {
		return err
	}
	var err, reason error
	for tried := []*node(nil); c.interrupted(limit{caller: ctx}) == nil; sleep(ctx, backoff(len(tried))) {
		n := c.pick(key, tried)
		attempt, cancel := context.WithTimeout(n.outgoing(ctx), wait+c.attemptTimeout(time.Since(began), time.Until(deadline)))
		failure := rpc(attempt, n)
		cancel()
		if failure == nil {
			return nil
		}
		n.observeError(ctx, failure)
		if c.interrupted(limit{caller: ctx}) != nil {
			break
		}
		if err, tried = fromStatus(status.Convert(failure)), append(tried, n); !isTransient(err) || c.isDown() {
			return err
		}
		reason = lastReason(reason, err)
	}
	return withLastError(c.interrupted(limit{caller: ctx}), cmp.Or(reason, err))
}

// lastReason returns the later error if a node gave it as its reason. A timeout says less than what came before it.
func lastReason(earlier, later error) error {
	if e, ok := later.(*Error); ok && e.Reason != "" && e.Code != codes.DeadlineExceeded {
		return later
	}
	return earlier
}

func withLastError(interruption, last error) error {
	if last == nil {
		return interruption
	}
	return fmt.Errorf("%w (last attempt: %w)", interruption, last)
}

// await returns false if ctx ends before done is closed.
func await(ctx context.Context, done <-chan struct{}) bool { return limit{caller: ctx}.await(done) }

// atRow returns the element of a sparse column, or nil.
func atRow[T interface{ GetIndex() uint32 }](column []T, row int) (none T) {
	for _, element := range column {
		if int(element.GetIndex()) == row {
			return element
		}
	}
	return none
}

// checkText keeps text out of a batch that would make protobuf refuse all of it.
func checkText(field, text string, maxBytes int) error {
	if text == "" || len(text) > maxBytes || !utf8.ValidString(text) {
		return invalid(field, fmt.Sprintf("1 to %d bytes of UTF-8", maxBytes), text)
	}
	return nil
}
