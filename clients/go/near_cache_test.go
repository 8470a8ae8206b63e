package cacheservice_test

import (
	"context"
	"log/slog"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	. "cacheservice"
	pb "cacheservice/v1"
)

// withCopies returns a fixture whose client keeps copies. The fake grants none.
func withCopies(t *testing.T) fixture {
	f := onCluster(t)
	f.client = must(New(Config{
		Addresses: strings.Split(os.Getenv("CACHESERVICE_TARGET"), ","), Timeout: 30 * time.Second, CompressAbove: 1_000,
		NearCache: NearCache{Prefixes: []string{"go:"}}, Logger: slog.New(slog.DiscardHandler),
	}))
	t.Cleanup(func() { f.client.Close() })
	f.cache = Typed[string](f.client)
	return f
}

// local repeats a read until a copy serves it.
func local[T any](f fixture, cache Cache[T]) (value T) {
	before := f.client.NearCacheStats().Hits
	f.eventually(func() bool {
		value = must(cache.Get(f.ctx, f.key))
		return f.client.NearCacheStats().Hits > before
	})
	return value
}

func TestNoCallerCanChangeACopy(t *testing.T) {
	type flat struct{ Name string }
	type deep struct{ Tags [1][]string }
	const stored = `{"Name":"Ada","Tags":[["new"]]}`
	f := withCopies(t)
	must(Text(f.client).Set(f.ctx, f.key, stored))
	for range 2 {
		clear(local(f, f.client.Cache))
		clear(must(f.client.GetMany(f.ctx, f.key))[f.key])
		clear(local(f, Typed[map[string]any](f.client)))
		local(f, Typed[*flat](f.client)).Name = "Eve"
		local(f, Typed[deep](f.client)).Tags[0][0] = "old"
	}
	f.equal(local(f, Typed[*flat](f.client)), &flat{"Ada"})
	f.equal(local(f, Typed[deep](f.client)), deep{[1][]string{{"new"}}})
	f.equal(len(local(f, Typed[map[string]any](f.client))), 2)
	f.equal(local(f, Text(f.client)), stored)
}

func TestAValueThatCannotChangeIsDecodedOnceForItsCodec(t *testing.T) {
	for _, text := range []string{"short", strings.Repeat("compressed", 1_000)} {
		f := withCopies(t)
		must(f.cache.Set(f.ctx, f.key, text))
		local(f, f.client.Cache)
		before := f.client.NearCacheStats().Bytes
		f.equal(local(f, f.cache), text)
		f.equal(local(f, f.cache), text)
		f.equal(local(f, Text(f.client)), `"`+text+`"`)
		f.equal(f.client.NearCacheStats().Bytes > before+len(text), true)
	}
}

func TestAnUndecodableCopyIsReplacedByALoad(t *testing.T) {
	f := withCopies(t)
	must(f.client.Set(f.ctx, f.key, []byte("no JSON")))
	local(f, f.client.Cache)
	f.is(errorOf(f.cache.Get(f.ctx, f.key)), ErrUndecodable)
	f.is(errorOf(f.cache.GetMany(f.ctx, f.key)), ErrUndecodable)
	f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, returning("new", nil))), "new")
	f.equal(must(f.cache.Get(f.ctx, f.key)), "new")
}

func TestACopyHidesNoError(t *testing.T) {
	f := withCopies(t)
	must(f.cache.Set(f.ctx, f.key, "a"))
	local(f, f.cache)
	cancelled, cancel := context.WithCancel(f.ctx)
	cancel()
	f.is(errorOf(f.cache.Get(cancelled, f.key)), context.Canceled)
	f.is(errorOf(f.cache.GetOrLoad(f.ctx, f.key, returning("b", nil), TTL(60))), ErrInvalidArgument)
	for range 3 {
		f.is(errorOf(f.cache.Get(f.ctx, "go:\xff")), ErrInvalidArgument)
	}
	f.equal(f.client.NearCacheStats().Copies, 1)
	f.client.Close()
	f.is(errorOf(f.cache.Get(f.ctx, f.key)), ErrClosed)
}

func TestAClientSeesTheChangesOfItsStubs(t *testing.T) {
	f := withCopies(t)
	stub := pb.NewCacheServiceClient(f.client.Conn())
	for _, change := range []func(){
		func() { must(stub.Delete(f.ctx, &pb.DeleteRequest{Key: f.key})) },
		func() { must(stub.InvalidatePrefix(f.ctx, &pb.InvalidatePrefixRequest{Prefix: f.key})) },
	} {
		must(f.cache.Set(f.ctx, f.key, "a"))
		local(f, f.cache)
		change()
		f.equal(f.isMissing(), true)
	}
}

func TestAnInvalidNearCacheIsRefused(t *testing.T) {
	for _, option := range []NearCache{
		{MaxBytes: -1}, {Prefixes: []string{""}}, {Prefixes: strings.Fields(strings.Repeat("a ", 101))}, {Disabled: true, AllKeys: true},
	} {
		fixture{T: t}.is(errorOf(New(Config{Addresses: []string{seed}, DialOptions: offline, NearCache: option})), ErrInvalidArgument)
	}
}

func TestWritesThatWaitHoldUpNoOthers(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		member := &pb.Member{
			NodeId: "n1", Address: n.config.Addresses[0], Weight: 1,
			State: pb.MemberState_MEMBER_STATE_ALIVE, Phase: pb.MemberPhase_MEMBER_PHASE_SERVING,
		}
		n.topology.Store(&pb.Topology{Members: []*pb.Member{member}, VirtualNodes: 1, NearCacheKeys: &pb.KeySet{ByDefault: true}})
		client := must(New(n.config))
		defer client.Close()
		time.Sleep(time.Second)
		var waiting sync.WaitGroup
		defer waiting.Wait()
		for range 6 {
			n.slowRequests.Store(1)
			waiting.Go(func() { must(client.Delete(f.ctx, "exact:held")) })
			time.Sleep(5 * time.Millisecond)
			synctest.Wait()
		}
		began := time.Now()
		must(client.Delete(f.ctx, "exact:free"))
		must(client.Delete(f.ctx, "other:free"))
		f.equal(time.Since(began), time.Duration(0))
	})
}
