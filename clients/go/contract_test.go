package cacheservice_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	. "cacheservice"
	"cacheservice/cachetest"
	pb "cacheservice/v1"
)

// fixture has two clients, which stand for two processes, and a key that no other test uses.
type fixture struct {
	*testing.T
	ctx          context.Context
	client, peer *Client
	cache, other Cache[string]
	key          string
}

func newFixture(t *testing.T, config Config) fixture {
	client, peer := must(New(config)), must(New(config))
	t.Cleanup(func() { client.Close(); peer.Close() })
	return fixture{t, t.Context(), client, peer, Typed[string](client), Typed[string](peer), "go:" + rand.Text()}
}

func onCluster(t *testing.T) fixture {
	addresses := os.Getenv("CACHESERVICE_TARGET")
	if addresses == "" {
		t.Skip("set CACHESERVICE_TARGET to the addresses of a cluster")
	}
	return newFixture(t, Config{Addresses: strings.Split(addresses, ","), Timeout: 30 * time.Second, Logger: slog.New(slog.DiscardHandler)})
}

// contract runs a test against the fake and against a cluster.
func contract(t *testing.T, test func(fixture)) {
	t.Run("fake", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) { test(newFixture(t, cachetest.NewServer(t).Config())) })
	})
	t.Run("cluster", func(t *testing.T) { test(onCluster(t)) })
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func (f fixture) equal(got, want any) {
	if f.Helper(); !reflect.DeepEqual(got, want) {
		f.Errorf("got %#v, want %#v", got, want)
	}
}

func (f fixture) is(got, want error) {
	if f.Helper(); !errors.Is(got, want) {
		f.Errorf("got the error %v, want %v", got, want)
	}
}

func (f fixture) eventually(holds func() bool) {
	for began := time.Now(); !holds(); time.Sleep(5 * time.Millisecond) {
		if f.Helper(); time.Since(began) > time.Minute {
			f.Fatal("the condition never held")
		}
	}
}

func (f fixture) isMissing() bool { return errorOf(f.cache.Get(f.ctx, f.key)) == ErrCacheMiss }

func returning(value string, err error) Loader[string] {
	return func(context.Context) (string, error) { return value, err }
}

// never is the loader of a caller that must get another's value.
func (f fixture) never(context.Context) (string, error) {
	f.Error("a loader was called")
	return "", os.ErrInvalid
}

func TestValues(t *testing.T) {
	contract(t, func(f fixture) {
		f.equal(f.isMissing(), true)
		f.equal(must(f.cache.Touch(f.ctx, f.key, time.Hour)), false)
		version := must(f.cache.Set(f.ctx, f.key, "Zoë"))
		f.equal(must(f.other.Lookup(f.ctx, f.key)), Entry[string]{Value: "Zoë", Version: version})
		f.equal(must(f.client.Get(f.ctx, f.key)), []byte(`"Zoë"`))
		f.equal(must(f.cache.Touch(f.ctx, f.key, time.Hour)), true)
		f.equal(must(f.cache.Lookup(f.ctx, f.key)).TTL.Round(time.Hour), time.Hour)
		must(f.cache.Delete(f.ctx, f.key))
		f.equal(must(f.cache.Delete(f.ctx, f.key)), false)
		must(f.cache.Set(f.ctx, f.key, "brief", TTL(time.Millisecond)))
		f.eventually(f.isMissing)
	})
}

func TestConditions(t *testing.T) {
	contract(t, func(f fixture) {
		f.is(errorOf(f.cache.Set(f.ctx, f.key, "a", IfPresent())), ErrConflict)
		first := must(f.cache.Set(f.ctx, f.key, "a", IfAbsent()))
		f.is(f.cache.SetMany(f.ctx, map[string]string{f.key: "b"}, IfAbsent()), ErrConflict)
		second := must(f.cache.Set(f.ctx, f.key, "b", IfVersion(first)))
		f.is(errorOf(f.cache.Set(f.ctx, f.key, "c", IfVersion(first))), ErrConflict)
		f.equal(must(f.cache.CompareAndDelete(f.ctx, f.key, first)), false)
		f.equal(must(f.cache.CompareAndDelete(f.ctx, f.key, second)), true)
	})
}

