package grpccache

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/durationpb"

	"cacheservice"
	"cacheservice/internal/provenance"
	"cacheservice/internal/uncached"
)

// cacheStatus has the header of each outcome, in the manner of RFC 9211.
var cacheStatus = map[outcome]metadata.MD{
	hit:     {"cache-status": {"cacheservice; hit"}},
	miss:    {"cache-status": {"cacheservice; fwd=miss"}},
	stale:   {"cache-status": {"cacheservice; fwd=stale; detail=fallback"}},
	bypass:  {"cache-status": {"cacheservice; fwd=bypass"}},
	refused: {"cache-status": {"cacheservice; detail=refused"}},
}

var (
	collapsedStatus = metadata.MD{"cache-status": {"cacheservice; fwd=miss; collapsed"}}
	refreshedStatus = metadata.MD{"cache-status": {"cacheservice; fwd=stale"}}
)

// errNotShared ends a load without a value. As an answer, it is neither logged nor counted against the origin.
var errNotShared = status.Error(codes.FailedPrecondition, "the key's invalidation is pending")

// reads answers the calls of a cached method.
type reads struct {
	*method
	responses cacheservice.Cache[any]
	queue     *queue
	count     func(context.Context, outcome)
	warnedAt  atomic.Int64 // In minutes of Unix time.
}

func (r *reads) serve(ctx context.Context, scope cacheservice.Scope, request any, fields protoreflect.Message, handler grpc.UnaryHandler) (any, error) {
	record := &provenance.Record{Context: ctx}
	end, outcome := r.answer(record, scope, request, fields, handler)
	if _, isStatus := status.FromError(end.err); !isStatus && errors.Is(end.err, cacheservice.ErrLoadFailed) {
		end, outcome = refusal(end.err), refused // The load may also be one within the handler.
	}
	r.count(ctx, outcome)
	switch {
	case outcome == hit && record.HasWaited:
		return end.send(ctx, collapsedStatus)
	case outcome == miss && record.Refreshes:
		return end.send(ctx, refreshedStatus)
	}
	return end.send(ctx, cacheStatus[outcome])
}

// answer returns what a call ends with, and where that is from.
func (r *reads) answer(ctx *provenance.Record, scope cacheservice.Scope, request any, fields protoreflect.Message, handler grpc.UnaryHandler) (*reply, outcome) {
	named, why := r.keyOf(ctx, fields)
	runUncached := func(why uncached.Reason) (*reply, outcome) {
		end := new(reply).run(ctx, request, handler)
		if stored, _ := scope.Key(named); end.err == nil {
			uncached.CountFor(r.queue.client)(ctx, cmp.Or(stored, named), why)
		}
		return end, bypass
	}
	if why != uncached.None || scope.LacksTenant(named) {
		return runUncached(cmp.Or(why, uncached.NoTenant))
	}
	key, tags, err := scope.Entry(named, tagsOf(r.tags, fields))
	if err != nil {
		r.warn(ctx, err)
		if _, err := scope.Key(named); err != nil { // The tenant's name is refused.
			return runUncached(uncached.NoTenant)
		}
		return runUncached(uncached.Unstorable)
	}
	options := r.times
	if len(tags) > 0 {
		options = append(slices.Clip(options), cacheservice.Tags(tags...))
	}
	isPending := r.queue.covers(key, tags)
	if isPending {
		key += "#" + rand.Text() // Nobody shares this load, but it needs a permit of the same origin.
	}
	ctx.Key = key
	var own *reply
	response, err := r.responses.GetOrLoad(ctx, key, func(ctx context.Context) (any, error) {
		own = new(reply)
		err := r.loadError(own.run(ctx, request, handler).err)
		if isPending && (err == nil || err == cacheservice.ErrNotFound) {
			err = errNotShared
		}
		return own.response, err
	}, options...)

	isAbsent, source := errors.Is(err, cacheservice.ErrNotFound), hit
	if own != nil {
		isFailure := own.err != nil && r.loadError(own.err) != cacheservice.ErrNotFound
		if source = stale; !isFailure || err != nil && !isAbsent {
			return own, miss
		}
	}
	switch {
	case err == nil:
		return &reply{response: response}, source
	case isAbsent:
		return &reply{err: status.Error(codes.NotFound, "not found")}, source
	case errors.Is(err, cacheservice.ErrLoadFailed):
		return &reply{err: err}, refused
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return &reply{err: status.Error(status.FromContextError(err).Code(), "the response was not loaded in time")}, refused
	}
	r.warn(ctx, err)
	return runUncached(uncached.Unstorable)
}

// warn logs why calls bypass the cache, at most once a minute.
func (r *reads) warn(ctx context.Context, err error) {
	if now := time.Now().Unix() / 60; r.warnedAt.Swap(now) != now {
		r.queue.client.Logger().WarnContext(ctx, "cacheservice: calls bypass the cache", "method", r.FullName(), "error", err)
	}
}

