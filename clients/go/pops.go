package cacheservice

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/status"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/slots"
	pb "cacheservice/v1"
)

// The response to a pop has the only copy of its elements. This file sees to it that they reach a caller, or return to
// their list; see "Collections" in clients/conformance/PROTOCOL.md.

const (
	maxPoppedBytes   = maxMessageBytes - 512<<10
	largeResultBytes = 16 << 10         // Nodes want such a result acknowledged at once.
	resultsKeptFor   = 10 * time.Minute // By the nodes.
	fetchWindow      = 48 * time.Hour   // Makes a retry a fetch, which executes nothing.
)

// pops tracks the pops of one client.
type pops struct {
	cluster   *cluster
	slots     slots.Slots
	running   sync.WaitGroup
	mutex     sync.Mutex
	isClosed  bool
	returning map[string]*returns // By key.
	returners atomic.Int32        // The length of returning.
}

// pop is one request that removes elements.
type pop struct {
	call     *call
	began    time.Time
	traced   context.Context
	done     chan struct{} // The call and the response may be read once it is closed.
	response *driver.ListPopResponse
}

// returns has the pops of one key that are being undone.
type returns struct {
	queue []*pop
	done  chan struct{}
}

// take executes a pop, and passes its response to use, which returns the elements to push back. An unknown outcome may
// take until the given time to become known.
func (p *pops) take(ctx context.Context, call *call, until time.Time, use func(*driver.ListPopResponse) ([][]byte, error)) error {
	c := p.cluster
	if !p.enter() {
		return ErrClosed
	}
	defer p.running.Done()
	if err := cmp.Or(ctx.Err(), c.outageError()); err != nil {
		return err
	}
	if err := c.abandoned.wait(c.limits.of(ctx, time.Now(), c.timeout)); err != nil {
		return err
	}
	own, err := p.send(ctx, call)
	if errors.Is(err, ErrOutcomeUnknown) {
		own, err = p.recover(ctx, own, until)
	}
	if err != nil {
		return err
	}
	rejected, isUsed := own.response.Elements, false
	defer func() { // Also if the codec panics.
		if own.response.Elements = rejected; len(rejected) > 0 {
			if returned := p.undo(own); isUsed {
				await(ctx, returned)
			}
		}
	}()
	rejected, err = use(own.response)
	isUsed = true
	return err
}

// send executes a pop apart from its caller, and undoes it if that leaves.
func (p *pops) send(ctx context.Context, call *call) (*pop, error) {
	c := p.cluster
	defer c.abandoned.leave(c.abandoned.enter(ctx))
	own := &pop{call: call, began: time.Now(), traced: detached(ctx), done: make(chan struct{})}
	call.skipsAbandoned, call.requestID = true, p.slots.Take()
	execute := func() {
		defer close(own.done)
		if c.execute(own.traced, call) == nil {
			own.response = call.result().GetCollection().GetListPop()
			p.acknowledge(own)
		}
	}
	if ctx.Done() == nil {
		execute()
	} else {
		go execute()
	}
	if !await(ctx, own.done) {
		p.undo(own)
		return nil, ctx.Err()
	}
	return own, call.err
}

// recover fetches the result of a pop whose outcome is unknown. If that takes too long, the pop is undone later.
func (p *pops) recover(ctx context.Context, lost *pop, until time.Time) (*pop, error) {
	fetched, left := make(chan *pop), make(chan struct{})
	defer close(left)
	go func() {
		own := &pop{call: lost.call, began: lost.began, traced: lost.traced, done: lost.done, response: p.fetchPop(lost)}
		if own.response == nil {
			return
		}
		select {
		case fetched <- own:
		case <-left:
			p.pushBack(own)()
		}
	}()
	select {
	case own := <-fetched:
		return own, nil
	case <-time.After(time.Until(until)):
	case <-ctx.Done():
	case <-p.cluster.loads.life.Done():
	}
	return nil, lost.call.err
}

// acknowledge lets the nodes drop their copies of a result. They do that anyway in the end.
func (p *pops) acknowledge(own *pop) {
	id, size := own.call.requestID, 0
	for _, element := range own.response.Elements {
		size += len(element)
	}
	if size < largeResultBytes {
		p.slots.Free(id)
		return
	}
	go func() {
		revoke := &driver.KeyOperation_Revoke{Revoke: &driver.RevokeRequest{Key: own.call.key, RequestId: slots.Acknowledgement(id)}}
		p.cluster.execute(own.traced, &call{key: own.call.key, operation: &driver.KeyOperation{Operation: revoke}})
		p.slots.Free(id)
	}()
}

// undo pushes the pop's elements back once it has ended. Later writes wait for that, and so do reads of its key.
func (p *pops) undo(own *pop) (returned <-chan struct{}) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	key := own.call.key
	if r := p.returning[key]; r != nil {
		r.queue = append(r.queue, own)
		return r.done
	}
	r := &returns{[]*pop{own}, make(chan struct{})}
	p.returning[key] = r
	p.returners.Add(1)
	p.running.Add(1) // Its caller still counts, so close has not returned.
	p.cluster.abandoned.add(func() {
		defer p.running.Done()
		var ended []*pop
		for queue := p.next(key, false); len(queue)+len(ended) > 0; queue = p.next(key, len(ended) == 0) {
			for _, each := range queue {
				<-each.done
			}
			if ended = append(ended, queue...); len(queue) == 0 {
				p.reverse(ended)
				ended = nil
			}
		}
	})
	return r.done
}

// next takes the pops that have come to be undone. If there are none and the others are done, the key's returns end.
func (p *pops) next(key string, mayEnd bool) (queue []*pop) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	r := p.returning[key]
	if queue, r.queue = r.queue, nil; mayEnd && len(queue) == 0 {
		delete(p.returning, key)
		p.returners.Add(-1)
		close(r.done)
	}
	return queue
}

