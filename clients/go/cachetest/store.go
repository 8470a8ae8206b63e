package cachetest

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"math"
	"slices"
	"strconv"
	"sync"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// The defaults of a node.
const (
	maxValueBytes = 8 << 20
	leaseTTL      = 10 * time.Second
	slowFailure   = time.Second / 2
	absentTTL     = time.Second
)

// store is a naive model of a node. Only wait and invalidate take the mutex themselves.
type store struct {
	sync.Mutex
	entries   map[string]*entry
	loads     map[string]*loads
	completed map[uint64]*driver.KeyResult // By request id.
	version   uint64
}

type entry struct {
	*driver.SetRequest
	version uint64
	written time.Time
	fullAt  time.Time // Of a token bucket.
	flushAt time.Time // Its moment in a gradual flush. Edits keep it.
}

// loads has the state of one key for the rules in docs/design/loading.md.
type loads struct {
	leases       []*lease
	latest       uint64 // The number of the latest lease.
	decided      uint64 // Callers with a lower ticket get the decision.
	decision     *driver.GetResponse
	slowFailures int
	changed      chan struct{}
}

type lease struct {
	token                   string
	number                  uint64
	version                 uint64 // Of the key's entry when it was granted.
	began, expires, overdue time.Time
	isVoid                  bool      // The key was deleted.
	invalidations           []matcher // Since it was granted. The value's tags are known only when it is stored.
}

type matcher func(key string, tags []string) bool

func newStore() *store {
	return &store{entries: map[string]*entry{}, loads: map[string]*loads{}, completed: map[uint64]*driver.KeyResult{}, version: 1}
}

func (s *store) execute(operation *driver.KeyOperation, requestID uint64) (result *driver.KeyResult, err error) {
	requestID = cmp.Or(cmp.Or(
		operation.GetSet().GetAttempt(), operation.GetDelete().GetAttempt(), operation.GetTouch().GetAttempt(),
		operation.GetIncrement().GetAttempt(), operation.GetRateLimit().GetAttempt(),
	).GetRequestId(), requestID)
	if result := s.completed[requestID]; result != nil {
		return result, nil
	}
	result = &driver.KeyResult{}
	if min(operation.GetTouch().GetTtlSeconds(), operation.GetIncrement().GetTtlSeconds()) < 0 {
		return result, invalid("ttl_seconds must be at least 0")
	}
	switch o := operation.Operation.(type) {
	case *driver.KeyOperation_Get:
		return &driver.KeyResult{Result: &driver.KeyResult_Get{Get: s.get(o.Get)}}, nil
	case *driver.KeyOperation_Set:
		result.Result, err = s.set(o.Set)
	case *driver.KeyOperation_Delete:
		result.Result, err = s.delete(o.Delete)
	case *driver.KeyOperation_Touch:
		result.Result = s.touch(o.Touch)
	case *driver.KeyOperation_Increment:
		result.Result, err = s.increment(o.Increment)
	case *driver.KeyOperation_RateLimit:
		result.Result, err = s.rateLimit(o.RateLimit)
	case *driver.KeyOperation_Release:
		result.Result = s.release(o.Release)
	case *driver.KeyOperation_Renew:
		held := s.loadsOf(o.Renew.Key).held(o.Renew.LeaseToken)
		if result.Result = (&driver.KeyResult_Renewed{Renewed: held != nil && !held.isVoid}); held != nil {
			held.expires = time.Now().Add(leaseTTL)
		}
	default:
		err = status.Error(codes.Unimplemented, "the fake has no collections")
	}
	if err != nil {
		return &driver.KeyResult{}, err
	}
	s.completed[requestID] = result
	return result, nil
}

// read describes the entry, which may be nil.
func (e *entry) read(loadFailed bool) *driver.GetResponse {
	if e != nil && (e.flushAt.IsZero() || time.Now().Before(e.flushAt)) {
		found := &driver.GetResponse{Outcome: pb.GetOutcome_GET_OUTCOME_HIT, Value: e.Value, Version: e.version}
		switch left := e.TtlSeconds - time.Since(e.written).Seconds(); {
		case e.TtlSeconds == 0 || left > 0:
			if found.TtlSeconds = max(0, left); e.Absent {
				found.Outcome = pb.GetOutcome_GET_OUTCOME_ABSENT
			}
			return found
		case -left < e.StaleSeconds || loadFailed && -left < e.StaleIfErrorSeconds:
			found.Outcome = pb.GetOutcome_GET_OUTCOME_STALE
			return found
		}
	}
	return &driver.GetResponse{Outcome: pb.GetOutcome_GET_OUTCOME_MISS}
}

