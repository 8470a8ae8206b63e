package cacheservice

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// Batching has one rule: a queue has at most streamsPerQueue batches in flight, and calls that arrive meanwhile form
// the next one. lanes.go has the exception.
const (
	streamsPerQueue = 2
	maxBatchRows    = 1_000
	maxBatchBytes   = 1 << 20 // A larger value travels alone.
	maxQueueBytes   = 32 << 20
	rowOverhead     = 256 // Bytes that a queued row takes besides its key and value.
	maxTraceparents = 16
)

// batchKind selects the encoding. Columns cost a node far less than a list of operations.
type batchKind uint8

const (
	operations batchKind = iota
	getColumns
	leasedGetColumns
	setColumns
	deleteColumns
	batchKinds
)

// unknown is the error of a switch that lacks a kind. No input can cause it.
func (k batchKind) unknown() error {
	return fmt.Errorf("cacheservice: unknown batch kind %d", k)
}

// batch is one ExchangeRequest. Callers add rows under the queue's mutex, and read the results once done is closed.
type batch struct {
	node  *node
	queue *queue
	kind  batchKind
	nesting
	namespace  string // Of its keys, in a lane.
	requestID  uint64 // Of row 0. The other rows count up from it.
	keys       []string
	operations []*driver.KeyOperation
	values     [][]byte // Of Sets in columns.
	ttlMs      []uint64
	retries    []retry
	traces     []traceContext
	bytes      int
	timeout    time.Duration // The longest attempt timeout of its calls.
	deadline   time.Time     // The latest deadline of its calls.
	sealed     bool          // Rows can no longer be withdrawn.

	done      chan struct{}
	sentKeys  []string  // The keys in the request, where equal reads are one.
	positions []int     // Of each row in sentKeys. Nil if they are the rows themselves.
	expires   time.Time // When the node will no longer execute it. Zero if it certainly was not executed.
	err       error
	rowErrors map[int]error
	response  *driver.ExchangeResponse
}

// retry is a row that keeps the request id of an earlier attempt.
type retry struct {
	attempt *pb.Attempt
	since   time.Time // Zero for a pop, which brings its own id, until it may have been executed.
}

type queue struct {
	mutex   sync.Mutex
	batches []*batch
	bytes   int
	streams int
	isLane  bool
	waiting int             // In a lane, the batches in flight that do not count towards streamsPerQueue.
	open    atomic.Int32    // The streams that have reached the node.
	idle    []chan struct{} // Wakes the streams without a batch. A stack, so that one caller needs one stream.
	rows    int             // Of the last batch, to size the next one.
}

// enqueue adds an attempt of the call to a batch, and sets call.batch and call.row. A caller that gets row 0 must
// announce that batch, once it has added all its rows.
func (n *node) enqueue(call *call, timeout time.Duration, deadline time.Time, traced traceContext) error {
	q, namespace := n.queueOf(call)
	size := rowOverhead + len(call.key) + call.valueBytes()
	for _, tag := range call.operation.GetSet().GetTags() {
		size += len(tag)
	}
	q.mutex.Lock()
	defer q.mutex.Unlock()
	if q.bytes >= maxQueueBytes {
		return errQueueFull
	}
	var b *batch
	for i := len(q.batches) - 1; i >= 0 && b == nil; i-- {
		if q.batches[i].nesting == call.nesting && q.batches[i].namespace == namespace {
			b = q.batches[i]
		}
	}
	if b == nil || len(b.keys) == maxBatchRows || b.bytes+size > maxBatchBytes {
		if b != nil {
			n.dispatch(q) // It is full, so it need not wait for the rest of its caller's rows.
		}
		b = &batch{node: n, queue: q, kind: call.kind, nesting: call.nesting, requestID: 1 + rand.Uint64N(1<<62-maxBatchRows), done: make(chan struct{})}
		b.keys, b.namespace = make([]string, 0, q.rows), strings.Clone(namespace)
		if b.kind == setColumns {
			b.values, b.ttlMs = make([][]byte, 0, q.rows), make([]uint64, 0, q.rows)
		}
		q.batches = append(q.batches, b)
	}
	call.batch, call.row = b, len(b.keys)
	b.keys = append(b.keys, strings.Clone(call.key))
	if call.kind == setColumns {
		b.values, b.ttlMs = append(b.values, call.value), append(b.ttlMs, call.ttlMs)
	} else if call.operation != nil {
		b.operations = append(b.operations, call.operation)
	}
	if call.retry != nil {
		b.retries = append(b.retries, *call.retry)
	} else if call.requestID != 0 {
		*call.attempt = &pb.Attempt{RequestId: call.requestID}
		b.retries = append(b.retries, retry{attempt: *call.attempt})
	}
	if traced.parent != "" && len(b.traces) < maxTraceparents && !slices.Contains(b.traces, traced) {
		b.traces = append(b.traces, traced)
	}
	b.timeout, b.deadline = max(b.timeout, timeout), later(b.deadline, deadline)
	b.bytes += size
	q.bytes += size
	return nil
}

