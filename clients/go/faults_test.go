package cacheservice_test

import (
	"context"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	. "cacheservice"
	"cacheservice/cachetest"
	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// network lies between the clients and the fake.
type network struct {
	*cachetest.Server
	config                      Config       // Of a client behind it.
	describeTakes               atomic.Int64 // A time.Duration.
	mutex                       sync.Mutex
	operations                  []*driver.KeyOperation
	slowRequests, lostResponses atomic.Int32 // How many of the next ones.
	batches                     atomic.Int32
	frozen                      atomic.Pointer[chan struct{}] // Holds all calls until it is closed.
	topology                    atomic.Pointer[pb.Topology]   // The fake has none.
	last                        atomic.Pointer[driver.ExchangeRequest]
	headers                     atomic.Pointer[metadata.MD] // Of the last unary call that was traced.
}

type faultyStream struct {
	grpc.ClientStream
	*network
}

func (s faultyStream) SendMsg(message any) error {
	s.batches.Add(1)
	s.note(message.(*driver.ExchangeRequest))
	if s.last.Store(message.(*driver.ExchangeRequest)); s.slowRequests.Add(-1) >= 0 {
		time.Sleep(500 * time.Millisecond)
	}
	return s.ClientStream.SendMsg(message)
}

// note keeps the operations of a request. A flat one has the number of the operation's field, and its encoding.
func (n *network) note(request *driver.ExchangeRequest) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.operations = append(n.operations, request.GetOperations().GetOperations()...)
	if flat := request.GetFlat(); flat.GetKind() == driver.FlatKind_FLAT_KIND_KEY_RPC {
		field, operation := protowire.AppendTag(nil, protowire.Number(flat.GetFirst()), protowire.BytesType), &driver.KeyOperation{}
		must(0, proto.Unmarshal(protowire.AppendBytes(field, flat.Value), operation))
		n.operations = append(n.operations, operation)
	}
}

func (n *network) sent() []*driver.KeyOperation {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	return n.operations
}

func (n *network) freeze() (thaw func()) {
	thawed := make(chan struct{})
	n.frozen.Store(&thawed)
	return func() { close(thawed) }
}

func (n *network) untilThawed(ctx context.Context) error {
	if thawed := n.frozen.Load(); thawed != nil {
		select {
		case <-*thawed:
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
	return nil
}

func (s faultyStream) RecvMsg(message any) error {
	if err := s.untilThawed(s.Context()); err != nil {
		return err
	}
	if err := s.ClientStream.RecvMsg(message); s.lostResponses.Add(-1) < 0 {
		return err
	}
	return status.Error(codes.Unavailable, "connection reset")
}

// simulate runs a test in virtual time. It fails if a goroutine outlives Close.
func simulate(t *testing.T, test func(fixture, *network)) {
	synctest.Test(t, func(t *testing.T) {
		n := &network{Server: cachetest.NewServer(t)}
		config := n.Config()
		config.DialOptions = append(config.DialOptions, grpc.WithStreamInterceptor(func(
			ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			stream, err := open(ctx, desc, conn, method, options...)
			return faultyStream{stream, n}, err
		}), grpc.WithUnaryInterceptor(func(
			ctx context.Context, method string, request, response any, conn *grpc.ClientConn, call grpc.UnaryInvoker, options ...grpc.CallOption,
		) error {
			if err := n.untilThawed(ctx); err != nil {
				return err
			}
			if method == pb.CacheService_InvalidatePrefix_FullMethodName && n.slowRequests.Add(-1) >= 0 {
				time.Sleep(500 * time.Millisecond)
				ctx = context.WithoutCancel(ctx) // It is on its way already.
			}
			if headers, _ := metadata.FromOutgoingContext(ctx); headers["traceparent"] != nil {
				n.headers.Store(&headers)
			}
			err := call(ctx, method, request, response, conn, options...)
			if described, ok := response.(*pb.DescribeResponse); ok {
				time.Sleep(time.Duration(n.describeTakes.Load()))
				described.Topology = proto.CloneOf(n.topology.Load())
			}
			return err
		}))
		n.config = config
		test(newFixture(t, config), n)
		time.Sleep(time.Second) // Lets slow requests arrive.
	})
}

func after(d time.Duration, value string, err error) Loader[string] {
	return func(ctx context.Context) (string, error) {
		select {
		case <-time.After(d):
			return value, err
		case <-ctx.Done():
			return "", ctx.Err()
		}
	}
}

func (f fixture) cancelledSoon() context.Context {
	ctx, cancel := context.WithCancel(f.ctx)
	time.AfterFunc(time.Millisecond, cancel)
	return ctx
}

func TestConcurrentCallsTravelTogether(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.slowRequests.Store(100)
		var callers sync.WaitGroup
		for range 100 {
			callers.Go(func() { f.equal(f.isMissing(), true) })
		}
		callers.Wait()
		f.equal(n.batches.Load() <= 3, true)
	})
}

