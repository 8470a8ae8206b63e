package cacheservice_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"

	. "cacheservice"
	pb "cacheservice/v1"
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

func TestLoaderThatIgnoresItsContextHoldsUpOthersUntilItIsOverdue(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		began := time.Now()
		var waiter sync.WaitGroup
		waiter.Go(func() {
			time.Sleep(time.Millisecond)
			f.equal(must(f.cache.GetOrLoad(f.ctx, f.key, returning("second", nil))), "second")
			f.equal(time.Since(began) < 12*time.Second, true)
		})
		f.is(errorOf(f.cache.GetOrLoad(f.within(time.Second), f.key, deaf(time.Minute/2, "first"))), context.DeadlineExceeded)
		f.equal(time.Since(began), time.Minute/2)
		waiter.Wait()
		f.equal(must(f.other.Get(f.ctx, f.key)), "second")
	})
}

func TestLateValueIsStoredUnlessItsLoaderHeedsTheContext(t *testing.T) {
	for name, look := range map[string]func(context.Context){
		"deaf":     func(ctx context.Context) { RecentlyChanged(ctx) },
		"Done":     func(ctx context.Context) { <-ctx.Done() },
		"Err":      func(ctx context.Context) { _ = ctx.Err() },
		"Cause":    func(ctx context.Context) { _ = context.Cause(ctx) },
		"Deadline": func(ctx context.Context) { ctx.Deadline() },
		"child":    func(ctx context.Context) { context.AfterFunc(ctx, func() {}) },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(f fixture, _ *network) {
				f.is(errorOf(f.cache.GetOrLoad(f.within(time.Second), f.key, func(ctx context.Context) (string, error) {
					time.Sleep(3 * time.Second)
					look(ctx)
					return "late", nil
				})), context.DeadlineExceeded)
				f.equal(must(f.other.GetOrLoad(f.ctx, f.key, returning("next", nil))) == "late", name == "deaf")
			})
		})
	}
}

func TestOutageHasTheLatestShareAndRefusesAfterTenSeconds(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		var callers sync.WaitGroup
		n.slowRequests.Store(2)
		for range 2 { // Opens both streams, each of which a node counts.
			callers.Go(func() { f.cache.GetOrLoad(f.ctx, f.key, returning("a", nil)) })
			time.Sleep(time.Millisecond)
		}
		member := &pb.Member{Address: n.Config().Addresses[0], Weight: 1, State: pb.MemberState_MEMBER_STATE_ALIVE, Phase: pb.MemberPhase_MEMBER_PHASE_SERVING}
		for _, streams := range []uint32{2, 6} {
			time.Sleep(time.Minute)
			origins := []*pb.OriginSettings{{MaxConcurrentLoads: 6}}
			n.topology.Store(&pb.Topology{Members: []*pb.Member{member}, VirtualNodes: 1, Origins: origins, LoadingClients: streams})
			if streams == 2 { // Once it knows of the limit, it needs no call to learn of other clients.
				must(f.cache.GetOrLoad(f.ctx, f.key, f.never))
			}
		}
		time.Sleep(3 * time.Second)
		n.SetDown(true)
		f.cache.Get(f.ctx, f.key)
		var refused atomic.Int32
		for i := range 10 {
			callers.Go(func() {
				if _, err := f.cache.GetOrLoad(f.ctx, fmt.Sprint(i), after(8*time.Second, "a", nil)); err != nil {
					f.equal(errors.Is(err, ErrOriginBusy) && errors.Is(err, ErrLoadFailed), true)
					refused.Add(1)
				}
			})
		}
		time.Sleep(time.Second)
		_, err := f.cache.GetOrLoad(f.within(time.Second), f.key, f.never)
		f.equal(errors.Is(err, ErrOriginBusy) && errors.Is(err, context.DeadlineExceeded), true)
		callers.Wait()
		f.equal(refused.Load(), int32(6)) // Two permits have served two callers each.
	})
}