// announce finds a stream for the batch, unless one has taken it. Doing so any earlier would split a call of many keys.
func (b *batch) announce() {
	b.queue.mutex.Lock()
	defer b.queue.mutex.Unlock()
	if slices.Contains(b.queue.batches, b) {
		b.node.dispatch(b.queue)
	}
}

// dispatch wakes or starts a stream for a batch, unless too many are busy. It needs the queue's mutex.
func (n *node) dispatch(q *queue) {
	if last := len(q.idle) - 1; last >= 0 {
		q.idle[last] <- struct{}{}
		q.idle = q.idle[:last]
	} else if q.streams < streamsPerQueue+q.waiting {
		q.streams++
		go n.serve(q)
	}
}

// take waits for the next batch. It returns nil if there are too many streams, and once life has ended and the queue
// is empty.
func (q *queue) take(life context.Context, wake chan struct{}) *batch {
	q.mutex.Lock()
	defer q.mutex.Unlock()
	if q.streams > streamsPerQueue+q.waiting {
		q.streams--
		return nil
	}
	for len(q.batches) == 0 {
		if life.Err() != nil {
			q.streams, q.idle = q.streams-1, nil
			return nil
		}
		q.idle = append(q.idle, wake)
		hasCompany := q.rows > 1
		q.mutex.Unlock()
		select {
		case <-wake:
			if hasCompany {
				runtime.Gosched() // Callers that are ready to run join the batch.
			}
		case <-life.Done():
		}
		q.mutex.Lock()
	}
	b := q.batches[0]
	q.batches, q.bytes, q.rows = slices.Delete(q.batches, 0, 1), q.bytes-b.bytes, len(b.keys)
	return b
}

// fail ends the batches that have not been sent.
func (q *queue) fail(err error) {
	q.mutex.Lock()
	defer q.mutex.Unlock()
	for _, b := range q.batches {
		b.err = err
		close(b.done)
	}
	q.batches, q.bytes = nil, 0
}

// serve sends the queue's batches on one stream, one at a time, until the node is closed or the stream is not needed.
func (n *node) serve(q *queue) {
	s, wake := &stream{node: n, seen: map[string]int{}}, make(chan struct{}, 1)
	for b := q.take(n.life, wake); b != nil; b = q.take(n.life, wake) {
		wasOpen, returned := s.exchange != nil, n.watchForWait(q)
		err := s.roundTrip(b)
		if err != nil && wasOpen && b.expires.IsZero() {
			err = s.roundTrip(b) // The stream has ended while it was idle, or its token has expired.
		}
		returned()
		if isOpen := s.exchange != nil; isOpen && !wasOpen {
			q.open.Add(1)
		} else if wasOpen && !isOpen {
			q.open.Add(-1)
		}
		if err != nil {
			b.err = err
		}
		if isTransient(err) {
			n.avoid()
			q.fail(err)
		}
		if close(b.done); len(b.keys) > 1 {
			runtime.Gosched() // Its callers may call again, and join the next batch.
		}
	}
	if s.exchange != nil {
		s.cancel()
		q.open.Add(-1)
	}
}

// stream is an Exchange stream that is opened on demand.
type stream struct {
	node     *node
	exchange driver.DriverService_ExchangeClient
	cancel   context.CancelFunc
	watchdog *time.Timer
	clock    clock
	seen     map[string]int // For shareReads, which would otherwise allocate it for each batch.
}

