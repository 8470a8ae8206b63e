package cacheservice

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Expected outcomes. Test for them with [errors.Is].
var (
	// ErrCacheMiss means that the cache has no entry. The origin may have a value.
	ErrCacheMiss = errors.New("cacheservice: cache miss")
	// ErrNotFound means that the origin has no value. A [Loader] returns it, and the cache remembers it for [AbsentTTL].
	ErrNotFound = errors.New("cacheservice: the origin has no value")
	// ErrUndecodable means that the cache has a value which the codec cannot read.
	ErrUndecodable = errors.New("cacheservice: undecodable value")
	// ErrConflict means that the condition of a write does not hold.
	ErrConflict = errors.New("cacheservice: condition does not hold")
	// ErrLockBusy means that another caller holds the lock.
	ErrLockBusy = errors.New("cacheservice: lock is busy")
	// ErrLockLost means that a lock was deleted, or not renewed in time. Another caller may hold it now.
	ErrLockLost = errors.New("cacheservice: lock was lost")
	// ErrClosed means that the client has been closed.
	ErrClosed = errors.New("cacheservice: client is closed")
)

// Kinds of [Error], for [errors.Is]. Timeouts match [context.DeadlineExceeded].
var (
	ErrInvalidArgument  = kind(codes.InvalidArgument, "", "invalid argument")
	ErrUnauthenticated  = kind(codes.Unauthenticated, "", "unauthenticated")
	ErrPermissionDenied = kind(codes.PermissionDenied, "", "permission denied")
	ErrNotACounter      = kind(codes.FailedPrecondition, "NOT_A_COUNTER", "not a counter")
	ErrWrongKind        = kind(codes.FailedPrecondition, "WRONG_KIND", "wrong kind of entry")
	ErrOverloaded       = kind(codes.ResourceExhausted, "OVERLOADED", "overloaded")
	ErrUnavailable      = kind(codes.Unavailable, "", "unavailable")
	// ErrCollectionTooLarge means that a collection is too large to be read or changed at one moment.
	ErrCollectionTooLarge = kind(codes.ResourceExhausted, "COLLECTION_TOO_LARGE", "the collection is too large")
	// ErrOutcomeUnknown means that a write that must not run twice, such as an increment, may have been executed.
	ErrOutcomeUnknown = kind(codes.Unavailable, "OUTCOME_UNKNOWN", "the write may have been executed")
	// ErrLockUnavailable means that a lock was refused, because it may have a holder behind a network partition.
	ErrLockUnavailable = kind(codes.Unavailable, "LOCK_UNAVAILABLE", "the lock is unavailable")
	// ErrLoadFailed means that other callers' loads of the value have failed slowly, twice in a row.
	ErrLoadFailed = kind(codes.Aborted, "LOAD_FAILED", "load failed")
	// ErrOriginBusy means that max_concurrent_loads or max_loads_per_second has kept the loader from running.
	// Do not query the database instead. It also matches ErrLoadFailed.
	//
	// If it occurs while the database is idle, look for a [Loader] that calls GetOrLoad with the request's context
	// instead of its own. That call needs a second permit, so such loaders can hold all permits and wait for each other.
	ErrOriginBusy = kind(codes.Aborted, "ORIGIN_BUSY", "the origin is busy")
)

var (
	errQueueFull      = kind(codes.ResourceExhausted, "OVERLOADED", "too many calls are queued for a node")
	errAnswerTooLarge = kind(codes.ResourceExhausted, "ANSWER_TOO_LARGE", "response too large")
	errExhausted      = kind(codes.ResourceExhausted, "", "resource exhausted")
	errNotReady       = kind(codes.Unavailable, "NOT_READY", "the node is about to stop")
	errNoOwner        = kind(codes.Unavailable, "NO_OWNER_REACHABLE", "no owner is reachable")
	errTooFewMembers  = kind(codes.Unavailable, "TOO_FEW_MEMBERS", "too few members")
	errOtherCluster   = kind(codes.FailedPrecondition, "CLUSTER_ID_MISMATCH", "node of another cluster")
)

