package cacheservice

import (
	"context"
	"errors"
	"strings"
	"time"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// This file has the operations that values, loads and locks share. Requests have copies of their keys: they may outlive
// a cancelled call, and frameworks such as Fiber then reuse the memory of its strings.

// run executes a call that is not in columns, and returns its result.
func (c *cluster) run(ctx context.Context, call *call) (*driver.KeyResult, error) {
	if err := c.execute(ctx, call); err != nil {
		return nil, err
	}
	return call.result(), nil
}

func getOperation(request *driver.GetRequest) *driver.KeyOperation {
	return &driver.KeyOperation{Operation: &driver.KeyOperation_Get{Get: request}}
}

// lookup reads an entry with its version.
func (c *cluster) lookup(ctx context.Context, request *driver.GetRequest) (*driver.GetResponse, error) {
	request.Key = strings.Clone(request.Key)
	result, err := c.run(ctx, &call{key: request.Key, operation: getOperation(request)})
	return result.GetGet(), err
}

func setCall(request *driver.SetRequest) *call {
	c := &call{key: request.Key, once: request.Condition != nil}
	c.operation = &driver.KeyOperation{Operation: &driver.KeyOperation_Set{Set: request}}
	if request.LeaseToken != nil {
		return c // Any later write voids the token, so a late attempt is harmless.
	}
	c.attempt = &request.Attempt
	return c
}

// storedVersion returns the result of a setCall that has been executed.
func (c *call) storedVersion() (uint64, error) {
	switch {
	case c.err != nil:
		return 0, c.err
	case c.kind == setColumns:
		return c.batch.response.GetSet().Versions[c.row], nil
	case c.result().GetSet().GetOutcome() != pb.SetOutcome_SET_OUTCOME_STORED:
		return 0, ErrConflict
	}
	return c.result().GetSet().Version, nil
}

func (c *cluster) set(ctx context.Context, call *call) (uint64, error) {
	c.execute(ctx, call)
	c.discardOutdated(ctx, call)
	return call.storedVersion()
}

// discardOutdated removes the old value after an unconditional write whose message was too large for a node to read.
func (c *cluster) discardOutdated(ctx context.Context, write *call) {
	isLarge := write.valueBytes() > maxBatchBytes
	if isLarge && !write.once && isTooLarge(write.err) && !errors.Is(write.err, ErrInvalidArgument) {
		c.execute(ctx, deleteCall(write.key, nil, driver.DeleteCause_DELETE_CAUSE_TOO_LARGE))
	}
}

const byApplication = driver.DeleteCause_DELETE_CAUSE_UNSPECIFIED

func deleteCall(key string, version *uint64, cause driver.DeleteCause) *call {
	return deleteCallOf(&driver.DeleteRequest{Key: strings.Clone(key), IfVersion: version, Cause: cause})
}

func deleteCallOf(request *driver.DeleteRequest) *call {
	operation := &driver.KeyOperation{Operation: &driver.KeyOperation_Delete{Delete: request}}
	c := &call{key: request.Key, operation: operation, attempt: &request.Attempt, once: request.IfVersion != nil}
	if !c.once && request.Cause == byApplication && request.LoadedWithinSeconds == 0 {
		c.kind = deleteColumns
	}
	return c
}

// hasDeleted returns the result of a deleteCall that has been executed.
func (c *call) hasDeleted() bool {
	if c.kind == deleteColumns {
		return c.batch.response.GetDelete().Outcomes[c.row] == pb.DeleteOutcome_DELETE_OUTCOME_DELETED
	}
	return c.result().GetDelete().GetOutcome() == pb.DeleteOutcome_DELETE_OUTCOME_DELETED
}

func (c *cluster) delete(ctx context.Context, key string, version *uint64) (bool, error) {
	call := deleteCall(key, version, byApplication)
	err := c.execute(ctx, call)
	return err == nil && call.hasDeleted(), err
}

// discard makes a deletion that the application has not asked for.
func (c *cluster) discard(ctx context.Context, key string, version uint64, cause driver.DeleteCause) error {
	return c.execute(ctx, deleteCall(key, &version, cause))
}

// release gives up a lease. If that fails, the lease expires.
func (c *cluster) release(ctx context.Context, key string, token []byte) {
	c.sendRelease(ctx, &driver.ReleaseLeaseRequest{Key: key, LeaseToken: token})
}

func releaseOperation(request *driver.ReleaseLeaseRequest) *driver.KeyOperation {
	return &driver.KeyOperation{Operation: &driver.KeyOperation_Release{Release: request}}
}

// repeatPauses come before the repeats of a Set or a release that ends a load.
var repeatPauses = []time.Duration{100 * time.Millisecond, 500 * time.Millisecond, 2 * time.Second, 5 * time.Second}

// sendRelease returns nil if the call fails. It then repeats an answer in the background, because a node that has missed
// it would serve the old value in the next outage.
func (c *cluster) sendRelease(ctx context.Context, request *driver.ReleaseLeaseRequest) *driver.ReleaseLeaseResponse {
	operation := releaseOperation(request)
	result, err := c.run(ctx, &call{key: request.Key, operation: operation})
	if request.ErrorKind == answerError && isOutage(err) {
		go c.resend(ctx, call{key: request.Key, operation: operation})
	}
	return result.GetRelease()
}

// resend sends an operation with a lease's token again while it meets an outage, and returns its last error.
func (c *cluster) resend(ctx context.Context, first call) (err error) {
	for _, pause := range repeatPauses {
		if !sleep(c.life, pause) {
			return ErrClosed
		}
		if err = c.execute(ctx, &call{key: first.key, operation: first.operation, isFill: first.isFill, size: first.size}); !isOutage(err) {
			break
		}
	}
	return err
}

func hasValue(outcome pb.GetOutcome) bool {
	return outcome == pb.GetOutcome_GET_OUTCOME_HIT || outcome == pb.GetOutcome_GET_OUTCOME_STALE
}

// missingValue returns the error for an outcome without a value, and otherwise nil.
func missingValue(outcome pb.GetOutcome) error {
	switch {
	case hasValue(outcome):
		return nil
	case outcome == pb.GetOutcome_GET_OUTCOME_ABSENT:
		return ErrNotFound
	}
	return ErrCacheMiss
}