// Ten callers arrive during the first load. Each gets a value, its own error, or a documented one.
func TestRulesOfLoading(t *testing.T) {
	const quick, slow, hung = 100 * time.Millisecond, time.Second, time.Hour
	type counts = map[string]int
	for name, c := range map[string]struct {
		first, later time.Duration // How long the loads take.
		result       string
		want         counts
		within       time.Duration
	}{
		"quick failures":   {quick, quick, "error", counts{"loads": 10, "own error": 10}, 3 * quick},
		"slow failures":    {slow, slow, "error", counts{"loads": 2, "own error": 2, "load failed": 8}, 2 * slow},
		"slow answers":     {slow, slow, "answer", counts{"loads": 10, "own error": 10}, 4 * slow},
		"hung loader":      {hung, quick, "a", counts{"loads": 2, "value": 9, "hung": 1}, 12 * slow},
		"first value wins": {25 * slow, hung, "a", counts{"loads": 2, "value": 9, "hung": 1}, 27 * slow},
		"unencodable":      {slow, slow, "\xff", counts{"loads": 10, "value": 10}, 4 * slow},
	} {
		for _, setting := range []string{"one process", "two processes", "outage"} {
			t.Run(name+"/"+setting, func(t *testing.T) {
				simulate(t, func(f fixture, n *network) {
					n.SetDown(setting == "outage")
					f.cache.Get(f.ctx, f.key)
					var loads atomic.Int32
					began, ends := time.Now(), make(chan string)
					for i := range 10 {
						cache, own := f.cache, fmt.Errorf("of caller %d", i)
						if c.result == "answer" {
							own = fmt.Errorf("%v: %w", own, sql.ErrNoRows)
						}
						if i > 0 && setting == "two processes" {
							cache = f.other
						}
						go func() {
							var took time.Duration
							_, err := cache.GetOrLoad(f.ctx, f.key, func(ctx context.Context) (string, error) {
								took = c.later
								if loads.Add(1) == 1 {
									took = c.first
								}
								return after(took, c.result, map[string]error{"error": own, "answer": own}[c.result])(ctx)
							})
							switch {
							case took == hung:
								ends <- "hung"
							case time.Since(began) > c.within:
								ends <- "late"
							case errors.Is(err, ErrLoadFailed):
								ends <- "load failed"
							default:
								ends <- map[error]string{nil: "value", own: "own error"}[err]
							}
						}()
						time.Sleep(time.Millisecond)
					}
					got := counts{}
					for range 10 {
						got[<-ends]++
					}
					got["loads"] = int(loads.Load())
					f.equal(got, c.want)
				})
			})
		}
	}
}

func TestWaitEndsAfterAMinute(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		config := n.Config()
		config.LoadTimeout = time.Hour
		patient := newFixture(f.T, config).cache
		for _, overdue := range []time.Duration{0, 10, 20, 40} { // The last load is overdue after 80 seconds.
			time.Sleep(overdue * time.Second)
			patient.GetOrLoad(f.cancelledSoon(), f.key, after(time.Hour, "", nil), InBackground())
		}
		began := time.Now()
		f.is(errorOf(f.cache.GetOrLoad(f.ctx, f.key, f.never)), context.DeadlineExceeded)
		f.equal(time.Since(began), time.Minute)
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

func TestPredicateDecidesUnlessItHasNoOpinionOrPanics(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		config := n.Config()
		config.IsOutage = func(err error) (isOutage, ok bool) {
			if err == sql.ErrTxDone {
				panic("oops")
			}
			return err == os.ErrClosed, err == os.ErrClosed || err == sql.ErrConnDone
		}
		cache := newFixture(f.T, config).cache
		for err, want := range map[error]error{os.ErrClosed: nil, os.ErrDeadlineExceeded: nil, sql.ErrConnDone: sql.ErrConnDone, sql.ErrTxDone: sql.ErrTxDone} {
			must(cache.Set(f.ctx, f.key, "old", TTL(time.Second), Stale(time.Hour)))
			time.Sleep(time.Minute)
			f.is(errorOf(cache.GetOrLoad(f.ctx, f.key, returning("", fmt.Errorf("wrapped: %w", err)), StaleIfError(time.Hour))), want)
			f.equal(f.isMissing(), err == sql.ErrConnDone)
		}
	})
}