// roundTrip sends the batch and stores its results. If the stream fails, it is closed and the error is returned.
func (s *stream) roundTrip(b *batch) error {
	expires := time.Now().Add(b.timeout * 9 / 10) // The node responds first, so that one slow key fails no others.
	if b.deadline.Before(expires) {
		expires = b.deadline
	}
	err := s.open(b.timeout)
	if err == nil {
		err = s.send(b, expires)
	}
	inTime := s.watchdog.Stop()
	if err != nil || !inTime {
		s.cancel()
		s.exchange = nil
	}
	switch {
	case err == nil:
		return nil
	case err == io.EOF: // A draining node has not executed the batches without a response.
		b.expires = time.Time{}
		return errNotReady
	case !inTime:
		return kind(codes.DeadlineExceeded, "", fmt.Sprintf("%s did not respond within %v", s.node.address, b.timeout))
	}
	return fromStatus(status.Convert(err))
}

// open starts the watchdog, and opens the stream unless it is open.
func (s *stream) open(timeout time.Duration) (err error) {
	if s.exchange != nil {
		s.watchdog.Reset(timeout)
		return nil
	}
	ctx, cancel := context.WithCancel(s.node.outgoing(s.node.life))
	s.cancel, s.watchdog, s.clock = cancel, time.AfterFunc(timeout, cancel), clock{}
	if s.exchange, err = driver.NewDriverServiceClient(s.node.conn).Exchange(ctx); err != nil {
		return err
	}
	header, _ := s.exchange.Header()
	if header == nil { // The stream has ended, and Recv tells why.
		_, err = s.exchange.Recv()
		return err
	}
	for _, reading := range header.Get("cacheservice-clock-ms") {
		if ms, err := strconv.ParseUint(reading, 10, 63); err == nil {
			s.clock.observe(ms)
			return nil
		}
	}
	return status.Errorf(codes.Unimplemented, "the response of %s lacks the header cacheservice-clock-ms: a proxy must pass it on", s.node.address)
}

func (s *stream) send(b *batch, expires time.Time) error {
	if time.Until(expires) <= 0 {
		b.err = context.DeadlineExceeded
		return nil
	}
	b.seal()
	b.shareReads(s.seen)
	request := b.request(expires, s.clock)
	if err := s.exchange.Send(request); err == nil {
		b.expires = expires
	} else if err != io.EOF { // After EOF, Recv tells why.
		return err
	}
	response, err := s.exchange.Recv()
	if flat := request.GetFlat(); err == nil && flat != nil {
		err = b.unflatten(flat, response)
	}
	if err != nil {
		return err
	}
	s.clock.observe(response.ClockMs)
	if response.Refused.GetCode() == int32(codes.Unauthenticated) {
		b.expires = time.Time{}
		return status.ErrorProto(response.Refused)
	}
	b.settle(response)
	return nil
}

func (b *batch) seal() {
	b.queue.mutex.Lock()
	defer b.queue.mutex.Unlock()
	b.sealed = true
}

// shareReads sets sentKeys and positions. It gets and leaves seen empty.
func (b *batch) shareReads(seen map[string]int) {
	if b.sentKeys = b.keys; b.kind != getColumns || b.inLoader || len(b.keys) == 1 {
		return
	}
	defer clear(seen)
	for _, key := range b.keys {
		seen[key] = -1
	}
	if len(seen) == len(b.keys) {
		return
	}
	b.sentKeys, b.positions = make([]string, 0, len(seen)), make([]int, len(b.keys))
	for row, key := range b.keys {
		if seen[key] < 0 {
			seen[key] = len(b.sentKeys)
			b.sentKeys = append(b.sentKeys, key)
		}
		b.positions[row] = seen[key]
	}
}

// position returns where the response has a row's result.
func (b *batch) position(row int) int {
	if b.positions == nil {
		return row
	}
	return b.positions[row]
}

// withdraw reports whether it could keep an operation from being sent. A read takes its place, so that the other rows
// keep their positions and request ids.
func (b *batch) withdraw(row int) bool {
	b.queue.mutex.Lock()
	defer b.queue.mutex.Unlock()
	if b.sealed || b.kind != operations {
		return false
	}
	b.operations[row] = getOperation(&driver.GetRequest{Key: b.keys[row]})
	return true
}

