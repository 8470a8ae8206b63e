package grpccache

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"cacheservice"
	"cacheservice/cachetest"
	pb "cacheservice/internal/conformance/v1"
	opaque "cacheservice/internal/opaque/v1"
)

// These tests cover what is particular to Go. clients/conformance/responses has the rest.

var catalogFile = pb.File_clients_conformance_responses_catalog_proto

type fixture struct {
	*testing.T
	*Interceptor
	fake   *cachetest.Server
	client *cacheservice.Client
}

func withFixture(t *testing.T, test func(fixture)) {
	synctest.Test(t, func(t *testing.T) {
		fake := cachetest.NewServer(t)
		client := must(cacheservice.New(fake.Config()))
		defer client.Close()
		caching := must(New(client, Files(catalogFile)))
		defer caching.Close()
		test(fixture{t, caching, fake, client})
	})
}

// call returns what a call has ended with, and its cache-status.
func (f fixture) call(ctx context.Context, method string, handler grpc.UnaryHandler) (*reply, string) {
	stream, info := new(reply), &grpc.UnaryServerInfo{FullMethod: "/conformance.Catalog/" + method}
	stream.response, stream.err = f.Unary(grpc.NewContextWithServerTransportStream(ctx, stream), &pb.Ask{Id: "1", Locale: "en"}, info, handler)
	return stream, strings.Join(metadata.Join(stream.header, stream.trailer)["cache-status"], ",")
}

// read checks the text that a call gets if its handler would return own.
func (f fixture) read(method, own, want string) {
	f.Helper()
	end, _ := f.call(metadata.NewIncomingContext(f.Context(), metadata.Pairs("authorization", "ann")), method, ending(&pb.Answer{Text: own}, nil))
	equal(f.T, end.err, nil)
	equal(f.T, end.response.(*pb.Answer).Text, want)
}

func ending(response any, err error) grpc.UnaryHandler {
	return func(context.Context, any) (any, error) { return response, err }
}

func (f fixture) recovered(method string) (cause any) {
	defer func() { cause = recover() }()
	info := &grpc.UnaryServerInfo{FullMethod: "/conformance.Catalog/" + method}
	f.Unary(f.Context(), &pb.Ask{Id: "1", Locale: "en"}, info, func(context.Context, any) (any, error) { panic(f.T) })
	return nil
}

func TestAPanicReachesEarlierInterceptors(t *testing.T) {
	withFixture(t, func(f fixture) {
		f.read("Price", "old", "old")
		time.Sleep(time.Second)
		for _, method := range []string{"Get", "Search", "Price"} { // A miss, a bypass, and one with an old response.
			equal(f.T, f.recovered(method), any(f.T))
		}
		began := time.Now()
		f.read("Get", "old", "old")
		equal(f.T, time.Since(began), 0) // The lease was released.
		equal(f.T, f.recovered("Update"), any(f.T))
		f.read("Get", "new", "new")
	})
}

func TestOnlyTheStatusNotFoundIsAnAbsence(t *testing.T) {
	notFound := status.Error(codes.NotFound, "none")
	for err, isCached := range map[error]bool{
		notFound:                          true,
		fmt.Errorf("query: %w", notFound): true,
		cacheservice.ErrNotFound:          false,
		fmt.Errorf("query: %w", cacheservice.ErrNotFound):                        false,
		errors.Join(status.Error(codes.Internal, "a"), cacheservice.ErrNotFound): false,
	} {
		withFixture(t, func(f fixture) {
			end, _ := f.call(f.Context(), "Get", ending(nil, err))
			equal(f.T, end.err, err)
			end, _ = f.call(f.Context(), "Get", ending(&pb.Answer{}, nil))
			equal(f.T, status.Code(end.err) == codes.NotFound, isCached)
		})
	}
}

func TestWhichErrorsGetTheOldResponse(t *testing.T) {
	detailed := must(status.New(codes.FailedPrecondition, "no").WithDetails(&errdetails.ErrorInfo{Reason: "A"})).Err()
	for err, getsOld := range map[error]bool{
		context.DeadlineExceeded:            true,
		context.Canceled:                    false, // Of a context other than the call's.
		cacheservice.ErrOriginBusy:          true,
		cacheservice.ErrNotFound:            false,
		detailed:                            false,
		fmt.Errorf("wrapped: %w", detailed): false,
	} {
		withFixture(t, func(f fixture) {
			f.read("Price", "old", "old")
			time.Sleep(time.Second)
			end, source := f.call(f.Context(), "Price", ending(nil, err))
			if getsOld {
				equal(f.T, source, "cacheservice; fwd=stale; detail=fallback")
				equal(f.T, end.response.(*pb.Answer).Text, "old")
			} else {
				equal(f.T, end.err, err)
			}
		})
	}
}