// live returns the key's entry if it has a value that is served, or nil.
func (s *store) live(key string) *entry {
	if e := s.entries[key]; e.read(false).Version != 0 && !e.Absent {
		return e
	}
	return nil
}

func (s *store) get(r *driver.GetRequest) *driver.GetResponse {
	if e := s.entries[r.Key]; r.InLoader && e != nil && !e.flushAt.IsZero() {
		delete(s.entries, r.Key)
	}
	found, l := s.entries[r.Key].read(false), s.loadsOf(r.Key)
	switch {
	case r.Lease == nil:
	case found.Outcome == pb.GetOutcome_GET_OUTCOME_STALE:
		l.grant(found, s.entries[r.Key])
	case found.Outcome != pb.GetOutcome_GET_OUTCOME_MISS:
	case r.Ticket != 0 && r.Ticket < l.decided:
		return l.decision
	default:
		l.grant(found, s.entries[r.Key])
		found.Ticket = cmp.Or(r.Ticket, l.latest)
	}
	return found
}

func (s *store) wait(ctx context.Context, request *driver.GetRequest) *driver.GetResponse {
	for timeout := time.After(time.Duration(request.Lease.GetWaitMs()) * time.Millisecond); ; {
		s.Lock()
		found, changed := s.get(request), s.loadsOf(request.Key).changed
		s.Unlock()
		if found.Ticket == 0 || found.LeaseToken != nil {
			return found
		}
		select {
		case <-changed:
		case <-timeout:
			return found
		case <-ctx.Done():
			return found
		}
	}
}

func (s *store) loadsOf(key string) *loads {
	if s.loads[key] == nil {
		s.loads[key] = &loads{changed: make(chan struct{})}
	}
	return s.loads[key]
}

// grant adds a lease to the response, unless its caller has to wait. The key's entry may be nil.
func (l *loads) grant(found *driver.GetResponse, old *entry) {
	now := time.Now()
	running := slices.DeleteFunc(slices.Clone(l.leases), func(each *lease) bool { return now.After(each.expires) })
	if n := len(running); n == 0 || n == 1 && running[0].isVoid || !now.Before(running[n-1].overdue) {
		l.latest++
		found.LeaseToken, found.LeaseMs = []byte(rand.Text()), uint32(leaseTTL.Milliseconds())
		l.leases = append(l.leases, &lease{
			token: string(found.LeaseToken), number: l.latest, version: old.read(true).Version,
			began: now, expires: now.Add(leaseTTL), overdue: now.Add(leaseTTL << n),
		})
	}
}

func (l *loads) held(token []byte) *lease {
	for _, each := range l.leases {
		if each.token == string(token) {
			return each
		}
	}
	return nil
}

// end ends a lease. Unless the decision is nil, the callers get it that were waiting when the load began.
func (l *loads) end(held *lease, decision *driver.GetResponse) {
	if decision != nil && held.number >= l.decided {
		l.decided, l.decision = held.number, decision
	}
	l.leases = slices.DeleteFunc(l.leases, func(each *lease) bool { return each == held })
	l.wake()
}

func (l *loads) wake() {
	close(l.changed)
	l.changed = make(chan struct{})
}

func (s *store) release(r *driver.ReleaseLeaseRequest) *driver.KeyResult_Release {
	if r.Uncached != nil { // It keeps no statistics.
		return &driver.KeyResult_Release{Release: &driver.ReleaseLeaseResponse{}}
	}
	response, l := &driver.ReleaseLeaseResponse{}, s.loadsOf(r.Key)
	e, held, isAnswer := s.entries[r.Key], l.held(r.LeaseToken), r.ErrorKind == pb.ErrorKind_ERROR_KIND_ANSWER
	switch found := e.read(r.Error != ""); {
	case isAnswer && held != nil && e != nil && e.version == held.version:
		e.StaleSeconds, e.StaleIfErrorSeconds = 0, 0
	case isAnswer, r.ErrorKind != pb.ErrorKind_ERROR_KIND_OUTAGE && found.Outcome == pb.GetOutcome_GET_OUTCOME_STALE:
	case found.Version != 0:
		response.Fallback = found
	}
	if held != nil {
		decision := &driver.GetResponse{Outcome: pb.GetOutcome_GET_OUTCOME_MISS}
		switch {
		case r.TooLarge || r.NotCacheable != "":
			l.slowFailures, decision.AwaitedLoad = 0, driver.AwaitedLoad_AWAITED_LOAD_NOT_CACHEABLE
		case r.Error == "":
			decision = nil
		case response.Fallback != nil: // It is for all who are waiting.
			l.latest++
			held.number, decision = l.latest, response.Fallback
		case isAnswer, time.Since(held.began) < slowFailure:
			l.slowFailures, decision.AwaitedLoad = 0, driver.AwaitedLoad_AWAITED_LOAD_FAILED
		case l.slowFailures == 0:
			l.slowFailures, decision = 1, nil
		default:
			decision.LoadFailure = &driver.LoadFailure{Error: r.Error, ErrorKind: r.ErrorKind}
		}
		l.end(held, decision)
	}
	return &driver.KeyResult_Release{Release: response}
}

