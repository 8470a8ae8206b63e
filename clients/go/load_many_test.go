package cacheservice_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"

	. "cacheservice"
	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// echo gives each key its own name as its value.
func echo(_ context.Context, keys []string) (map[string]string, error) {
	values := map[string]string{}
	for _, key := range keys {
		values[key] = key
	}
	return values, nil
}

func (f fixture) keys(names ...string) (keys []string) {
	for _, name := range names {
		keys = append(keys, f.key+":"+name)
	}
	return keys
}

func TestOverlappingQueriesLoadEachKeyOnce(t *testing.T) {
	simulate(t, func(f fixture, _ *network) { // In real time, a late renewal would let a lease expire.
		all := f.keys("a", "b", "c", "d", "e", "f")
		loaded := make(chan string, 100)
		var callers sync.WaitGroup
		for i := range 12 {
			callers.Go(func() {
				keys := all[i%3:][:4]
				got := must([]Cache[string]{f.cache, f.other}[i%2].GetOrLoadMany(f.ctx, keys, func(ctx context.Context, missing []string) (map[string]string, error) {
					for _, key := range missing {
						loaded <- key
					}
					return echo(ctx, missing)
				}))
				f.equal(got, must(echo(f.ctx, keys)))
			})
		}
		callers.Wait()
		f.equal(len(loaded), len(all))
	})
}

func TestAQueryLoadsWhatAnotherCallerHasFailedTo(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		keys := f.keys("a", "b", "c")
		go f.other.GetOrLoadMany(f.ctx, keys[:2], func(context.Context, []string) (map[string]string, error) {
			time.Sleep(100 * time.Millisecond)
			return nil, io.EOF
		})
		time.Sleep(time.Millisecond)
		var asked [][]string
		got := must(f.cache.GetOrLoadMany(f.ctx, keys, func(ctx context.Context, missing []string) (map[string]string, error) {
			asked = append(asked, slices.Sorted(slices.Values(missing)))
			return echo(ctx, missing)
		}))
		f.equal(got, must(echo(f.ctx, keys)))
		f.equal(asked, [][]string{keys[2:], keys[:2]})
	})
}

func TestAFailedQueryLeavesTheCachedAndOldValues(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		keys := f.keys("cached", "old", "missing")
		must(f.cache.Set(f.ctx, keys[0], "cached"))
		must(f.cache.Set(f.ctx, keys[1], "old", TTL(time.Second), StaleIfError(time.Hour)))
		time.Sleep(time.Minute)
		got, err := f.cache.GetOrLoadMany(f.ctx, keys, func(context.Context, []string) (map[string]string, error) {
			return nil, context.DeadlineExceeded
		})
		f.equal(got, map[string]string{keys[0]: "cached", keys[1]: "old"})
		f.equal(err, KeyErrors{keys[2]: context.DeadlineExceeded})
	})
}

func TestAQueryThatIsCutShortOrPanicsStoresNothing(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		keys := f.keys("a", "b")
		partial := func(ctx context.Context, missing []string) (map[string]string, error) {
			<-ctx.Done()
			return echo(ctx, missing[:1])
		}
		f.is(errorOf(f.cache.GetOrLoadMany(f.cancelledSoon(), keys, partial, AbsentTTL(time.Hour))), context.Canceled)
		f.is(errorOf(f.cache.GetOrLoadMany(f.ctx, keys, partial, AbsentTTL(time.Hour))), context.DeadlineExceeded)
		_, err := f.cache.GetOrLoadMany(f.ctx, keys, func(context.Context, []string) (map[string]string, error) { panic("bug") })
		failed, _ := errors.AsType[KeyErrors](err)
		f.equal(slices.Sorted(maps.Keys(failed)), keys)
		f.equal(must(f.other.GetOrLoadMany(f.ctx, keys, echo)), must(echo(f.ctx, keys)))
	})
}

func TestAQueryThatPassesOnErrNotFoundMakesNoKeyAbsent(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		keys := f.keys("a", "b")
		_, err := f.cache.GetOrLoadMany(f.ctx, keys, func(context.Context, []string) (map[string]string, error) {
			return nil, fmt.Errorf("the row b: %w", ErrNotFound)
		}, AbsentTTL(time.Hour))
		f.is(err, ErrInvalidArgument)
		f.equal(must(f.other.GetOrLoadMany(f.ctx, keys, echo)), must(echo(f.ctx, keys)))
	})
}

func TestRenewalsDoNotPileUpAtASlowNode(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.config.Timeout = time.Minute
		f = newFixture(f.T, n.config)
		must(f.cache.GetOrLoadMany(f.ctx, f.keys("a", "b", "c"), func(ctx context.Context, keys []string) (map[string]string, error) {
			defer n.freeze()()
			time.Sleep(5 * time.Second)
			return echo(ctx, keys)
		}))
		time.Sleep(time.Second)
		f.equal(len(slices.DeleteFunc(n.sent(), func(o *driver.KeyOperation) bool { return o.GetRenew() == nil })), 2*3)
	})
}

func TestAQueryCannotAskForItsOwnKeys(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		keys := f.keys("a", "b")
		must(f.cache.GetOrLoadMany(f.ctx, keys, func(ctx context.Context, _ []string) (map[string]string, error) {
			recursive := &Error{Code: codes.FailedPrecondition, Reason: "RECURSIVE_LOAD"}
			f.is(errorOf(f.cache.GetOrLoad(ctx, keys[1], f.never)), recursive)
			f.is(errorOf(f.cache.GetOrLoadMany(ctx, keys, echo)), recursive)
			return f.cache.GetOrLoadMany(ctx, f.keys("c"), echo)
		}))
	})
}

func TestInAnOutageAQueryTakesOnePermitAndIsShared(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		member := &pb.Member{NodeId: "n", Address: n.config.Addresses[0], State: pb.MemberState_MEMBER_STATE_ALIVE, Phase: pb.MemberPhase_MEMBER_PHASE_SERVING, Weight: 1, VirtualNodes: 1}
		n.topology.Store(&pb.Topology{ClusterId: "c", RingEpoch: 1, Members: []*pb.Member{member}, Origins: []*pb.OriginSettings{{MaxConcurrentLoads: 1}}})
		f = newFixture(f.T, n.config)
		time.Sleep(time.Second)
		n.SetDown(true)
		var queries, running atomic.Int32
		var callers sync.WaitGroup
		for _, keys := range [][]string{f.keys("a", "b", "c"), f.keys("a", "b", "c"), f.keys("d")} {
			callers.Go(func() {
				got := must(f.cache.GetOrLoadMany(f.ctx, keys, func(ctx context.Context, missing []string) (map[string]string, error) {
					queries.Add(1)
					f.equal(running.Add(1), int32(1))
					defer running.Add(-1)
					time.Sleep(2 * time.Second)
					return echo(ctx, missing)
				}))
				f.equal(got, must(echo(f.ctx, keys)))
			})
			time.Sleep(500 * time.Millisecond)
		}
		callers.Wait()
		f.equal(queries.Load(), int32(2))
	})
}

func TestAQueryHasOneSpan(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		ended := make(chan string, 10)
		must(f.cache.GetOrLoadMany(trace.ContextWithSpan(f.ctx, recordedSpan{ended: ended}), f.keys("a", "b"), echo))
		f.equal([]string{<-ended, <-ended}, []string{"/get_or_load_many/load", "/get_or_load_many"})
	})
}