func TestEqualReadsShareARowButNeitherBytesNorDeadlines(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		must(f.client.Set(f.ctx, f.key, []byte("a")))
		thaw := n.freeze()
		var callers sync.WaitGroup
		for i := range 10 {
			callers.Go(func() {
				if i == 2 { // The first that waits for a stream.
					ctx, cancel := context.WithTimeout(f.ctx, time.Millisecond)
					defer cancel()
					f.is(errorOf(f.client.Get(ctx, f.key)), context.DeadlineExceeded)
					return
				}
				value := must(f.client.Get(f.ctx, f.key))
				f.equal(string(value), "a")
				value[0]++
			})
			synctest.Wait()
		}
		time.Sleep(2 * time.Millisecond)
		thaw()
		callers.Wait()
		f.equal(len(n.last.Load().GetGet().GetKeys()), 1)
	})
}

func TestIncrementHappensOnceOrItsOutcomeIsUnknown(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.lostResponses.Store(2)
		f.equal(must(f.client.Increment(f.ctx, f.key, 1, 0)), int64(1))
		f.equal(n.last.Load().GetOperations().Operations[0].GetIncrement().Attempt.RetryWindowSeconds > 0, true)
		n.lostResponses.Store(1_000)
		f.is(errorOf(f.client.Increment(f.ctx, f.key, 1, 0)), ErrOutcomeUnknown)
	})
}

func TestCancelledWriteDoesNotUndoALaterOne(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		for _, remove := range []func(){
			func() { f.equal(must(f.client.Delete(f.ctx, f.key)), true) },
			func() { f.equal(must(f.client.DeleteMany(f.ctx, f.key, "missing")), 1) },
			func() { f.equal(must(f.client.InvalidatePrefix(f.ctx, "go:")), 1) },
		} {
			n.slowRequests.Store(1)
			f.is(errorOf(f.cache.Set(f.cancelledSoon(), f.key, "late")), context.Canceled)
			remove()
			time.Sleep(time.Minute)
			f.equal(f.isMissing(), true)
		}
	})
}

func TestWriteWaitsForACancelledCallThatHasNotReturned(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // So the cancelled goroutine runs only after the next call has begun.
	for name, calls := range map[string]struct {
		cancelled, later func(context.Context, fixture) error
		isMissing        bool
	}{
		"set, then delete":         {setKey, deleteKey, true},
		"set, then invalidation":   {setKey, invalidateKey, true},
		"invalidation, then a set": {invalidateKey, setKey, false},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(f fixture, n *network) {
				n.slowRequests.Store(1)
				ctx, cancel := context.WithCancel(f.ctx)
				go calls.cancelled(ctx, f)
				synctest.Wait()
				cancel()
				f.is(calls.later(f.ctx, f), nil)
				time.Sleep(time.Minute)
				f.equal(f.isMissing(), calls.isMissing)
			})
		})
	}
}

func setKey(ctx context.Context, f fixture) error { return errorOf(f.cache.Set(ctx, f.key, "value")) }

func deleteKey(ctx context.Context, f fixture) error { return errorOf(f.client.Delete(ctx, f.key)) }

func invalidateKey(ctx context.Context, f fixture) error {
	return errorOf(f.client.InvalidatePrefix(ctx, f.key))
}

func TestCancelledWriteDoesNotFollowOneOfAnotherKey(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.slowRequests.Store(1)
		f.is(errorOf(f.cache.Set(f.cancelledSoon(), f.key, "late")), context.Canceled)
		must(f.client.Delete(f.ctx, "other"))
		f.equal(f.isMissing(), false)
	})
}

func TestLockIsRenewedWhileWritesAreHeldBack(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		lock := must(f.client.Lock(f.ctx, "lock", 300*time.Millisecond))
		n.slowRequests.Store(1)
		f.is(errorOf(f.cache.Set(f.cancelledSoon(), f.key, "late")), context.Canceled)
		time.Sleep(time.Second)
		f.is(lock.Unlock(f.ctx), nil)
	})
}