// put stores an entry. If it derives from another, source is that one.
func (s *store) put(r *driver.SetRequest, source *entry) *entry {
	l := s.loadsOf(r.Key)
	l.leases, l.slowFailures = nil, 0
	l.wake()
	s.version++
	s.entries[r.Key] = &entry{SetRequest: r, version: s.version, written: time.Now()}
	if source != nil {
		s.entries[r.Key].flushAt = source.flushAt
	}
	return s.entries[r.Key]
}

func (s *store) set(r *driver.SetRequest) (*driver.KeyResult_Set, error) {
	response := &driver.SetResponse{Outcome: pb.SetOutcome_SET_OUTCOME_NOT_STORED}
	version, held := s.live(r.Key).read(false).Version, s.loadsOf(r.Key).held(r.LeaseToken)
	_, compares := r.Condition.(*driver.SetRequest_IfVersion)
	switch {
	case len(r.Value) > maxValueBytes:
		return nil, s.refuseAsTooLarge(r)
	case compares && r.GetIfVersion() == 0:
		return nil, invalid("if_version must not be 0")
	case r.GetIfAbsent() && version != 0, r.GetIfPresent() && version == 0, compares && r.GetIfVersion() != version:
		response.Reason = driver.NotStoredReason_NOT_STORED_REASON_CONDITION
	case r.LeaseToken != nil && (held == nil || held.isVoid || slices.ContainsFunc(held.invalidations, func(m matcher) bool { return m(r.Key, r.Tags) })):
		response.Reason = driver.NotStoredReason_NOT_STORED_REASON_LEASE_VOID
	default:
		if r.Absent {
			r.TtlSeconds = cmp.Or(r.TtlSeconds, absentTTL.Seconds())
		}
		var source *entry
		if r.GetIfPresent() || compares {
			source = s.live(r.Key)
		}
		response.Outcome, response.Version = pb.SetOutcome_SET_OUTCOME_STORED, s.put(r, source).version
	}
	if held != nil {
		loaded := (&entry{SetRequest: &driver.SetRequest{Value: r.Value, Absent: r.Absent}}).read(false)
		loaded.AwaitedLoad, s.loads[r.Key].slowFailures = driver.AwaitedLoad_AWAITED_LOAD_VALUE, 0
		s.loads[r.Key].end(held, loaded)
	}
	return &driver.KeyResult_Set{Set: response}, nil
}

// refuseAsTooLarge also deletes the value that an unconditional write was to replace.
func (s *store) refuseAsTooLarge(r *driver.SetRequest) error {
	if r.Condition == nil && r.LeaseToken == nil {
		s.delete(&driver.DeleteRequest{Key: r.Key})
	}
	return failure(codes.InvalidArgument, "INVALID_ARGUMENT", "value must be at most 8 MiB", map[string]string{"field": "value"})
}

func (s *store) delete(r *driver.DeleteRequest) (*driver.KeyResult_Delete, error) {
	outcome, version := pb.DeleteOutcome_DELETE_OUTCOME_DELETED, s.live(r.Key).read(false).Version
	switch {
	case r.IfVersion == nil || version != 0 && *r.IfVersion == version:
		delete(s.entries, r.Key)
		for _, each := range s.loadsOf(r.Key).leases {
			each.isVoid = true
		}
		s.loads[r.Key].wake()
	case *r.IfVersion == 0:
		return nil, invalid("if_version must not be 0")
	default:
		outcome = pb.DeleteOutcome_DELETE_OUTCOME_CONFLICT
	}
	if version == 0 {
		outcome = pb.DeleteOutcome_DELETE_OUTCOME_NOT_FOUND
	}
	return &driver.KeyResult_Delete{Delete: &pb.DeleteResponse{Outcome: outcome}}, nil
}