func TestALoadThatIsRefusedWithinAHandlerIsUnavailable(t *testing.T) {
	withFixture(t, func(f fixture) {
		busy := &cacheservice.Error{Code: codes.Aborted, Reason: "ORIGIN_BUSY", Metadata: map[string]string{"retry_after_ms": "2001"}}
		end, source := f.call(f.Context(), "Get", ending(nil, fmt.Errorf("prices: %w", busy)))
		equal(f.T, status.Code(end.err), codes.Unavailable)
		equal(f.T, source, "cacheservice; detail=refused")
		equal(f.T, end.trailer["grpc-retry-pushback-ms"][0], "3000")
	})
}

func TestWhatIsNoResponseIsNotCached(t *testing.T) {
	for _, response := range []any{nil, (*pb.Answer)(nil), (*dynamicpb.Message)(nil), &pb.Ask{Id: "1"}, "text", &pb.Answer{Text: "\xff"}} {
		withFixture(t, func(f fixture) {
			end, _ := f.call(f.Context(), "Get", ending(response, nil))
			equal(f.T, end.response, response)
			equal(f.T, end.err, nil)
			f.read("Get", "new", "new")
		})
	}
}

func TestAServiceWithoutGeneratedCode(t *testing.T) {
	source := protodesc.ToFileDescriptorProto(catalogFile)
	data := strings.ReplaceAll(string(must(proto.Marshal(source))), "conformance", "withoutcode")
	equal(t, proto.UnmarshalOptions{Resolver: new(protoregistry.Types)}.Unmarshal([]byte(data), source), nil)
	file := must(protodesc.NewFile(source, protoregistry.GlobalFiles))
	caching := must(New(cachetest.New(t), Files(file)))
	request, response := dynamicpb.NewMessage(file.Messages().ByName("Ask")), dynamicpb.NewMessage(file.Messages().ByName("Answer"))
	equal(t, proto.Unmarshal(must(proto.Marshal(&pb.Answer{Text: "Teapot"})), response), nil)
	info := &grpc.UnaryServerInfo{FullMethod: "/withoutcode.Catalog/Get"}
	for _, handler := range []grpc.UnaryHandler{ending(response, nil), ending(nil, errors.New("not cached"))} {
		equal(t, proto.Equal(must(caching.Unary(t.Context(), request, info, handler)).(proto.Message), response), true)
	}
	_, err := caching.Unary(t.Context(), &pb.Ask{}, info, ending(response, nil))
	equal(t, status.Code(err), codes.Internal)
}

func TestAHandlersMetadataIsMerged(t *testing.T) {
	withFixture(t, func(f fixture) {
		end, _ := f.call(f.Context(), "Get", func(ctx context.Context, _ any) (any, error) {
			equal(f.T, errors.Join(
				grpc.SetHeader(ctx, metadata.Pairs("a", "1")), grpc.SendHeader(ctx, metadata.Pairs("a", "2")),
				grpc.SetTrailer(ctx, metadata.Pairs("b", "1")), grpc.SetTrailer(ctx, metadata.Pairs("b", "2"))), nil)
			equal(f.T, grpc.SetHeader(ctx, metadata.Pairs("a", "3")) != nil, true)
			return &pb.Answer{}, nil
		})
		equal(f.T, fmt.Sprint(end.header["a"], end.header["cache-status"], end.trailer["b"]), "[1 2] [cacheservice; fwd=miss] [1 2]")
	})
}

func TestAnInvalidationOutlivesItsCallAndItsRequest(t *testing.T) {
	withFixture(t, func(f fixture) {
		f.read("Get", "old", "old")
		ctx, cancel := context.WithCancel(f.Context())
		f.call(ctx, "Update", func(_ context.Context, request any) (any, error) {
			request.(*pb.Ask).Reset()
			cancel()
			return nil, ctx.Err()
		})
		_, err := f.client.Get(f.Context(), "product:1:en")
		equal(f.T, err, cacheservice.ErrCacheMiss)
	})
}

