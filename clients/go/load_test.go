package cacheservice_test

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"
	"unsafe"

	. "cacheservice"
)

func (f fixture) within(d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(f.ctx, d)
	f.Cleanup(cancel)
	return ctx
}

// deaf ignores its context.
func deaf(d time.Duration, value string) Loader[string] {
	return func(context.Context) (string, error) {
		time.Sleep(d)
		return value, nil
	}
}

func TestLoaderThatIgnoresItsContextHoldsUpOnlyItsOwnCall(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		began := time.Now()
		var waiter sync.WaitGroup
		waiter.Go(func() {
			time.Sleep(time.Millisecond)
			f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, returning("second", nil))), "second")
			f.equal(time.Since(began) < 2*time.Second, true)
		})
		f.is(errorOf(f.cache.GetOrLoad(f.within(time.Second), f.key, deaf(time.Minute/2, "first"))), context.DeadlineExceeded)
		f.equal(time.Since(began), time.Minute/2)
		waiter.Wait()
		f.equal(must(f.other.Get(f.ctx, f.key)), "second")
	})
}

func TestLoaderThatTakesTooLongHasFailed(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		_, err := f.cache.GetOrLoad(f.ctx, f.key, after(time.Hour, "", nil))
		f.is(err, context.DeadlineExceeded)
		f.equal(strings.Contains(err.Error(), "LoadTimeout"), true)
	})
}

func TestRefreshThatMissesTheDeadlineReturnsTheCachedValue(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		must(f.cache.Set(f.ctx, f.key, "old", TTL(time.Second), Stale(time.Hour)))
		time.Sleep(time.Minute)
		f.equal(must(f.cache.GetOrLoad(f.within(time.Second), f.key, after(time.Hour, "", nil))), "old")
		time.Sleep(time.Millisecond)
		f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, returning("new", nil))), "new")
	})
}

func TestHungNodeLeavesTheLoaderTime(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		var thaw func()
		freezing := func(context.Context) (string, error) {
			thaw = n.freeze()
			return "a", nil
		}
		f.equal(must(f.cache.GetOrLoad(f.within(time.Second/2), "first", freezing)), "a")
		for began := time.Now(); time.Since(began) < 5*time.Second; {
			f.equal(must(f.cache.GetOrLoad(f.within(time.Second/2), f.key, after(time.Second/5, "b", nil))), "b")
		}
		began := time.Now()
		must(f.cache.GetOrLoad(f.ctx, f.key, returning("c", nil)))
		f.is(errorOf(f.cache.Get(f.ctx, f.key)), ErrUnavailable)
		f.is(errorOf(f.client.InvalidateTag(f.ctx, f.key)), ErrUnavailable)
		f.equal(time.Since(began), time.Duration(0))
		thaw()
		time.Sleep(2 * time.Second)
		must(f.cache.Set(f.ctx, f.key, "d"))
	})
}

func TestStringsMayBeReusedAfterACancelledCall(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.slowRequests.Store(2)
		for range 2 { // Keeps both streams busy.
			f.cache.Lookup(f.cancelledSoon(), f.key)
		}
		memory := []byte("user:1")
		f.cache.Set(f.cancelledSoon(), unsafe.String(&memory[0], len(memory)), "of user 1", Tags("users"))
		copy(memory, "user:2")
		time.Sleep(time.Second)
		f.equal(must(f.cache.GetMany(f.ctx, "user:1", "user:2")), map[string]string{"user:1": "of user 1"})
	})
}