func (s *store) touch(r *pb.TouchRequest) *driver.KeyResult_Touch {
	response := &pb.TouchResponse{Outcome: pb.TouchOutcome_TOUCH_OUTCOME_NOT_FOUND}
	if e := s.live(r.Key); e != nil {
		e.TtlSeconds = r.TtlSeconds
		response.Outcome, response.Version = pb.TouchOutcome_TOUCH_OUTCOME_TOUCHED, s.put(e.SetRequest, e).version
	}
	return &driver.KeyResult_Touch{Touch: response}
}

func (s *store) increment(r *pb.IncrementRequest) (_ *driver.KeyResult_Increment, err error) {
	count, next := r.Initial, &driver.SetRequest{Key: r.Key, TtlSeconds: r.TtlSeconds}
	if e := s.live(r.Key); e != nil {
		if count, err = strconv.ParseInt(string(e.Value), 10, 64); err != nil {
			return nil, failure(codes.FailedPrecondition, "NOT_A_COUNTER", "the value is not a decimal int64", nil)
		}
		next.TtlSeconds, next.Tags = cmp.Or(e.read(false).TtlSeconds, r.TtlSeconds), e.Tags
	}
	sum := count + r.Delta
	if sum < count != (r.Delta < 0) {
		return nil, failure(codes.FailedPrecondition, "COUNTER_OVERFLOW", "the sum is beyond int64", nil)
	}
	next.Value = strconv.AppendInt(nil, sum, 10)
	return &driver.KeyResult_Increment{Increment: &pb.IncrementResponse{Value: sum, Version: s.put(next, s.live(r.Key)).version}}, nil
}

func (s *store) rateLimit(r *pb.RateLimitRequest) (*driver.KeyResult_RateLimit, error) {
	if r.Limit == 0 || r.PeriodSeconds <= 0 || r.GetCost() > r.GetBurst() {
		return nil, invalid("limit and period_seconds must be above 0, and cost at most burst")
	}
	now, perToken := time.Now(), max(1, time.Duration(math.Round(r.PeriodSeconds*1e9))/time.Duration(r.Limit))
	size, cost, used := perToken*time.Duration(r.GetBurst()), perToken*time.Duration(r.GetCost()), time.Duration(0)
	if e := s.live(r.Key); e != nil {
		if e.fullAt.IsZero() {
			return nil, failure(codes.FailedPrecondition, "WRONG_KIND", "the entry is not a token bucket", nil)
		}
		used = min(size, max(0, e.fullAt.Sub(now)))
	}
	response := &pb.RateLimitResponse{Allowed: used+cost <= size, RetryAfterSeconds: max(0, used+cost-size).Seconds()}
	if response.Allowed && cost > 0 {
		used += cost
		s.put(&driver.SetRequest{Key: r.Key, TtlSeconds: used.Seconds()}, s.live(r.Key)).fullAt = now.Add(used)
	}
	response.Remaining, response.ResetAfterSeconds = uint32((size-used)/perToken), used.Seconds()
	return &driver.KeyResult_RateLimit{RateLimit: response}, nil
}

func (s *store) invalidate(overSeconds float64, matches matcher) (removed uint64) {
	s.Lock()
	defer s.Unlock()
	for key, e := range s.entries {
		if matches(key, e.Tags) && overSeconds > 0 {
			hash := sha256.Sum256([]byte(key))
			delay := overSeconds * float64(binary.BigEndian.Uint32(hash[:])) / math.MaxUint32
			if at := time.Now().Add(time.Duration(delay * 1e9)); e.flushAt.IsZero() || at.Before(e.flushAt) {
				e.flushAt = at
			}
		} else if matches(key, e.Tags) {
			if e.read(true).Version != 0 {
				removed++
			}
			delete(s.entries, key)
		}
	}
	for _, l := range s.loads {
		for _, each := range l.leases {
			each.invalidations = append(each.invalidations, matches)
		}
	}
	return removed
}

func invalid(message string) error {
	return failure(codes.InvalidArgument, "INVALID_ARGUMENT", message, nil)
}

func failure(code codes.Code, reason, message string, metadata map[string]string) error {
	s, _ := status.New(code, message).WithDetails(&errdetails.ErrorInfo{Reason: reason, Domain: "cacheservice", Metadata: metadata})
	return s.Err()
}
