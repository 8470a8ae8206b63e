package cacheservice

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// This file translates a batch of one row to a FlatRequest, which costs a node less, and the response back.

const maxFlatBytes = 32 << 10 // Nodes gain nothing from a larger flat message.

// flatRequest has the fields of a driver.FlatRequest without pointers, so that none can be left unset.
type flatRequest struct {
	batchID, deadlineMs, requestID, ttlMs uint64
	timeoutMs                             uint32
	kind                                  driver.FlatKind
	first, second, third                  int64
	key                                   string
	value                                 []byte
}

// flatten returns the flat form of a batch, or nil if it has none.
func (b *batch) flatten(timeoutMs uint32, deadlineMs uint64) *driver.FlatRequest {
	isRetry := len(b.retries) > 0 && !b.retries[0].since.IsZero()
	if len(b.keys) > 1 || b.nesting != (nesting{}) || isRetry || len(b.traces) > 0 || b.bytes >= maxFlatBytes {
		return nil
	}
	f := &flatRequest{timeoutMs: timeoutMs, key: b.keys[0]}
	switch b.kind {
	case getColumns:
		f.kind = driver.FlatKind_FLAT_KIND_GET
	case leasedGetColumns:
		f.kind, f.first = driver.FlatKind_FLAT_KIND_GET_OR_LEASE, 1 // A miss with a lease is flat too.
	case setColumns:
		f.kind, f.value, f.ttlMs = driver.FlatKind_FLAT_KIND_SET, b.values[0], b.ttlMs[0]
	case deleteColumns:
		f.kind = driver.FlatKind_FLAT_KIND_DELETE
	case operations:
		if !f.setOperation(b.operations[0]) {
			return nil
		}
	default:
		panic(b.kind.unknown())
	}
	if len(b.operations)+len(b.values) > 0 {
		f.deadlineMs, f.requestID = deadlineMs, b.requestID
	}
	if len(b.retries) > 0 {
		f.requestID = b.retries[0].attempt.RequestId
	}
	if f.value == nil {
		f.value = []byte{}
	}
	return &driver.FlatRequest{
		BatchId: &f.batchID, TimeoutMs: &f.timeoutMs, DeadlineMs: &f.deadlineMs, RequestId: &f.requestID, Kind: &f.kind,
		TtlMs: &f.ttlMs, First: &f.first, Second: &f.second, Third: &f.third, Key: &f.key, Value: f.value,
	}
}

// setOperation reports whether the operation has a flat form.
func (f *flatRequest) setOperation(operation *driver.KeyOperation) bool {
	switch o := operation.Operation.(type) {
	case *driver.KeyOperation_Set:
		r := o.Set
		plain := &driver.SetRequest{Key: r.Key, Value: r.Value, TtlSeconds: r.TtlSeconds, StaleSeconds: r.StaleSeconds, Condition: r.Condition}
		if !r.GetIfAbsent() || proto.Size(r) != proto.Size(plain) { // It has other fields, such as tags.
			return f.setRPC(operation)
		}
		f.kind, f.value = driver.FlatKind_FLAT_KIND_SET_IF_ABSENT, r.Value
		f.ttlMs, f.first = milliseconds(r.TtlSeconds), int64(milliseconds(r.StaleSeconds))
	case *driver.KeyOperation_Touch:
		f.kind, f.ttlMs = driver.FlatKind_FLAT_KIND_TOUCH, milliseconds(o.Touch.TtlSeconds)
	case *driver.KeyOperation_Increment:
		if o.Increment.Initial != 0 || o.Increment.IfPresent {
			return f.setRPC(operation)
		}
		f.kind, f.ttlMs, f.first = driver.FlatKind_FLAT_KIND_INCREMENT, milliseconds(o.Increment.TtlSeconds), o.Increment.Delta
	case *driver.KeyOperation_RateLimit:
		r := o.RateLimit
		f.kind, f.ttlMs = driver.FlatKind_FLAT_KIND_RATE_LIMIT, milliseconds(r.PeriodSeconds)
		f.first, f.second, f.third = int64(r.Limit), int64(r.GetBurst()), int64(r.GetCost())
		return f.ttlMs > 0 // Otherwise the node's error would name ttl_ms, not the period.
	case *driver.KeyOperation_Get, *driver.KeyOperation_Delete, *driver.KeyOperation_Release:
		return f.setRPC(operation)
	case *driver.KeyOperation_Collection:
		return f.setCollection(o.Collection)
	default:
		return false
	}
	return true
}

func (f *flatRequest) setCollection(operation *driver.CollectionOperation) bool {
	if r := operation.GetHashGet(); len(r.GetNames()) == 1 && !r.InLoader {
		f.kind, f.value = driver.FlatKind_FLAT_KIND_HASH_GET, []byte(r.Names[0])
		return true
	}
	r := operation.GetHashSet()
	o := r.GetOptions()
	if r == nil || slices.ContainsFunc(r.Fields, func(field *pb.HashField) bool { return field.TtlSeconds != 0 || len(field.Value) == 0 }) ||
		len(r.Fields) == 0 || proto.Size(o) != proto.Size(&pb.CollectionOptions{TtlSeconds: o.TtlSeconds, Renews: o.Renews}) {
		return f.setRequest(driver.FlatKind_FLAT_KIND_COLLECTION_RPC, operation)
	}
	value, err := proto.Marshal(&pb.HashSetRequest{Fields: r.Fields})
	f.kind, f.value, f.ttlMs = driver.FlatKind_FLAT_KIND_HASH_SET, value, milliseconds(o.TtlSeconds)
	if r.IfAbsent {
		f.second = 1
	}
	if o.Renews {
		f.third = 1
	}
	return err == nil
}