func TestErrorThatIsANilPointerReachesItsCaller(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		var failure *strconv.NumError // Its method Error panics.
		_, err := f.cache.GetOrLoad(f.ctx, f.key, returning("", struct{ error }{failure}))
		f.equal(err == error(struct{ error }{failure}), true)
	})
}

func TestAnswerIsNotReplacedWhenItIsLateOrTheNodeHangs(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		thaw := func() {}
		for _, delay := range []func(){func() { time.Sleep(2 * time.Second) }, func() { thaw = n.freeze() }} {
			must(f.cache.Set(f.ctx, f.key, "old", TTL(time.Second), Stale(time.Hour)))
			time.Sleep(time.Minute)
			f.is(errorOf(f.cache.GetOrLoad(f.within(time.Second), f.key, func(context.Context) (string, error) {
				delay()
				return "", sql.ErrNoRows
			})), sql.ErrNoRows)
			thaw()
			time.Sleep(time.Minute)
			f.equal(f.isMissing(), true)
		}
	})
}

// withPartner gives the fake two origins with one permit each.
func (n *network) withPartner() {
	member := &pb.Member{Address: n.Config().Addresses[0], Weight: 1, State: pb.MemberState_MEMBER_STATE_ALIVE, Phase: pb.MemberPhase_MEMBER_PHASE_SERVING}
	origins := []*pb.OriginSettings{{MaxConcurrentLoads: 1}, {Name: "partner", Namespaces: []string{"partner"}, MaxConcurrentLoads: 1}}
	n.topology.Store(&pb.Topology{Members: []*pb.Member{member}, VirtualNodes: 1, Origins: origins})
}

func TestNestedLoadOfANewClientNeedsAPermitUnlessARunningLoadHasItsOrigin(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.withPartner()
		n.describeTakes.Store(int64(time.Second / 10))
		cache := newFixture(f.T, n.config).cache
		var needed []bool
		var inner context.Context
		var nest func(keys ...string) Loader[string]
		nest = func(keys ...string) Loader[string] {
			return func(ctx context.Context) (string, error) {
				if needed, inner = append(needed, n.last.Load().GetGet().GetLease().GetNeedsPermit()), ctx; len(keys) == 0 {
					return "a", nil
				}
				return cache.GetOrLoad(ctx, keys[0], nest(keys[1:]...))
			}
		}
		must(cache.GetOrLoad(f.ctx, "page:1", nest("partner:1", "user:1", "partner:2")))
		must(cache.GetOrLoad(context.WithoutCancel(inner), "user:2", nest()))
		f.equal(needed, []bool{false, true, false, false, true})
	})
}

func TestNestedLoadDoesNotPassALimitForLackOfPatience(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.withPartner()
		cache := newFixture(f.T, n.config).cache
		for _, overdue := range []time.Duration{0, 10} { // The second load is overdue after 20 seconds.
			time.Sleep(overdue * time.Second)
			f.other.GetOrLoad(f.cancelledSoon(), "partner:1", after(time.Second*25, "other's", nil), InBackground())
		}
		f.equal(must(cache.GetOrLoad(f.ctx, f.key, func(ctx context.Context) (string, error) {
			return cache.GetOrLoad(ctx, "partner:1", f.never)
		})), "other's")
	})
}

func TestLoaderThatWasToldToStopRenewsItsPermitUntilItEndsOrIsOverdue(t *testing.T) {
	for took, want := range map[time.Duration]int{3100 * time.Millisecond: 5, time.Hour: 14} {
		simulate(t, func(f fixture, n *network) {
			f.cache.GetOrLoad(f.cancelledSoon(), f.key, func(ctx context.Context) (string, error) {
				<-ctx.Done()
				return deaf(took, "")(ctx)
			})
			time.Sleep(time.Minute)
			var permits []uint32
			for _, o := range n.sent() {
				if o.GetRenew() != nil || o.GetRelease().GetStillLoading() {
					permits = append(permits, o.GetRenew().GetPermitMs()+o.GetRelease().GetPermitMs())
				}
			}
			f.equal(permits, slices.Repeat([]uint32{2_500}, 1+want)) // After 0.25, 0.5, 1, 1.75, 2.5 seconds and so on.
		})
	}
}
