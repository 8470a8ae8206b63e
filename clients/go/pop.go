package cacheservice

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// maxTurnWait limits one call that waits for an element, so that a connection that has died in silence is noticed.
const maxTurnWait = time.Minute

// Popped is the result of [List.Pop]. Its Size tells whether elements are left.
type Popped[T any] struct {
	Write
	Elements []T // In the order in which they were removed.
}

// UndecodableElementsError has the elements that [List.Pop] has removed, but could not decode. It matches
// [ErrUndecodable].
type UndecodableElementsError struct {
	Elements [][]byte // As they were stored.
	cause    error
}

func (e *UndecodableElementsError) Error() string {
	return fmt.Sprintf("%v; %d such elements have left the list, and are in this error", e.cause, len(e.Elements))
}

func (e *UndecodableElementsError) Unwrap() error { return e.cause }

// Pop removes up to count elements from the end, or [AtFront], and returns them. It takes at most 1 MiB, or one larger
// element. If the list is empty, it returns none, at once or after [WaitFor].
//
// No element is lost. If the context ends, they are pushed back to where they were, before any later write of this
// client. It fails with [ErrOutcomeUnknown] if no node can tell the result in time, and pushes them back if one does
// later. It also fails so if an earlier call had the same [IdempotencyKey]. If some elements cannot be decoded, they
// leave the list in an [UndecodableElementsError], and the others are pushed back.
func (l List[T]) Pop(ctx context.Context, count int, options ...Option) (popped Popped[T], err error) {
	ctx, span := startSpan(ctx, "list_pop")
	defer span.end(&err)
	o, err := parseOptions(options, ofCollectionWrites|atFront|waitFor)
	pinned, c := l.handle.pinned(ctx), l.handle.client.cluster
	key, _, invalid := pinned.enter(ctx, o)
	if err := cmp.Or(err, invalid, checkText("key", key, maxKeyBytes), checkRange("count", count, 1, maxElements)); err != nil {
		return popped, err
	}
	began := time.Now()
	until := began.Add(o.wait)
	// A duplicate need not wait for its error.
	for isDue := o.wait == 0 || o.has(idempotencyKey); ; isDue = false {
		if !isDue {
			if isDue, err = c.awaitTurn(ctx, key, began, until); !isDue {
				return Popped[T]{}, err
			}
		}
		_, common, _ := pinned.enter(ctx, o)
		request := &driver.ListPopRequest{Count: uint32(count), AtFront: o.has(atFront), MaxBytes: maxPoppedBytes}
		err = c.pops.take(ctx, formOf(request).call(key, request, common), until, func(response *driver.ListPopResponse) (rejected [][]byte, err error) {
			if response.State.GetOutcome() == pb.CollectionOutcome_COLLECTION_OUTCOME_ALREADY_DONE {
				return nil, fmt.Errorf("%w: an earlier pop with this IdempotencyKey has got the elements", ErrOutcomeUnknown)
			}
			if popped.Write, err = writeOf(response); err == nil {
				popped.Elements, rejected, err = l.decodePopped(response.Elements)
			}
			return rejected, err
		})
		if err != nil || len(popped.Elements) > 0 || !time.Now().Before(until) {
			return popped, err
		}
	}
}

// decodePopped returns all elements, or else an error with the undecodable ones, and the others to push back.
func (l List[T]) decodePopped(stored [][]byte) (elements []T, others [][]byte, _ error) {
	failure := &UndecodableElementsError{}
	for _, data := range stored {
		if element, err := l.values.decode(bytes.Clone(data)); err == nil {
			elements, others = append(elements, element), append(others, data)
		} else {
			failure.Elements, failure.cause = append(failure.Elements, data), cmp.Or(failure.cause, err)
		}
	}
	if failure.cause != nil {
		return nil, others, failure
	}
	return elements, nil, nil
}

// awaitTurn reports whether the caller should pop now. The wait removes nothing, so it can be cancelled and repeated.
func (c *cluster) awaitTurn(caller context.Context, key string, began, until time.Time) (isDue bool, err error) {
	ctx, cancel := context.WithCancel(detached(caller)) // The caller's deadline would count against the node.
	defer cancel()
	defer context.AfterFunc(caller, cancel)()
	key = strings.Clone(key)
	for isFirst := true; !isDue && err == nil && (isFirst || time.Now().Before(until)); isFirst = false {
		wait := max(0, min(time.Until(until), maxTurnWait))
		ends := time.Now().Add(wait)
		err = c.unary(ctx, key, wait, func(ctx context.Context, n *node) error {
			response, err := driver.NewCollectionDriverServiceClient(n.conn).ListPop(ctx, &driver.ListPopRequest{
				Key: key, WaitOnly: true, WaitSeconds: seconds(max(time.Until(ends), time.Millisecond)),
				WaitedMs: uint32(min(time.Since(began).Milliseconds(), math.MaxUint32)),
			})
			isDue = response.GetIsDue()
			return err
		})
		if errors.Is(err, ErrOverloaded) && time.Now().Before(until) && sleep(ctx, overloadPause(err)) {
			isDue, err = true, nil // The node has no room for the wait, so the caller polls.
		}
	}
	if caller.Err() != nil {
		return false, caller.Err()
	}
	return isDue, err
}