// abandonUpdate makes a call whose handler fails because its caller has left.
func (f fixture) abandonUpdate() {
	ctx, cancel := context.WithCancel(f.Context())
	cancel()
	f.call(ctx, "Update", ending(nil, ctx.Err()))
}

func TestLoadsAreStillSharedWhenAnInvalidationIsRepeated(t *testing.T) {
	withFixture(t, func(f fixture) {
		f.abandonUpdate()
		f.read("Get", "old", "old")
		time.Sleep(lateCommit + retryPause/2)
		f.read("Get", "new", "new")
		f.read("Get", "newer", "new")
	})
}

func TestARepetitionThatFailsIsQueued(t *testing.T) {
	withFixture(t, func(f fixture) {
		f.abandonUpdate()
		f.read("Get", "old", "old")
		f.fake.SetDown(true)
		time.Sleep(time.Minute)
		equal(f.T, f.queue.covers("product:1:en", nil), true)
	})
}

func TestCloseRepeatsTheInvalidationOfAnAbandonedCall(t *testing.T) {
	withFixture(t, func(f fixture) {
		f.abandonUpdate()
		f.read("Get", "old", "old")
		equal(f.T, f.Close(), nil)
		f.read("Get", "new", "new")
	})
}

func TestALazyFieldIsDigestedAsTheHandlerSeesIt(t *testing.T) {
	digestOf := func(data string) string {
		request := &opaque.Search{}
		equal(t, proto.Unmarshal([]byte(data), request), nil)
		text, _ := digest("a.B.C", request.ProtoReflect(), ignored{1: {2: nil}}, nil)
		return text
	}
	// The ignored member of the oneof comes last, and so replaces the category.
	equal(t, digestOf("\x0a\x09\x0a\x05books\x12\x00"), digestOf("\x0a\x00"))
}

func TestPendingEntriesAreNeitherServedNorStored(t *testing.T) {
	for method, n := range map[string]name{"Get": {text: "product:1:en"}, "Search": {"search:1", true}} {
		withFixture(t, func(f fixture) {
			f.read(method, "old", "old")
			f.queue.add(n)
			f.read(method, "a", "a")
			f.read(method, "b", "b")
			equal(f.T, must(f.client.InvalidatePrefix(f.Context(), strings.Split(n.text, ":")[0])), 1)
			time.Sleep(2 * retryPause)
			f.read(method, "new", "new")
			f.read(method, "newer", "new")
		})
	}
}

func TestAFailedInvalidationIsRepeated(t *testing.T) {
	withFixture(t, func(f fixture) {
		for _, text := range []string{"a", "b"} { // The second outage needs a new goroutine.
			f.read("Get", text, text)
			f.fake.SetDown(true)
			end, _ := f.call(f.Context(), "Update", ending(&pb.Answer{}, nil))
			equal(f.T, end.err, nil)
			time.Sleep(time.Minute)
			f.fake.SetDown(false)
			time.Sleep(time.Minute)
			_, err := f.client.Get(f.Context(), "product:1:en")
			equal(f.T, err, cacheservice.ErrCacheMiss)
			equal(f.T, f.queue.covers("product:1:en", []string{"search:1"}), false)
		}
	})
}

func TestCloseMakesALastAttempt(t *testing.T) {
	withFixture(t, func(f fixture) {
		f.read("Get", "old", "old")
		f.queue.add(name{text: "product:1:en"})
		equal(f.T, f.Close(), nil)
		f.read("Get", "new", "new")
	})
}

func TestTheQueueIsBoundedInBytes(t *testing.T) {
	withFixture(t, func(f fixture) {
		f.fake.SetDown(true)
		for i := range 10_000 {
			f.queue.add(name{text: strconv.Itoa(i) + strings.Repeat("a", 1_000)})
		}
		f.queue.mutex.RLock()
		kept := len(f.queue.pending)
		f.queue.mutex.RUnlock()
		equal(f.T, kept > 3_000 && kept*1_000 < maxQueueBytes, true)
		for f.queue.add(name{text: strconv.Itoa(kept)}) {
			kept++
		}
		end, _ := f.call(f.Context(), "Update", ending(&pb.Answer{}, nil))
		equal(f.T, end.err, errLost)
		equal(f.T, f.Close().Error(), fmt.Sprintf("grpccache: %d keys and tags could not be invalidated", kept))
		equal(f.T, f.queue.bytes, 0)
	})
}
