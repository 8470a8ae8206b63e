// Package grpccache caches the responses of a gRPC service, as its proto files declare.
//
//	caching, err := grpccache.New(client, grpccache.Files(shopv1.File_shop_proto))
//	server := grpc.NewServer(grpc.ChainUnaryInterceptor(authenticate, caching.Unary))
//
// A hit skips the handler and all later interceptors, so put this one after authentication and authorization.
// The handler of a cached method is a [cacheservice.Loader], and its context ends as that of a loader does.
// See docs/guides/grpc-services.md.
package grpccache

import (
	"context"
	"errors"
	"fmt"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"

	"cacheservice"
	pb "cacheservice/v1"
)

// The policies of cacheservice/v1/options.proto.
type (
	CachePolicy        = pb.CachePolicy
	InvalidationPolicy = pb.InvalidationPolicy
)

// An Option gives [New] methods, their policies, or the source of tenants.
type Option func(*settings)

type settings struct {
	descriptors  map[string]protoreflect.MethodDescriptor
	policies     map[string][]proto.Message
	tenantHeader *string
}

// Files names the proto files that define the server's services, such as the generated variable File_shop_proto.
func Files(files ...protoreflect.FileDescriptor) Option {
	return func(s *settings) {
		for _, file := range files {
			for i := range file.Services().Len() {
				methods := file.Services().Get(i).Methods()
				for j := range methods.Len() {
					s.descriptors[string(methods.Get(j).FullName())] = methods.Get(j)
				}
			}
		}
	}
}

// Cache replaces the options of a method in the [Files], which has a full name such as "shop.Catalog.GetProduct".
// It is for proto files that you cannot change.
func Cache(method string, policy *CachePolicy) Option {
	return func(s *settings) { s.policies[method] = append(s.policies[method], policy) }
}

// Invalidate is like [Cache], for a method that changes what others return.
func Invalidate(method string, policy *InvalidationPolicy) Option {
	return func(s *settings) { s.policies[method] = append(s.policies[method], policy) }
}

// Interceptor applies the policies of a server's methods. It is safe for concurrent use.
type Interceptor struct {
	methods map[string]server // By path, such as "/shop.Catalog/GetProduct".
	queue   *queue
	tenants cacheservice.Tenants
}

// server answers the calls of one method with a policy.
type server interface {
	Input() protoreflect.MessageDescriptor
	serve(ctx context.Context, scope cacheservice.Scope, request any, fields protoreflect.Message, handler grpc.UnaryHandler) (any, error)
}

// New checks all policies, and fails with the method's name and what to change if one breaks a rule.
// The metrics go to OpenTelemetry's global MeterProvider.
func New(client *cacheservice.Client, options ...Option) (*Interceptor, error) {
	s := &settings{descriptors: map[string]protoreflect.MethodDescriptor{}, policies: map[string][]proto.Message{}}
	for _, apply := range options {
		apply(s)
	}
	tenants, err := s.tenants(client)
	if err != nil {
		return nil, fmt.Errorf("grpccache: %w", err)
	}
	methods, err := s.methods()
	if err != nil {
		return nil, fmt.Errorf("grpccache: %w", err)
	}
	client = client.WithoutTenants() // The queue outlives calls, so it needs stored names.
	metrics := newMetrics()
	i := &Interceptor{map[string]server{}, newQueue(client, metrics), tenants}
	for _, m := range methods {
		rpc := fmt.Sprintf("%s/%s", m.Parent().FullName(), m.Name())
		if m.key != nil {
			responses := cacheservice.WithCodec(client, codecOf(m.Output()))
			i.methods["/"+rpc] = &reads{method: m, responses: responses, queue: i.queue, count: counter(metrics.calls, rpc)}
		} else {
			i.methods["/"+rpc] = &invalidations{m, i.queue, counter(metrics.invalidations, rpc)}
		}
	}
	return i, nil
}