// loadError returns a handler's error as a loader would. Only the status that its caller sees can be an absence.
func (r *reads) loadError(err error) error {
	switch s, isStatus := status.FromError(err); {
	case err == nil:
		return nil
	case s.Code() == codes.NotFound && r.cachesNotFound:
		return cacheservice.ErrNotFound
	case isStatus:
		return handlerStatus{s}
	case errors.Is(err, cacheservice.ErrNotFound): // It is an answer, although gRPC sends it as UNKNOWN.
		return handlerStatus{status.New(codes.NotFound, err.Error())}
	}
	return err
}

// handlerStatus is a handler's status, as Config.IsOutage sees it. Its text goes to the nodes, and so lacks the message.
type handlerStatus struct{ status *status.Status }

func (h handlerStatus) Error() string              { return "the handler's status is " + h.status.Code().String() }
func (h handlerStatus) GRPCStatus() *status.Status { return h.status }

// refusal says nothing of the cause, which may be another caller's error.
func refusal(err error) *reply {
	seconds := 1
	if e, ok := errors.AsType[*cacheservice.Error](err); ok {
		ms, _ := strconv.Atoi(e.Metadata["retry_after_ms"])
		seconds = max(seconds, (ms+999)/1_000)
	}
	s, _ := status.Newf(codes.Unavailable, "the response cannot be loaded now; retry in %d s", seconds).
		WithDetails(&errdetails.RetryInfo{RetryDelay: &durationpb.Duration{Seconds: int64(seconds)}})
	return &reply{err: s.Err(), trailer: metadata.Pairs("grpc-retry-pushback-ms", strconv.Itoa(seconds*1_000))}
}

// reply is all that a call ends with. As a handler's [grpc.ServerTransportStream], it holds the metadata back, because
// an old response may still replace a failure.
type reply struct {
	response any
	err      error
	panic    any

	method          string
	mutex           sync.Mutex
	header, trailer metadata.MD
	isSent          bool // The handler believes that it has sent the header.
}

// run calls the handler. The client logs a loader's panic with its stack, and recovers; send then continues it.
func (r *reply) run(ctx context.Context, request any, handler grpc.UnaryHandler) *reply {
	defer func() {
		if r.panic = recover(); r.panic != nil {
			panic(r.panic)
		}
	}()
	r.method, _ = grpc.Method(ctx)
	r.response, r.err = handler(grpc.NewContextWithServerTransportStream(ctx, r), request)
	return r
}

func (r *reply) Method() string                  { return r.method }
func (r *reply) SetHeader(md metadata.MD) error  { return r.addHeader(md, false) }
func (r *reply) SendHeader(md metadata.MD) error { return r.addHeader(md, true) }

func (r *reply) addHeader(md metadata.MD, isSent bool) error {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if r.isSent {
		return status.Error(codes.Internal, "grpccache: the header was already sent")
	}
	r.header, r.isSent = metadata.Join(r.header, md), isSent
	return nil
}

func (r *reply) SetTrailer(md metadata.MD) error {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.trailer = metadata.Join(r.trailer, md)
	return nil
}

// send passes the reply on. A failure has our metadata in its trailer, because a header stops a caller's retries.
// Metadata is only refused if the call is over, or if an earlier interceptor has sent the header.
func (r *reply) send(ctx context.Context, own metadata.MD) (any, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	grpc.SetHeader(ctx, r.header)
	grpc.SetTrailer(ctx, r.trailer)
	if r.err != nil || r.panic != nil || grpc.SetHeader(ctx, own) != nil {
		grpc.SetTrailer(ctx, own)
	}
	if r.isSent {
		grpc.SendHeader(ctx, nil)
	}
	if r.panic != nil {
		panic(r.panic)
	}
	return r.response, r.err
}

// codec stores a method's responses. GetOrLoad returns one that it refuses only to the handler's own caller.
type codec struct {
	protoreflect.MessageType
	mark []byte
}

// codecOf prefers the generated type, which earlier interceptors may expect.
func codecOf(response protoreflect.MessageDescriptor) cacheservice.Codec[any] {
	if generated, err := protoregistry.GlobalTypes.FindMessageByName(response.FullName()); err == nil {
		return codec{generated, markOf(generated.Descriptor())}
	}
	return codec{dynamicpb.NewMessageType(response), markOf(response)}
}

func (c codec) Encode(response any) ([]byte, error) {
	message, ok := messageOf(response, c.Descriptor())
	if !ok {
		return nil, fmt.Errorf("the handler's %T is nil, or no %s", response, c.Descriptor().FullName())
	}
	return proto.MarshalOptions{}.MarshalAppend(bytes.Clone(c.mark), message)
}

func (c codec) Decode(data []byte) (any, error) {
	data, isMarked := bytes.CutPrefix(data, c.mark)
	if !isMarked {
		return nil, fmt.Errorf("it is no %s of this release's shape", c.Descriptor().FullName())
	}
	message := c.New().Interface()
	return message, proto.Unmarshal(data, message)
}
