package cacheservice_test

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	. "cacheservice"
	driver "cacheservice/driver/v1"
)

func wrapStreams(wrap func(grpc.ClientStream) grpc.ClientStream) grpc.DialOption {
	return grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, conn, method, options...)
		return wrap(stream), err
	})
}

// tap keeps the last request of a client.
type tap struct {
	grpc.ClientStream
	last *atomic.Pointer[driver.ExchangeRequest]
}

func (s tap) SendMsg(message any) error {
	s.last.Store(message.(*driver.ExchangeRequest))
	return s.ClientStream.SendMsg(message)
}

func TestLoneCallsAreFlatAndHaveTheResultsOfBatches(t *testing.T) {
	f := onCluster(t)
	var last atomic.Pointer[driver.ExchangeRequest]
	c := newFixture(t, Config{
		Addresses:   strings.Split(os.Getenv("CACHESERVICE_TARGET"), ","),
		Timeout:     30 * time.Second,
		DialOptions: []grpc.DialOption{wrapStreams(func(s grpc.ClientStream) grpc.ClientStream { return tap{s, &last} })},
	}).client
	kinds := map[string]bool{}
	run := func(ctx context.Context, key string) (results []string) {
		note := func(value any, err error) {
			results = append(results, strings.ReplaceAll(fmt.Sprint(value, err), key, "KEY"))
			if flat := last.Load().GetFlat(); flat != nil {
				kinds[strings.TrimPrefix(flat.Kind.String(), "FLAT_KIND_")] = true
			}
		}
		set := func(value string, options ...Option) {
			version, err := c.Set(ctx, key, []byte(value), options...)
			note(version != 0, err)
			entry, err := c.Lookup(ctx, key)
			note([]any{entry.Value, entry.Version == version, entry.TTL.Round(time.Hour)}, err)
		}
		note(c.Get(ctx, key))
		note(c.Touch(ctx, key, time.Hour))
		set("", TTL(time.Hour))
		note(c.Get(ctx, key))
		note(c.Touch(ctx, key, 2*time.Hour))
		set("a", IfAbsent())
		note(c.CompareAndDelete(ctx, key, 1))
		note(c.Delete(ctx, key))
		note(c.Delete(ctx, key))
		set("b", IfAbsent(), TTL(3*time.Hour), Stale(time.Hour))
		note(c.GetOrLoad(ctx, key, func(context.Context) ([]byte, error) { return nil, os.ErrInvalid }))
		note(c.Increment(ctx, key, 1, 0))
		set(strings.Repeat("c", 40_000))
		note(c.Get(ctx, key))
		note(c.Delete(ctx, key))
		set("d", IfAbsent(), Tags(key))
		note(c.InvalidateTag(ctx, key))
		note(c.Increment(ctx, key, -5, time.Hour))
		set("e", IfAbsent())
		for range 2 {
			d, err := c.RateLimit(ctx, key+":bucket", Limit{Rate: 1, Period: time.Hour, Burst: 5}, 3)
			note([]any{d.Allowed, d.Remaining, d.RetryAfter.Round(time.Hour), d.ResetAfter.Round(time.Hour)}, err)
		}
		note(c.RateLimit(ctx, key+":bucket", Limit{Rate: 1}, 1))
		note(c.GetOrLoad(ctx, key+":load", func(context.Context) ([]byte, error) { return []byte("f"), nil }))
		note(c.Get(ctx, key+":load"))
		return results
	}
	traced := trace.ContextWithSpanContext(f.ctx, recordedSpan{}.SpanContext()) // A trace needs a batch.
	inBatches := run(traced, f.key+":batch")
	f.equal(len(kinds), 0)
	f.equal(run(f.ctx, f.key+":flat"), inBatches)
	for kind := range strings.FieldsSeq("GET GET_OR_LEASE SET SET_IF_ABSENT DELETE TOUCH INCREMENT RATE_LIMIT KEY_RPC") {
		if !kinds[kind] {
			t.Errorf("no flat %s was sent", kind)
		}
	}
}

func TestFlatRequestHasItsNumbersAtFixedPositions(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		f.cache.Get(f.ctx, "k")
		message := must(proto.Marshal(n.last.Load()))
		var tags []byte
		for _, at := range []int{0, 2, 11, 16, 25, 34, 36, 45, 54, 63} {
			tags = append(tags, message[at])
		}
		f.equal(string(tags)+string(message[72:]), "\x3a\x09\x15\x19\x21\x28\x31\x39\x41\x49"+"\x52\x01k\x5a\x00")
	})
}

func TestLockKeepsItsExactTTLWhenAlone(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		must(f.client.TryLock(f.ctx, f.key, time.Hour))
		var request driver.SetRequest
		f.is(proto.Unmarshal(n.last.Load().GetFlat().GetValue(), &request), nil)
		f.equal(request.ExactTtl, true)
	})
}

func TestManyKeysOfOneCallAreOneColumn(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		keys := make([]string, 1_000)
		for i := range keys {
			keys[i] = fmt.Sprint(f.key, i)
		}
		must(f.client.Set(f.ctx, keys[7], []byte("a")))
		f.equal(len(must(f.client.GetMany(f.ctx, keys...))), 1)
		f.equal(n.last.Load().GetGet().GetKeys(), keys)
		f.equal(must(f.client.DeleteMany(f.ctx, keys...)), 1)
		f.equal(n.last.Load().GetDelete().GetKeys(), keys)
	})
}