func TestIncrementThatIsCancelledInTheQueueDoesNotHappen(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.slowRequests.Store(2)
		for range 2 { // Keeps both streams busy.
			f.cache.Lookup(f.cancelledSoon(), f.key)
		}
		f.equal(errorOf(f.client.Increment(f.cancelledSoon(), f.key, 1, 0)), context.Canceled)
		f.equal(must(f.client.Increment(f.ctx, f.key, 1, 0)), int64(1))
	})
}

func TestWriteAfterALongSilence(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		must(f.client.Increment(f.ctx, f.key, 1, 0))
		time.Sleep(24 * time.Hour)
		f.equal(must(f.client.Increment(f.ctx, f.key, 1, 0)), int64(2))
	})
}

func TestLoadInTheBackgroundOutlastsItsLeaseAndItsCaller(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		f.is(errorOf(f.cache.GetOrLoad(f.cancelledSoon(), f.key, after(35*time.Second, "first", nil), InBackground())), context.Canceled)
		time.Sleep(time.Minute)
		f.equal(must(f.other.GetOrLoad(f.ctx, f.key, f.never)), "first")
	})
}

func TestLeaseOfACancelledReadIsReleased(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.slowRequests.Store(1)
		f.is(errorOf(f.cache.GetOrLoad(f.cancelledSoon(), f.key, f.never)), context.Canceled)
		time.Sleep(time.Second)
		f.equal(must(f.other.GetOrLoad(f.cancelledSoon(), f.key, returning("a", nil))), "a")
	})
}

func TestCallerDoesNotGetALoadThatAnotherProcessHasInvalidated(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		f.cache.GetOrLoad(f.cancelledSoon(), f.key, after(time.Second, "old", nil), InBackground())
		must(f.other.Delete(f.ctx, f.key))
		f.other.GetOrLoad(f.cancelledSoon(), f.key, after(2*time.Second, "new", nil), InBackground())
		f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, f.never)), "new")
	})
}

func TestOutage(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.SetDown(true)
		f.is(errorOf(f.cache.Get(f.ctx, f.key)), ErrUnavailable)
		go f.cache.GetOrLoad(f.ctx, f.key, after(time.Second, "shared", nil))
		synctest.Wait()
		f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, f.never)), "shared")

		go f.cache.GetOrLoad(f.ctx, f.key, after(time.Second, "old", nil))
		synctest.Wait()
		f.is(errorOf(f.cache.Delete(f.ctx, f.key)), ErrUnavailable)
		f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, returning("new", nil))), "new")

		n.SetDown(false)
		time.Sleep(2 * time.Second)
		must(f.cache.GetOrLoad(f.ctx, f.key, returning("stored", nil)))
		f.equal(must(f.other.Get(f.ctx, f.key)), "stored")
	})
}

func TestLoadFromAnOutageIsNotSharedAfterIt(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.SetDown(true)
		f.is(errorOf(f.cache.Get(f.ctx, f.key)), ErrUnavailable)
		go f.cache.GetOrLoad(f.ctx, f.key, after(5*time.Second, "old", nil))
		synctest.Wait()
		n.SetDown(false)
		time.Sleep(3 * time.Second)
		must(f.other.Delete(f.ctx, f.key))
		f.other.GetOrLoad(f.cancelledSoon(), f.key, after(time.Second, "new", nil), InBackground())
		f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, f.never)), "new")
	})
}

func TestLoadsOfManyKeysAreAwaitedInBatches(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		var callers sync.WaitGroup
		for i := range 70 {
			key := strconv.Itoa(i)
			f.cache.GetOrLoad(f.cancelledSoon(), key, after(time.Hour, "", nil), InBackground())
			callers.Go(func() { f.equal(must(f.other.GetOrLoad(f.ctx, key, returning("a", nil))), "a") })
		}
		time.Sleep(time.Second / 2)
		f.equal(n.last.Load().GetOperations() != nil || n.last.Load().GetFlat().GetKind() == driver.FlatKind_FLAT_KIND_KEY_RPC, true)
		f.client.Close()
		callers.Wait()
	})
}