func (b *batch) request(expires time.Time, clock clock) *driver.ExchangeRequest {
	timeout := uint32(max(1, time.Until(expires).Milliseconds()))
	for _, r := range b.retries {
		if r.attempt.TimeoutSeconds = float64(timeout) / 1e3; !r.since.IsZero() {
			r.attempt.RetryWindowSeconds = float64(expires.Sub(r.since).Milliseconds()+1) / 1e3
		}
	}
	if flat := b.flatten(timeout, clock.at(expires)); flat != nil {
		return &driver.ExchangeRequest{Batch: &driver.ExchangeRequest_Flat{Flat: flat}}
	}
	request := &driver.ExchangeRequest{TimeoutMs: timeout}
	request.Traceparents, request.Tracestates = traceColumns(b.traces)
	switch b.kind {
	case getColumns, leasedGetColumns:
		columns := &driver.GetColumns{Keys: b.sentKeys, ValuesOnly: true, InLoader: b.inLoader}
		if b.kind == leasedGetColumns {
			columns.Lease = &driver.LeaseOptions{ShortFirst: true, Verifies: true, NeedsPermit: b.needsPermit, QueryId: b.queryID}
		}
		request.Batch = &driver.ExchangeRequest_Get{Get: columns}
		return request
	case setColumns:
		request.Batch = &driver.ExchangeRequest_Set{Set: &driver.SetColumns{Keys: b.keys, Values: b.values, TtlMs: b.ttlMs}}
	case deleteColumns:
		request.Batch = &driver.ExchangeRequest_Delete{Delete: &driver.DeleteColumns{Keys: b.keys}}
	case operations:
		request.Batch = &driver.ExchangeRequest_Operations{Operations: &driver.KeyOperations{Operations: b.operations}}
	default:
		panic(b.kind.unknown())
	}
	request.DeadlineMs, request.Attempt = clock.at(expires), &pb.Attempt{RequestId: b.requestID, TimeoutSeconds: float64(timeout) / 1e3}
	return request
}

func (b *batch) settle(response *driver.ExchangeResponse) {
	var rows int
	switch b.kind {
	case getColumns, leasedGetColumns:
		rows = min(len(response.GetGet().GetOutcomes()), len(response.GetGet().GetValues()))
	case setColumns:
		rows = len(response.GetSet().GetVersions())
	case deleteColumns:
		rows = len(response.GetDelete().GetOutcomes())
	case operations:
		rows = len(response.GetOperations().GetResults())
	default:
		panic(b.kind.unknown())
	}
	switch {
	case response.Refused != nil:
		b.err, b.expires = fromStatus(status.FromProto(response.Refused)), time.Time{}
	case rows != len(b.sentKeys):
		b.err = kind(codes.Internal, "INTERNAL", fmt.Sprintf("got %d results for %d keys", rows, len(b.sentKeys)))
	case len(response.Errors) > 0:
		b.rowErrors = map[int]error{}
	}
	cutOff := isCutOff(b.err)
	if b.response = response; b.err == nil {
		for _, failure := range response.Errors {
			err := fromStatus(status.FromProto(failure.Status))
			b.rowErrors[int(failure.Index)], cutOff = err, cutOff || isCutOff(err)
		}
	}
	if cutOff {
		b.node.avoid()
	} else if b.kind == leasedGetColumns {
		b.node.cluster.refreshIfDue(b.node)
	}
	b.node.observeEpoch(response.RingEpoch)
}

func (b *batch) errorAt(row int) error {
	if b.err != nil {
		return b.err
	}
	return b.rowErrors[b.position(row)]
}

// isInDoubt reports whether a row has failed, but may have been executed or may still be.
func (b *batch) isInDoubt(row int) bool {
	err := b.errorAt(row)
	return !b.expires.IsZero() && isTransient(err) && !isResend(err) &&
		!errors.Is(err, errTooFewMembers) && !errors.Is(err, ErrLockUnavailable)
}

// lostUntil returns when a batch without a response expires. After a response, no node executes its rows.
func (b *batch) lostUntil() time.Time {
	if b.response != nil {
		return time.Time{}
	}
	return b.expires
}

// clock is a lower bound of a node's monotonic clock (Cristian, "Probabilistic Clock Synchronization", 1989).
type clock struct {
	ms       uint64
	received time.Time
}

func (c *clock) observe(ms uint64) {
	if now := time.Now(); c.received.IsZero() || ms > c.at(now) {
		c.ms, c.received = ms, now
	}
}

// at converts a local time to a time on the node's clock that is no later. It allows for a drift of 200 ppm.
func (c clock) at(t time.Time) uint64 {
	elapsed := t.Sub(c.received)
	return uint64(max(1, int64(c.ms)+(elapsed-elapsed/5_000).Milliseconds()))
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
