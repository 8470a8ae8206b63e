package cacheservice_test

import (
	"context"
	"errors"
	"math"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"go.opentelemetry.io/otel/trace"

	. "cacheservice"
)

// These tests have what is particular to Go. clients/conformance has the rest.

func TestMembersHaveTheirOwnType(t *testing.T) {
	type userID int64
	f := onCluster(t)
	followers := f.client.UnsortedSet[userID](f.key)
	must(followers.Add(f.ctx, []userID{math.MinInt64, 7}))
	f.equal(must(followers.Members(f.ctx)), []userID{math.MinInt64, 7})
	f.equal(must(f.client.UnsortedSet[string](f.key).Contains(f.ctx, "7")), true)
	f.is(errorOf(f.client.UnsortedSet[uint64](f.key).Members(f.ctx)), ErrUndecodable)
	f.is(errorOf(f.client.UnsortedSet[int32](f.key).Members(f.ctx)), ErrUndecodable)

	board, scores := f.client.SortedSet[int](f.key+":board"), map[int]float64{9: 1, 10: 1, 11: math.Inf(-1)}
	for range 2 { // Ties are ordered by their text, whether they are loaded or cached.
		got := must(board.GetOrLoad(f.ctx, 0, All, func(context.Context) (map[int]float64, error) { return scores, nil }))
		f.equal(got, []Scored[int]{{11, math.Inf(-1)}, {10, 1}, {9, 1}})
	}
	f.is(errorOf(board.Rank(f.ctx, 1)), ErrCacheMiss)
}

func TestBadArgumentsOfCollectionsReachNoNode(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		hash, list, sorted := f.cache.Hash(f.key), f.cache.List(f.key), f.client.SortedSet[string](f.key)
		for want, err := range map[string]error{
			`in this call, got "AtFront"`:      errorOf(hash.Set(f.ctx, nil, AtFront())),
			`in this call, got "Renew"`:        errorOf(f.cache.Set(f.ctx, f.key, "", Renew())),
			`in this call, got "InBackground"`: errorOf(f.cache.GetOrLoadMany(f.ctx, nil, echo, InBackground())),
			`in this call, got "WithValues"`:   errorOf(sorted.Range(f.ctx, 0, 1, WithValues())),
			"FieldTTL must be":                 errorOf(hash.Set(f.ctx, nil, FieldTTL(60))),
			"WaitFor must be":                  errorOf(list.Pop(f.ctx, 1, WaitFor(-time.Second))),
			"KeepNewest must be":               errorOf(list.Push(f.ctx, nil, KeepNewest(-1))),
			"IdempotencyKey must be":           errorOf(list.Push(f.ctx, nil, IdempotencyKey(""))),
			"the elements must be":             errorOf(list.Push(f.ctx, make([]string, 10_001))),
			"count must be":                    errorOf(list.Range(f.ctx, 0, 0)),
			"first must be":                    errorOf(sorted.Range(f.ctx, -1, 1)),
			"each member or name must be":      errorOf(hash.Get(f.ctx, "\xff")),
			"key must be":                      errorOf(f.client.UnsortedSet[int](f.key).Union(f.ctx, "\xff")),
			"prefix must be":                   errorOf(sorted.Entries(f.ctx, f.cache, "\xff", 0, 1)),
			"topic must be":                    errorOf(f.cache.Publish(f.ctx, "\xff", "")),
			"loader must be":                   errorOf(hash.GetOrLoad(f.ctx, nil)),
		} {
			if !errors.Is(err, ErrInvalidArgument) || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		}
		f.equal(n.batches.Load(), int32(0))
	})
}

func TestACollectionThatCannotBeStoredIsReturned(t *testing.T) {
	f := onCluster(t)
	list := f.cache.List(f.key)
	for _, elements := range [][]string{{"a", "\xff"}, make([]string, 10_001)} {
		f.equal(must(list.GetOrLoad(f.ctx, 0, All, func(context.Context) ([]string, error) { return elements, nil })), elements)
		f.equal(must(list.Size(f.ctx)), 0)
	}
}

func TestInAnOutageACollectionIsLoadedAndNeverTakenForAValue(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		n.SetDown(true)
		var callers sync.WaitGroup
		callers.Go(func() {
			f.equal(must(f.cache.List(f.key).GetOrLoad(f.ctx, 1, 1, func(context.Context) ([]string, error) {
				time.Sleep(5 * time.Second)
				return []string{"a", "b", "c"}, nil
			})), []string{"b"})
		})
		time.Sleep(time.Second)
		callers.Go(func() { f.equal(must(f.cache.List(f.key).GetOrLoad(f.ctx, -1, All, neverList)), []string{"c"}) })
		f.is(errorOf(f.client.GetOrLoad(f.ctx, f.key, func(context.Context) ([]byte, error) { return nil, nil })), ErrWrongKind)
		callers.Wait()
	})
}