func TestRefreshesAreBounded(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		values := map[string]string{}
		for i := range 1_010 {
			values[strconv.Itoa(i)] = "stale"
		}
		f.is(f.cache.SetMany(f.ctx, values, TTL(time.Second), Stale(time.Hour)), nil)
		time.Sleep(time.Minute)
		var refreshes atomic.Int32
		var callers sync.WaitGroup
		hang := func(ctx context.Context) (string, error) {
			refreshes.Add(1)
			return after(time.Hour, "", nil)(ctx)
		}
		for key := range values {
			callers.Go(func() { f.equal(must(f.cache.GetOrLoad(f.ctx, key, hang, InBackground())), "stale") })
		}
		callers.Wait()
		synctest.Wait()
		f.equal(refreshes.Load(), int32(1_000))
	})
}

func TestCompressedJSONIsReadWithoutASetting(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		config, value := n.Config(), strings.Repeat("a", 1_000)
		config.CompressAbove = 1
		must(newFixture(f.T, config).cache.Set(f.ctx, f.key, value))
		f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, returning("replaced", nil))) == value, true)
	})
}

func TestLockIsRenewedAndLostBeforeItExpires(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		lock := must(f.client.Lock(f.ctx, f.key, 3*time.Second))
		time.Sleep(time.Minute)
		f.is(lock.Context().Err(), nil)
		n.SetDown(true)
		<-lock.Context().Done()
		f.is(context.Cause(lock.Context()), ErrLockLost)
		n.SetDown(false)
		f.is(errorOf(f.peer.TryLock(f.ctx, f.key, time.Second)), ErrLockBusy)
		f.is(lock.Unlock(f.ctx), ErrLockLost)
	})
}

func TestCloseReleasesLeases(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		time.AfterFunc(time.Second, func() { f.client.Close() })
		f.is(errorOf(f.cache.GetOrLoad(f.ctx, f.key, after(time.Hour, "", nil))), ErrClosed)
		f.client.Close()
		f.is(errorOf(f.cache.Get(f.ctx, f.key)), ErrClosed)
		f.equal(must(f.other.GetOrLoad(f.cancelledSoon(), f.key, returning("a", nil))), "a")
	})
}

// recordedSpan sends its path to ended. The SDK's recorder would become a dependency of all users.
type recordedSpan struct {
	noop.Span
	path  string
	state trace.TraceState
	ended chan string
}

type provider struct{ noop.TracerProvider }
type tracer struct{ noop.Tracer }

func (s recordedSpan) End(...trace.SpanEndOption)         { s.ended <- s.path }
func (recordedSpan) TracerProvider() trace.TracerProvider { return provider{} }
func (s recordedSpan) SpanContext() trace.SpanContext {
	return trace.NewSpanContext(trace.SpanContextConfig{
		TraceID: trace.TraceID{1}, SpanID: trace.SpanID{2}, TraceFlags: trace.FlagsSampled, TraceState: s.state,
	})
}
func (provider) Tracer(string, ...trace.TracerOption) trace.Tracer { return tracer{} }
func (tracer) Start(ctx context.Context, name string, _ ...trace.SpanStartOption) (context.Context, trace.Span) {
	child := trace.SpanFromContext(ctx).(recordedSpan)
	child.path += "/" + name
	return trace.ContextWithSpan(ctx, child), child
}

func TestSpans(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		ended := make(chan string, 2)
		must(f.cache.GetOrLoad(trace.ContextWithSpan(f.ctx, recordedSpan{ended: ended}), f.key, returning("a", nil)))
		f.equal([]string{<-ended, <-ended}, []string{"/get_or_load/load", "/get_or_load"})
		f.equal(n.last.Load().Traceparents, []string{"00-01000000000000000000000000000000-0200000000000000-01"})
		f.equal(len(n.last.Load().Tracestates), 0)
	})
}

func TestSampledCallsCarryTheWholeMembersOfTheirTracestateThatFit(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		fits := "a=" + strings.Repeat("x", 254) + ",b=" + strings.Repeat("y", 253)
		for state, want := range map[string]string{"a=1,b=2": "a=1,b=2", fits + ",c=3": fits, fits + "y": fits[:256]} {
			ctx := trace.ContextWithSpan(f.ctx, recordedSpan{state: must(trace.ParseTraceState(state)), ended: make(chan string, 2)})
			must(f.cache.Set(ctx, f.key, "a"))
			f.equal(n.last.Load().Tracestates, []string{want})
			must(f.client.InvalidateTag(ctx, f.key))
			f.equal(n.headers.Load().Get("tracestate"), []string{want})
		}
	})
}