// Error is a failure that a node reported, or a failure to reach one.
type Error struct {
	Code     codes.Code
	Reason   string // The reason of google.rpc.ErrorInfo, such as "NOT_A_COUNTER". Empty for transport errors.
	Message  string
	Metadata map[string]string // Details such as "field", "bound" and "retry_after_ms".
}

func (e *Error) Error() string { return "cacheservice: " + e.Message }

// Is reports whether target has the same code, and the same reason if it has one.
func (e *Error) Is(target error) bool {
	if target == ErrLoadFailed && e.Is(ErrOriginBusy) {
		return true
	}
	if other, ok := target.(*Error); ok {
		return e.Code == other.Code && (other.Reason == "" || e.Reason == other.Reason)
	}
	return target == context.DeadlineExceeded && e.Code == codes.DeadlineExceeded
}

// KeyErrors has the error of each key that failed in a call for many keys. The other keys succeeded.
type KeyErrors map[string]error

func (e KeyErrors) Error() string {
	for key, err := range e {
		return fmt.Sprintf("%v (key %.64q; %d failed in all)", err, key, len(e))
	}
	return "cacheservice: no key failed"
}

// Unwrap returns the errors of all keys.
func (e KeyErrors) Unwrap() []error { return slices.Collect(maps.Values(e)) }

func (e KeyErrors) orNil() error {
	if len(e) == 0 {
		return nil
	}
	return e
}

// without drops the errors of one kind, and returns nil if no others are left.
func (e KeyErrors) without(target error) error {
	maps.DeleteFunc(e, func(_ string, err error) bool { return errors.Is(err, target) })
	return e.orNil()
}

func kind(code codes.Code, reason, message string) error {
	return &Error{Code: code, Reason: reason, Message: message}
}

func invalid(field, bound string, got any) error {
	message := fmt.Sprintf("%s must be %s, got %.300q", field, bound, fmt.Sprint(got))
	return &Error{codes.InvalidArgument, "INVALID_ARGUMENT", message, map[string]string{"field": field, "bound": bound}}
}

func fromStatus(s *status.Status) *Error {
	err := &Error{Code: s.Code(), Message: s.Message()}
	for _, detail := range s.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			err.Reason, err.Metadata = info.Reason, info.Metadata
		}
	}
	if err.Reason == "" && (err.Code == codes.Canceled || err.Code == codes.Internal) {
		err.Code = codes.Unavailable // gRPC's codes for a closed connection and a reset stream.
	}
	return err
}

// isTransient reports whether another node, or a later attempt, may succeed.
func isTransient(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, context.DeadlineExceeded) || errors.Is(err, errOtherCluster)
}

// isTooLarge reports whether a write was refused for its size. gRPC gives no reason when it refuses a message.
func isTooLarge(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && (e.Metadata["field"] == "value" ||
		e.Code == codes.ResourceExhausted && slices.Contains([]string{"", "RESOURCE_EXHAUSTED", "ENTRY_TOO_LARGE"}, e.Reason))
}

// isResend reports whether a node refused an attempt only because it was sent before the ring changed.
func isResend(err error) (resend bool) {
	if e, ok := err.(*Error); ok {
		_, resend = e.Metadata["resend"]
	}
	return resend
}

// retryAfter returns the pause that an overloaded node has asked for, or a default.
func retryAfter(err error) time.Duration {
	if e, ok := err.(*Error); ok {
		if ms, err := strconv.ParseUint(e.Metadata["retry_after_ms"], 10, 32); err == nil {
			return time.Duration(ms) * time.Millisecond
		}
	}
	return 100 * time.Millisecond
}

// overloadPause is retryAfter with jitter.
func overloadPause(err error) time.Duration {
	pause := retryAfter(err)
	return pause + rand.N(pause/2+1)
}

// isTooManyPops reports whether a node has refused a large pop, which has removed nothing.
func isTooManyPops(err error) bool {
	e, ok := err.(*Error)
	return ok && e.Metadata["resource"] == "popped elements"
}

// isCutOff reports whether the node that responded with err should be avoided.
func isCutOff(err error) bool {
	return errors.Is(err, errNotReady) && !isResend(err) || errors.Is(err, errNoOwner) ||
		errors.Is(err, errTooFewMembers) || errors.Is(err, errOtherCluster)
}