func neverList(context.Context) ([]string, error) { return nil, errors.New("a loader was called") }

func TestWorkersThatAreCancelledOrClosedLoseNoElement(t *testing.T) {
	f := onCluster(t)
	var jobs []string
	for i := range 300 {
		jobs = append(jobs, strconv.Itoa(1_000+i))
	}
	must(f.cache.List(f.key).Push(f.ctx, jobs))
	received, ends := make(chan string, len(jobs)), make(chan struct{})
	var workers sync.WaitGroup
	for worker := range 8 {
		workers.Go(func() {
			for round := 0; ; round++ {
				ctx, cancel := context.WithCancel(f.ctx)
				if round%2 == 0 {
					time.AfterFunc(time.Duration(worker)*100*time.Microsecond, cancel)
				}
				popped, err := f.cache.List(f.key).Pop(ctx, 2, AtFront())
				for _, job := range popped.Elements {
					received <- job
				}
				if cancel(); worker == 0 && round == 10 {
					close(ends)
				}
				if errors.Is(err, ErrClosed) {
					return
				}
			}
		})
	}
	<-ends
	f.client.Close()
	workers.Wait()
	close(received)
	all := must(f.other.List(f.key).Range(f.ctx, 0, All))
	for job := range received {
		all = append(all, job)
	}
	f.equal(slices.Sorted(slices.Values(all)), jobs)
}

func TestUndecodableElementsAreInTheError(t *testing.T) {
	f := onCluster(t)
	must(f.client.List(f.key).Push(f.ctx, [][]byte{[]byte(`"a"`), []byte("7")}))
	failure, _ := errors.AsType[*UndecodableElementsError](errorOf(f.cache.List(f.key).Pop(f.ctx, 2)))
	f.equal(failure.Elements, [][]byte{[]byte("7")})
	f.equal(must(f.other.List(f.key).Range(f.ctx, 0, All)), []string{"a"})
}

func TestAWaitEndsWithItsDeadlineOrItsClient(t *testing.T) {
	f := onCluster(t)
	brief, cancel := context.WithTimeout(f.ctx, 10*time.Millisecond)
	defer cancel()
	f.is(errorOf(f.cache.List(f.key).Pop(brief, 1, WaitFor(time.Hour))), context.DeadlineExceeded)
	messages := must(f.cache.Subscribe(f.ctx, f.key))
	var waiters sync.WaitGroup
	waiters.Go(func() { f.is(errorOf(f.cache.List(f.key).Pop(f.ctx, 1, WaitFor(time.Hour))), ErrClosed) })
	waiters.Go(func() { f.is(errorOf(messages.Receive(f.ctx)), ErrClosed) })
	f.equal(f.isMissing(), true)
	f.client.Close()
	waiters.Wait()
}

func TestTheIterationOfMessagesGoesOnAfterAGap(t *testing.T) {
	f := onCluster(t)
	messages := must(f.cache.Subscribe(f.ctx, f.key))
	must(f.peer.Publish(f.ctx, f.key, []byte("no JSON")))
	must(f.other.Publish(f.ctx, f.key, "a"))
	var got []any
	for message, err := range messages.Messages(f.ctx) {
		if got = append(got, message, err); err == nil {
			messages.Close()
		}
	}
	f.equal(got, []any{"", &TopicGap{Lost: 1}, "a", nil})
}

func TestCollectionsTopicsAndScansAreTraced(t *testing.T) {
	f := onCluster(t)
	ended := make(chan string, 10)
	ctx := trace.ContextWithSpan(f.ctx, recordedSpan{ended: ended})
	must(f.cache.List(f.key).Push(ctx, []string{"a", "b"}))
	must(f.cache.List(f.key).Pop(ctx, 1))
	must(f.cache.Publish(ctx, f.key, "a"))
	for entry, err := range f.cache.Scan(ctx, f.key) {
		f.equal(must(entry.Elements, err), 1)
	}
	f.equal([]string{<-ended, <-ended, <-ended, <-ended}, []string{"/list_push", "/list_pop", "/publish", "/scan"})
}