func TestInvalidArguments(t *testing.T) {
	contract(t, func(f fixture) {
		for _, err := range []error{
			errorOf(f.cache.Get(f.ctx, "")),
			errorOf(f.cache.Set(f.ctx, f.key, "", TTL(-1))),
			errorOf(f.cache.Set(f.ctx, f.key, "", TTL(3600))),
			errorOf(f.cache.Set(f.ctx, f.key, "", Stale(60_000))),
			errorOf(f.cache.Set(f.ctx, f.key, "", AbsentTTL(time.Hour))),
			errorOf(f.cache.Set(f.ctx, f.key, "", InBackground())),
			errorOf(f.cache.Set(f.ctx, f.key, "", nil)),
			errorOf(f.cache.GetOrLoad(f.ctx, f.key, nil)),
			errorOf(f.cache.Touch(f.ctx, f.key, 3600)),
			errorOf(f.client.Increment(f.ctx, f.key, 1, 3600)),
			errorOf(f.client.RateLimit(f.ctx, f.key, Limit{Rate: 1, Period: 60}, 1)),
			errorOf(New(Config{Addresses: []string{seed}, DialOptions: offline, Timeout: 5})),
			errorOf(f.cache.Set(f.ctx, f.key, "", Tags("\xff"))),
			errorOf(f.cache.Set(f.ctx, f.key, "", IfVersion(0))),
			errorOf(f.cache.Set(f.ctx, f.key, "", IfAbsent(), IfPresent())),
			errorOf(f.cache.CompareAndDelete(f.ctx, f.key, 0)),
			errorOf(f.cache.Touch(f.ctx, f.key, -time.Second)),
			errorOf(f.client.Set(f.ctx, f.key, make([]byte, 8<<20+1))),
			errorOf(Typed[float64](f.client).Set(f.ctx, f.key, math.NaN())),
			errorOf(f.client.RateLimit(f.ctx, f.key, Limit{}, 1)),
			errorOf(f.client.RateLimit(f.ctx, f.key, Limit{Rate: -1, Period: time.Second}, 1)),
			errorOf(f.client.InvalidatePrefix(f.ctx, "")),
			errorOf(f.client.InvalidateTag(f.ctx, f.key, Over(time.Millisecond))),
			errorOf(f.client.Lock(f.ctx, f.key, 0)),
			errorOf(New(Config{})),
		} {
			f.is(err, ErrInvalidArgument)
		}
	})
}

func TestManyKeys(t *testing.T) {
	contract(t, func(f fixture) {
		values, keys := map[string]string{}, []string{f.key}
		for i := range 1_100 {
			key := fmt.Sprint(f.key, i)
			values[key], keys = key, append(keys, key)
		}
		f.is(f.cache.SetMany(f.ctx, values), nil)
		found, err := f.cache.GetMany(f.ctx, append(keys, "\xff")...)
		f.equal(found, values)
		f.equal(len(err.(KeyErrors)), 1)
		f.is(err, ErrInvalidArgument)
		must(f.cache.DeleteMany(f.ctx, keys...))
		f.equal(len(must(f.cache.GetMany(f.ctx, keys...))), 0)
	})
}

func TestCounters(t *testing.T) {
	contract(t, func(f fixture) {
		var callers sync.WaitGroup
		for range 100 {
			callers.Go(func() { must(f.client.Increment(f.ctx, f.key, 2, time.Hour)) })
		}
		callers.Wait()
		f.equal(must(Typed[int](f.client).Get(f.ctx, f.key)), 200)
		f.equal(errorOf(f.client.Increment(f.ctx, f.key, math.MaxInt64, 0)).(*Error).Reason, "COUNTER_OVERFLOW")
		must(f.cache.Set(f.ctx, f.key, "text"))
		f.is(errorOf(f.client.Increment(f.ctx, f.key, 1, 0)), ErrNotACounter)
	})
}

func TestRateLimit(t *testing.T) {
	contract(t, func(f fixture) {
		limit := Limit{Rate: 1, Period: time.Hour, Burst: 3}
		f.equal(must(f.client.RateLimit(f.ctx, f.key, limit, 2)), Decision{Allowed: true, Remaining: 1, ResetAfter: 2 * time.Hour})
		denied := must(f.peer.RateLimit(f.ctx, f.key, limit, 2))
		f.equal([]any{denied.Allowed, denied.Remaining, denied.RetryAfter.Round(time.Hour)}, []any{false, 1, time.Hour})
		must(f.cache.Set(f.ctx, f.key, "text"))
		f.is(errorOf(f.client.RateLimit(f.ctx, f.key, limit, 1)), ErrWrongKind)
	})
}

func TestInvalidation(t *testing.T) {
	contract(t, func(f fixture) {
		must(f.cache.Set(f.ctx, f.key, "tagged", Tags(f.key)))
		must(f.cache.Set(f.ctx, f.key+"2", "plain"))
		must(f.client.InvalidateTag(f.ctx, f.key))
		f.equal(must(f.cache.GetMany(f.ctx, f.key, f.key+"2")), map[string]string{f.key + "2": "plain"})
		must(f.client.InvalidatePrefix(f.ctx, f.key))
		f.is(errorOf(f.cache.Get(f.ctx, f.key+"2")), ErrCacheMiss)
	})
}

