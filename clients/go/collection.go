package cacheservice

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"math"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/uncached"
	pb "cacheservice/v1"
)

// This file has the one path of all operations on collections. Their methods only build requests and read responses.

// All is the count that asks for everything from a position on. Beyond 100,000 elements, or the nodes'
// max_message_bytes, such a read fails with [ErrCollectionTooLarge]; iterate instead.
const All = math.MaxInt

const (
	maxElements = 10_000 // In a request, or a page.
	pageSize    = 1_000  // Of an iteration or a scan.
)

// A Write is the result of a write to a collection. With [ErrConflict], it describes the unchanged collection.
//
// Every write takes the options [TTL], [Renew], [Tags], [IfVersion], [IfPresent] and [IdempotencyKey], and up to 10,000
// elements. It takes effect once, or fails with [ErrOutcomeUnknown]. An empty collection does not exist.
type Write struct {
	Version  uint64 // 0 if the collection does not exist.
	Size     int    // Its fields, elements or members.
	Replicas int    // The nodes that held it when the write was acknowledged.

	Added, Changed, Removed int // Fields or members. Changed counts new scores.
}

// Incremented is the result of adding to a hash's counter or to a score.
type Incremented[N int64 | float64] struct {
	Write
	Value N
}

// handle names a collection.
type handle struct {
	client *Client
	key    string // As the caller has named it.
	scope  *Scope // Set once a call of several steps has read its tenant.
	// patience limits the reads of GetOrLoad, whose loader needs the rest of the time.
	patience time.Duration
}

// pinned returns a handle that keeps the context's present tenant.
func (h handle) pinned(ctx context.Context) handle {
	h.scope = new(h.scopeOf(ctx))
	return h
}

func (h handle) scopeOf(ctx context.Context) Scope {
	if h.scope != nil {
		return *h.scope
	}
	return h.client.scope(ctx)
}

// read returns the response to a request without its key, or the first error of the checks.
func (h handle) read[R proto.Message](ctx context.Context, request proto.Message, checks ...error) (response R, err error) {
	form := formOf(request)
	ctx, span := startSpan(ctx, form.name)
	defer span.end(&err)
	scope, c := h.scopeOf(ctx), h.client.cluster
	if err := cmp.Or(checks...); err != nil {
		return response, err
	}
	if scope.LacksTenant(h.key) {
		c.countUncached(ctx, h.key, uncached.NoTenant)
		return response.ProtoReflect().Type().New().Interface().(R), nil
	}
	key, err := scope.Key(h.key)
	if err != nil {
		return response, err
	}
	if isInLoader(ctx) {
		request.ProtoReflect().Set(form.inLoader, protoreflect.ValueOfBool(true))
	}
	if err := c.pops.awaitReturns(ctx, key); err != nil {
		return response, err
	}
	call := form.call(key, request, nil)
	if err := c.executeWithin(ctx, cmp.Or(h.patience, c.timeout), call); err != nil {
		return response, err
	}
	return form.response(call.result()).(R), nil
}

// writeResponse is the response to any write of a collection.
type writeResponse interface {
	proto.Message
	GetState() *pb.CollectionState
}

// write is like read for a request that also lacks its options.
func (h handle) write[R writeResponse](ctx context.Context, request proto.Message, o *options, checks ...error) (_ Write, response R, err error) {
	form := formOf(request)
	ctx, span := startSpan(ctx, form.name)
	defer span.end(&err)
	key, common, err := h.enter(ctx, o)
	if err := cmp.Or(cmp.Or(checks...), err); err != nil {
		return Write{}, response, err
	}
	result, err := h.client.cluster.run(ctx, form.call(key, request, common))
	if err != nil {
		return Write{}, response, err
	}
	response = form.response(result).(R)
	written, err := writeOf(response)
	return written, response, err
}

// change is a write whose response has only counts.
func (h handle) change(ctx context.Context, request proto.Message, o *options, checks ...error) (Write, error) {
	written, _, err := h.write[writeResponse](ctx, request, o, checks...)
	return written, err
}

// enter returns the stored key of a write, and the options that all writes have.
func (h handle) enter(ctx context.Context, o *options) (string, *pb.CollectionOptions, error) {
	key, tags, err := storedEntry(h.scopeOf(ctx), h.key, o.tags)
	common := &pb.CollectionOptions{
		TtlSeconds: seconds(o.ttl), Renews: o.has(renew), Tags: tags, IfPresent: o.has(ifPresent), IdempotencyKey: o.idempotencyKey,
	}
	if o.has(ifVersion) {
		common.IfVersion = new(o.version)
	}
	return key, common, err
}