// Unary is the [grpc.UnaryServerInterceptor].
//
// The error of a cached method has the status that gRPC would send, so one that only wraps [cacheservice.ErrNotFound]
// is Unknown, and is not cached. A nil response, or one of another type, is returned but not cached. Messages must be
// those of google.golang.org/protobuf.
//
// The metadata that the handler of a cached method sets is held back until it has returned. gRPC therefore refuses
// [grpc.SetSendCompressor] and [grpc.ClientSupportedCompressors] there. Call these in an earlier interceptor, which
// also runs on a hit. The handler's metadata is not cached, so a hit lacks it.
func (i *Interceptor) Unary(ctx context.Context, request any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	m := i.methods[info.FullMethod]
	if m == nil {
		return handler(ctx, request)
	}
	fields, err := fieldsOf(request, m.Input())
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpccache: %v", err)
	}
	return m.serve(ctx, i.tenants.Scope(ctx), request, fields, handler)
}

// Close makes a last attempt at the invalidations that the cache has missed, and fails if any are left. Call it after
// the server has stopped, and before you close the client.
func (i *Interceptor) Close() error { return i.queue.close() }

// fieldsOf returns the request with the given descriptor. A server may have loaded the same file a second time.
func fieldsOf(request any, descriptor protoreflect.MessageDescriptor) (protoreflect.Message, error) {
	message, ok := messageOf(request, descriptor)
	if !ok {
		return nil, fmt.Errorf("the request is a %T, not a %s of google.golang.org/protobuf", request, descriptor.FullName())
	}
	if fields := message.ProtoReflect(); fields.Descriptor() == descriptor {
		return fields, nil
	}
	fields := dynamicpb.NewMessage(descriptor)
	data, err := proto.Marshal(message)
	return fields, errors.Join(err, proto.Unmarshal(data, fields))
}

// messageOf reports whether the value is a message of that name, and not nil.
func messageOf(value any, descriptor protoreflect.MessageDescriptor) (proto.Message, bool) {
	message, ok := value.(proto.Message)
	return message, ok && message != (*dynamicpb.Message)(nil) && message.ProtoReflect().IsValid() &&
		message.ProtoReflect().Descriptor().FullName() == descriptor.FullName()
}

type metrics struct {
	calls, invalidations, dropped metric.Int64Counter
	pending                       metric.Int64UpDownCounter
}

// newMetrics ignores errors, with which OpenTelemetry still returns a usable instrument.
func newMetrics() (m metrics) {
	meter, calls, names := otel.Meter("cacheservice"), metric.WithUnit("{call}"), metric.WithUnit("{name}")
	m.calls, _ = meter.Int64Counter("cacheservice.grpc.calls", calls,
		metric.WithDescription("Calls of cached methods, by outcome."))
	m.invalidations, _ = meter.Int64Counter("cacheservice.grpc.invalidations", calls,
		metric.WithDescription("Calls of invalidating methods, by outcome."))
	m.pending, _ = meter.Int64UpDownCounter("cacheservice.grpc.invalidations.pending", names,
		metric.WithDescription("Keys and tags still to be removed."))
	m.dropped, _ = meter.Int64Counter("cacheservice.grpc.invalidations.dropped", names,
		metric.WithDescription("Keys and tags that were not removed."))
	m.pending.Add(context.Background(), 0)
	m.dropped.Add(context.Background(), 0) // An alert on its growth needs a first value.
	return m
}

type outcome string

const (
	hit, miss, stale, bypass, refused outcome = "hit", "miss", "stale", "bypass", "refused"
	done, deferred, skipped           outcome = "done", "deferred", "skipped"
)

// counter returns a function that counts one call of a method.
func counter(instrument metric.Int64Counter, rpc string) func(context.Context, outcome) {
	attributes := map[outcome][]metric.AddOption{}
	for _, o := range []outcome{hit, miss, stale, bypass, refused, done, deferred, skipped} {
		set := attribute.NewSet(attribute.String("rpc.method", rpc), attribute.String("cacheservice.outcome", string(o)))
		attributes[o] = []metric.AddOption{metric.WithAttributeSet(set)}
	}
	return func(ctx context.Context, o outcome) { instrument.Add(ctx, 1, attributes[o]...) }
}