// reverse undoes pops that have ended, the latest first, which restores the order of their elements.
func (p *pops) reverse(ended []*pop) {
	// One that has emptied the list has the version 0, which so becomes the highest.
	order := func(each *pop) uint64 { return each.response.GetState().GetVersion() - 1 }
	slices.SortFunc(ended, func(a, b *pop) int { return cmp.Compare(order(b), order(a)) })
	for _, each := range ended {
		if each.response != nil {
			repeat := p.pushBack(each)
			go repeat()
		} else if errors.Is(each.call.err, ErrOutcomeUnknown) {
			go func() {
				if each.response = p.fetchPop(each); each.response != nil {
					p.pushBack(each)()
				}
			}()
		}
	}
}

// pushBack restores a pop's elements, and the time to live and tags of a list that it has emptied. If that fails, the
// function that it returns repeats it for some minutes, while it is known not to be executed.
func (p *pops) pushBack(own *pop) (repeat func()) {
	elements, key := slices.Clone(own.response.Elements), own.call.key
	if slices.Reverse(elements); len(elements) == 0 {
		return func() {}
	}
	push := func() *call {
		request := &pb.ListPushRequest{Elements: elements, AtFront: own.call.operation.GetCollection().GetListPop().AtFront}
		call := formOf(request).call(key, request, &pb.CollectionOptions{TtlSeconds: own.response.TtlSeconds, Tags: own.response.Tags})
		call.skipsAbandoned = true
		p.cluster.execute(own.traced, call)
		return call
	}
	began := time.Now()
	last := push()
	return func() {
		err := last.err
		for round, giveUp := 0, began.Add(resultsKeptFor); isOutage(err) && time.Now().Before(giveUp); round++ {
			if errors.Is(err, ErrOutcomeUnknown) && last.retry != nil {
				var isExecuted bool
				isExecuted, err = p.fetch(key, last.retry.attempt.RequestId, began, func(ctx context.Context, n *node, o *pb.CollectionOptions) error {
					_, err := pb.NewCollectionServiceClient(n.conn).ListPush(ctx, &pb.ListPushRequest{Key: key, Options: o})
					return err
				})
				if isExecuted || err != nil {
					break
				}
			}
			sleep(p.cluster.life, 16*backoff(round))
			began = time.Now()
			last = push()
			err = last.err
		}
		p.logLoss(key, err)
	}
}

// fetchPop returns the recorded response, an empty one if the pop was not executed, or nil if no node can tell.
func (p *pops) fetchPop(lost *pop) (response *driver.ListPopResponse) {
	key := lost.call.key
	isExecuted, err := p.fetch(key, lost.call.requestID, lost.began, func(ctx context.Context, n *node, o *pb.CollectionOptions) (err error) {
		response, err = driver.NewCollectionDriverServiceClient(n.conn).ListPop(ctx, &driver.ListPopRequest{Key: key, Options: o, MaxBytes: maxPoppedBytes})
		return err
	})
	if p.logLoss(key, err); !isExecuted && err == nil {
		return &driver.ListPopResponse{}
	}
	return response
}

// fetch asks for the recorded result of a write with an unknown outcome, for as long as nodes keep it.
func (p *pops) fetch(
	key string, requestID uint64, began time.Time, rpc func(context.Context, *node, *pb.CollectionOptions) error,
) (isExecuted bool, err error) {
	c := p.cluster
	c.abandoned.wait(limit{caller: c.life}) // All attempts must have expired.
	options := &pb.CollectionOptions{Attempt: &pb.Attempt{RequestId: requestID, RetryWindowSeconds: fetchWindow.Seconds()}}
	for round := 0; ; round++ {
		var refusal *Error
		err = c.unary(c.life, key, 0, func(ctx context.Context, n *node) error {
			err := rpc(ctx, n, options)
			if e := fromStatus(status.Convert(err)); e.Metadata["records_ms"] != "" || e.Metadata["field"] == "request_id" {
				refusal, err = e, nil // Another attempt would get the same.
			}
			return err
		})
		if refusal != nil {
			complete, _ := strconv.ParseInt(refusal.Metadata["records_ms"], 10, 64)
			if refusal.Metadata["field"] == "request_id" || time.Since(began).Milliseconds() < complete {
				return false, nil
			}
			return false, refusal
		}
		if !isOutage(err) || time.Since(began) > resultsKeptFor || !sleep(c.life, 16*backoff(round)) {
			return err == nil, err
		}
	}
}

func (p *pops) logLoss(key string, err error) {
	if err != nil {
		p.cluster.log.Error("cacheservice: elements may be lost, because a pop could not be undone", "key", key, "error", err)
	}
}

// awaitReturns waits until the key's pops have been undone, so that a read sees their elements.
func (p *pops) awaitReturns(ctx context.Context, key string) error {
	if p.returners.Load() == 0 {
		return nil
	}
	p.mutex.Lock()
	r := p.returning[key]
	p.mutex.Unlock()
	if limit := p.cluster.limits.of(ctx, time.Now(), p.cluster.timeout); r != nil && !limit.await(r.done) {
		return fmt.Errorf("cacheservice: waiting for a cancelled pop to be undone: %w", limit.err())
	}
	return nil
}

func (p *pops) enter() bool {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if !p.isClosed {
		p.running.Add(1)
	}
	return !p.isClosed
}

// close waits for the pops in flight, and for the first attempt to undo each. The client's timeout bounds their calls.
func (p *pops) close() {
	p.mutex.Lock()
	p.isClosed = true
	p.mutex.Unlock()
	p.running.Wait()
}