func (f *flatRequest) setRPC(operation *driver.KeyOperation) bool {
	return f.setRequest(driver.FlatKind_FLAT_KIND_KEY_RPC, operation)
}

func (f *flatRequest) setRequest(kind driver.FlatKind, operation proto.Message) bool {
	field, request := chosen(operation)
	if field == nil {
		return false
	}
	value, err := proto.Marshal(request)
	f.kind, f.first, f.value = kind, int64(field.Number()), value
	return err == nil
}

// unflatten turns the response to a flat request into the one that the batch would have got.
func (b *batch) unflatten(request *driver.FlatRequest, response *driver.ExchangeResponse) error {
	r := response.GetFlat()
	if r == nil {
		if results := response.GetOperations().GetResults(); b.kind == deleteColumns && len(results) == 1 {
			response.Batch = deleted(results[0].GetDelete().GetOutcome())
		}
		return nil
	}
	response.RingEpoch, response.ClockMs = r.GetRingEpoch(), r.GetClockMs()
	switch b.kind {
	case getColumns, leasedGetColumns:
		columns := &driver.GetResultColumns{Outcomes: []pb.GetOutcome{pb.GetOutcome(r.GetOutcome())}, Values: [][]byte{r.Value}}
		if columns.Outcomes[0] == pb.GetOutcome_GET_OUTCOME_MISS && len(r.Value) > 0 {
			columns.Leases = []*driver.LeaseAt{{Token: r.Value, LeaseMs: uint32(r.GetFirst()), RecentlyChanged: r.GetSecond() == 1}}
			columns.Tickets, columns.Values[0] = []*driver.TicketAt{{Ticket: r.GetVersion()}}, nil
		}
		response.Batch = &driver.ExchangeResponse_Get{Get: columns}
	case setColumns:
		response.Batch = &driver.ExchangeResponse_Set{Set: &driver.SetResultColumns{Versions: []uint64{r.GetVersion()}}}
	case deleteColumns:
		response.Batch = deleted(pb.DeleteOutcome(r.GetOutcome()))
	case operations:
		result, err := flatResult(request.GetKind(), b.operations[0], r)
		response.Batch = &driver.ExchangeResponse_Operations{Operations: &driver.KeyResults{Results: []*driver.KeyResult{result}}}
		return err
	default:
		panic(b.kind.unknown())
	}
	return nil
}

func deleted(outcome pb.DeleteOutcome) *driver.ExchangeResponse_Delete {
	return &driver.ExchangeResponse_Delete{Delete: &driver.DeleteResultColumns{Outcomes: []pb.DeleteOutcome{outcome}}}
}

func flatResult(kind driver.FlatKind, operation *driver.KeyOperation, r *driver.FlatResponse) (*driver.KeyResult, error) {
	result, outcome, version := &driver.KeyResult{}, r.GetOutcome(), r.GetVersion()
	collection := func() *driver.CollectionResult {
		result.Result = &driver.KeyResult_Collection{Collection: &driver.CollectionResult{}}
		return result.GetCollection()
	}
	switch kind {
	case driver.FlatKind_FLAT_KIND_SET_IF_ABSENT:
		result.Result = &driver.KeyResult_Set{Set: &driver.SetResponse{Outcome: pb.SetOutcome(outcome), Version: version}}
	case driver.FlatKind_FLAT_KIND_TOUCH:
		result.Result = &driver.KeyResult_Touch{Touch: &pb.TouchResponse{Outcome: pb.TouchOutcome(outcome), Version: version}}
	case driver.FlatKind_FLAT_KIND_INCREMENT:
		result.Result = &driver.KeyResult_Increment{Increment: &pb.IncrementResponse{Value: r.GetFirst(), Version: version}}
	case driver.FlatKind_FLAT_KIND_RATE_LIMIT:
		result.Result = &driver.KeyResult_RateLimit{RateLimit: &pb.RateLimitResponse{
			Allowed: outcome == 1, Remaining: uint32(r.GetFirst()), Version: version,
			RetryAfterSeconds: float64(r.GetSecond()) / 1_000, ResetAfterSeconds: float64(r.GetThird()) / 1_000,
		}}
	case driver.FlatKind_FLAT_KIND_KEY_RPC:
		return result, parseResponse(r.Value, operation, result)
	case driver.FlatKind_FLAT_KIND_COLLECTION_RPC:
		return result, parseResponse(r.Value, operation.GetCollection(), collection())
	case driver.FlatKind_FLAT_KIND_HASH_GET:
		found := &driver.HashGetResponse{}
		if pb.GetOutcome(outcome) == pb.GetOutcome_GET_OUTCOME_HIT {
			found.Fields = []*pb.HashField{{Name: operation.GetCollection().GetHashGet().Names[0], Value: r.Value}}
		}
		collection().Result = &driver.CollectionResult_HashGet{HashGet: found}
	case driver.FlatKind_FLAT_KIND_HASH_SET:
		state := &pb.CollectionState{Outcome: pb.CollectionOutcome(outcome), Version: version, Replicas: uint32(r.GetFirst()), Size: uint32(r.GetSecond())}
		collection().Result = &driver.CollectionResult_HashSet{HashSet: &pb.HashSetResponse{State: state, Added: uint32(r.GetThird())}}
	default:
		return result, fmt.Errorf("no result for %v", kind)
	}
	return result, nil
}

// parseResponse fills the field of the result that has the name of the operation's.
func parseResponse(data []byte, operation, result proto.Message) error {
	sent, _ := chosen(operation)
	message := result.ProtoReflect()
	return proto.Unmarshal(data, message.Mutable(message.Descriptor().Fields().ByName(sent.Name())).Message().Interface())
}