func TestGradualInvalidation(t *testing.T) {
	contract(t, func(f fixture) {
		var keys []string
		for _, letter := range "abcdefghijklmnopqrstuvwxyz" {
			keys = append(keys, f.key+string(letter))
			must(f.cache.Set(f.ctx, f.key+string(letter), "old", Tags(f.key)))
		}
		f.equal(must(f.client.InvalidateTag(f.ctx, f.key, Over(time.Hour))), 0)
		f.equal(len(must(f.cache.GetMany(f.ctx, keys...))) > len(keys)/2, true)
		must(f.client.InvalidatePrefix(f.ctx, f.key, Over(time.Second)))
		must(f.cache.Set(f.ctx, keys[0], "new"))
		for began := time.Now(); len(must(f.cache.GetMany(f.ctx, keys...))) > 1; time.Sleep(50 * time.Millisecond) {
			if time.Since(began) > time.Minute {
				f.Fatal("the entries are still there")
			}
			f.cache.Touch(f.ctx, keys[1], time.Hour)
		}
		f.equal(must(f.cache.GetMany(f.ctx, keys...)), map[string]string{keys[0]: "new"})
	})
}

func TestLocks(t *testing.T) {
	contract(t, func(f fixture) {
		first := must(f.client.TryLock(f.ctx, f.key, time.Hour))
		f.is(errorOf(f.peer.TryLock(f.ctx, f.key, time.Hour)), ErrLockBusy)
		acquired := make(chan *Lock)
		go func() { acquired <- must(f.peer.Lock(f.ctx, f.key, time.Hour)) }()
		f.is(first.Unlock(first.Context()), nil)
		second := <-acquired
		f.equal(second.Token() > first.Token(), true)
		must(f.cache.Set(f.ctx, f.key, "another holder"))
		f.is(second.Unlock(f.ctx), ErrLockLost)
		f.equal(f.isMissing(), false)
	})
}

func TestOneOfManyCallersLoads(t *testing.T) {
	contract(t, func(f fixture) {
		var loads atomic.Int32
		var callers sync.WaitGroup
		load := func(context.Context) (string, error) { return fmt.Sprint(loads.Add(1)), nil }
		for range 50 {
			callers.Go(func() { f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, load)), "1") })
			callers.Go(func() { f.equal(must(f.other.GetOrLoad(f.ctx, f.key, load)), "1") })
		}
		callers.Wait()
	})
}

func TestAbsenceIsCached(t *testing.T) {
	contract(t, func(f fixture) {
		f.is(errorOf(f.cache.GetOrLoad(f.ctx, f.key, returning("", ErrNotFound), AbsentTTL(time.Hour))), ErrNotFound)
		f.is(errorOf(f.other.GetOrLoad(f.ctx, f.key, returning("new", nil))), ErrNotFound)
		f.is(errorOf(f.cache.Get(f.ctx, f.key)), ErrNotFound)
		must(f.cache.Set(f.ctx, f.key, "created", IfAbsent()))
	})
}

func TestStaleValues(t *testing.T) {
	contract(t, func(f fixture) {
		must(f.cache.Set(f.ctx, f.key, "old", TTL(time.Millisecond), Stale(time.Hour)))
		f.eventually(func() bool { return must(f.cache.Lookup(f.ctx, f.key)).Stale })
		f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, returning("new", nil), InBackground())), "old")
		f.eventually(func() bool { return must(f.cache.GetOrLoad(f.ctx, f.key, returning("new", nil))) == "new" })

		must(f.cache.Set(f.ctx, f.key, "fallback", TTL(time.Millisecond), StaleIfError(time.Hour)))
		f.eventually(f.isMissing)
		f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, returning("", os.ErrDeadlineExceeded))), "fallback")
	})
}