func writeOf(response writeResponse) (Write, error) {
	state := response.GetState()
	w := Write{Version: state.GetVersion(), Size: int(state.GetSize()), Replicas: int(state.GetReplicas())}
	if r, ok := response.(interface{ GetAdded() uint32 }); ok {
		w.Added = int(r.GetAdded())
	}
	if r, ok := response.(interface{ GetChanged() uint32 }); ok {
		w.Changed = int(r.GetChanged())
	}
	if r, ok := response.(interface{ GetRemoved() uint32 }); ok {
		w.Removed = int(r.GetRemoved())
	}
	if state.GetOutcome() == pb.CollectionOutcome_COLLECTION_OUTCOME_CONFLICT {
		return w, ErrConflict
	}
	return w, nil
}

// form says where a type of request, and its response, have the fields that all operations share.
type form struct {
	name                   string
	operation, result      protoreflect.FieldDescriptor // In CollectionOperation and CollectionResult.
	key, inLoader, options protoreflect.FieldDescriptor // Nil if the request lacks them.
}

var forms = func() map[protoreflect.MessageDescriptor]*form {
	all := map[protoreflect.MessageDescriptor]*form{}
	operations := new(driver.CollectionOperation).ProtoReflect().Descriptor().Fields()
	results := new(driver.CollectionResult).ProtoReflect().Descriptor().Fields()
	for i := range operations.Len() {
		field := operations.Get(i)
		named := field.Message().Fields().ByName
		all[field.Message()] = &form{string(field.Name()), field, results.ByName(field.Name()), named("key"), named("in_loader"), named("options")}
	}
	return all
}()

func formOf(request proto.Message) *form { return forms[request.ProtoReflect().Descriptor()] }

// call completes the request with a stored key, and with the options if it is a write.
func (f *form) call(key string, request proto.Message, common *pb.CollectionOptions) *call {
	c, message := &call{key: strings.Clone(key)}, request.ProtoReflect()
	if f.key != nil {
		message.Set(f.key, protoreflect.ValueOfString(c.key))
	}
	if common != nil {
		message.Set(f.options, protoreflect.ValueOfMessage(common.ProtoReflect()))
		c.attempt, c.once = &common.Attempt, true
	}
	c.operation, c.size = f.wrap(request), proto.Size(request)
	return c
}

func (f *form) wrap(request proto.Message) *driver.KeyOperation {
	operation := &driver.CollectionOperation{}
	operation.ProtoReflect().Set(f.operation, protoreflect.ValueOfMessage(request.ProtoReflect()))
	return &driver.KeyOperation{Operation: &driver.KeyOperation_Collection{Collection: operation}}
}

func (f *form) response(result *driver.KeyResult) proto.Message {
	return result.GetCollection().ProtoReflect().Get(f.result).Message().Interface()
}

// chosen returns the field of a message's only oneof that is set, and its message. Both are nil if none is.
func chosen(message proto.Message) (protoreflect.FieldDescriptor, proto.Message) {
	m := message.ProtoReflect()
	field := m.WhichOneof(m.Descriptor().Oneofs().Get(0))
	if field == nil {
		return nil, nil
	}
	return field, m.Get(field).Message().Interface()
}

// inPages yields the items of each page, and ends after an error. The first page has the zero position.
func inPages[Item any, Position comparable](page func(Position) (items []Item, next Position, err error)) iter.Seq2[Item, error] {
	return func(yield func(Item, error) bool) {
		var position, end Position
		for {
			items, next, err := page(position)
			for _, item := range items {
				if !yield(item, nil) {
					return
				}
			}
			if err != nil {
				yield(*new(Item), err)
			}
			if position = next; err != nil || next == end {
				return
			}
		}
	}
}

// convert applies a function to each item, up to the first error.
func convert[From, To any](items []From, function func(From) (To, error)) (_ []To, err error) {
	converted := make([]To, len(items))
	for i, item := range items {
		if converted[i], err = function(item); err != nil {
			return nil, err
		}
	}
	return converted, nil
}

func checkLength(field string, length int) error {
	if length > maxElements {
		return invalid(field, "at most 10,000", length)
	}
	return nil
}

func checkRange(field string, n int, least, most int64) error {
	if int64(n) < least || int64(n) > most {
		return invalid(field, fmt.Sprintf("%d to %d", least, most), n)
	}
	return nil
}

// limitOf returns a count as nodes take it, for which 0 means all.
func limitOf(count int) (uint32, error) {
	if count == All {
		return 0, nil
	}
	return uint32(count), checkRange("count", count, 1, maxElements)
}

// window returns up to count items from a position on, which counts from the end if it is negative.
func window[T any](items []T, first, count int) []T {
	if first < 0 {
		first = max(0, first+len(items))
	}
	items = items[min(first, len(items)):]
	return items[:min(count, len(items))]
}