func TestOnlyAnOutageGetsTheOldValue(t *testing.T) {
	contract(t, func(f fixture) {
		for i, c := range []struct {
			err              error
			staleIfError     time.Duration // Of the call.
			getsOld, isEnded bool
		}{
			{os.ErrDeadlineExceeded, 0, true, false},
			{sql.ErrNoRows, 0, false, true},
			{sql.ErrNoRows, time.Hour, false, true},
			{os.ErrClosed, 0, false, false},
			{os.ErrClosed, time.Hour, false, false},
		} {
			for j, period := range []Option{Stale(time.Hour), StaleIfError(time.Hour)} {
				key := fmt.Sprint(f.key, i, j)
				must(f.cache.Set(f.ctx, key, "old", TTL(time.Millisecond), period))
				f.eventually(func() bool { entry, err := f.cache.Lookup(f.ctx, key); return err != nil || entry.Stale })
				value, err := f.cache.GetOrLoad(f.ctx, key, returning("", c.err), StaleIfError(c.staleIfError))
				f.equal([]any{key, value == "old", err == c.err}, []any{key, c.getsOld, !c.getsOld})
				value, _ = f.other.GetOrLoad(f.ctx, key, returning("", os.ErrDeadlineExceeded))
				f.equal([]any{key, value == "old"}, []any{key, !c.isEnded})
			}
		}
	})
}

func TestAnswerLeavesANewerValue(t *testing.T) {
	contract(t, func(f fixture) {
		_, err := f.cache.GetOrLoad(f.ctx, f.key, func(ctx context.Context) (string, error) {
			must(f.other.Set(ctx, f.key, "new", TTL(time.Millisecond), Stale(time.Hour)))
			return "", sql.ErrNoRows
		})
		f.is(err, sql.ErrNoRows)
		f.eventually(func() bool { return must(f.cache.Lookup(f.ctx, f.key)).Stale })
	})
}

func TestFailedLoads(t *testing.T) {
	contract(t, func(f fixture) {
		f.is(errorOf(f.cache.GetOrLoad(f.ctx, f.key+"1", returning("", os.ErrClosed))), os.ErrClosed)
		_, err := f.cache.GetOrLoad(f.ctx, f.key+"2", func(context.Context) (string, error) { panic("oops") })
		f.equal(err.Error(), "cacheservice: the loader panicked: oops")
		_, err = f.cache.GetOrLoad(f.ctx, f.key, func(ctx context.Context) (string, error) { return f.cache.GetOrLoad(ctx, f.key, f.never) })
		f.equal(err.(*Error).Reason, "RECURSIVE_LOAD")
	})
}

func TestValueThatIsInvalidatedWhileLoadingIsNotStored(t *testing.T) {
	contract(t, func(f fixture) {
		for _, load := range []Loader[string]{
			func(ctx context.Context) (string, error) { return "old", errorOf(f.peer.Delete(ctx, f.key)) },
			func(ctx context.Context) (string, error) { return "old", errorOf(f.peer.InvalidateTag(ctx, f.key)) },
			func(ctx context.Context) (string, error) { return "old", errorOf(f.peer.InvalidatePrefix(ctx, f.key)) },
		} {
			f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, load, Tags(f.key))), "old")
			f.equal(f.isMissing(), true)
		}
	})
}

func TestUndecodableValueIsReplaced(t *testing.T) {
	contract(t, func(f fixture) {
		must(f.client.Set(f.ctx, f.key, []byte("not JSON")))
		f.is(errorOf(f.cache.Get(f.ctx, f.key)), ErrUndecodable)
		f.equal(errors.Is(errorOf(f.cache.Get(f.ctx, f.key)), ErrNotFound), false)
		f.is(errorOf(f.cache.GetMany(f.ctx, f.key)), ErrUndecodable)
		must(f.cache.GetOrLoad(f.ctx, f.key, returning("new", nil)))
		f.equal(must(f.other.Get(f.ctx, f.key)), "new")
	})
}

func TestMissInALoaderIsNoAbsence(t *testing.T) {
	contract(t, func(f fixture) {
		_, err := f.cache.GetOrLoad(f.ctx, f.key, func(ctx context.Context) (string, error) { return f.cache.Get(ctx, f.key+"2") })
		f.equal(errors.Is(err, ErrNotFound), false)
		f.equal(f.isMissing(), true)
	})
}

func TestLoaderMissesWhatAGradualFlushWillRemove(t *testing.T) {
	contract(t, func(f fixture) {
		must(f.cache.Set(f.ctx, f.key+"2", "old"))
		must(f.client.InvalidatePrefix(f.ctx, f.key, Over(time.Hour)))
		page := func(ctx context.Context) (string, error) {
			return f.other.GetOrLoad(ctx, f.key+"2", returning("new", nil))
		}
		f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, page)), "new")
	})
}

func TestStubsShareTheConnections(t *testing.T) {
	f := onCluster(t)
	must(f.cache.Set(f.ctx, f.key, "a"))
	stub := pb.NewCacheServiceClient(f.client.Conn())
	f.eventually(func() bool { return must(stub.Get(f.ctx, &pb.GetRequest{Key: f.key})).Hops == 0 })
	must(must(stub.Watch(f.ctx, &pb.WatchRequest{})).Recv())
}
