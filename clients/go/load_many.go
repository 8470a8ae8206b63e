package cacheservice

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/near"
	"cacheservice/internal/spelling"
	pb "cacheservice/v1"
)

// Each key of GetOrLoadMany that is no plain hit takes the way of GetOrLoad, in a goroutine. Its loader only asks the
// caller's goroutine, which runs one query for all who ask together.

// gatherFor is how long a key that has become due waits for others that the call is still waiting for. It covers
// the pauses between their polls.
const gatherFor = 150 * time.Millisecond

// A ManyLoader reads the values of keys from their origin with one query, and leaves out the keys that have none. The
// rules of [Loader] apply, except that its result is always discarded once its context has ended, and that [ErrNotFound]
// is a failure, because it names no key.
type ManyLoader[T any] func(ctx context.Context, keys []string) (map[string]T, error)

// GetOrLoadMany is like [Cache.GetOrLoad] for several keys, and returns the values of those that have one. It calls the
// loader once with all keys that it has to load, which counts as one load at their origin, and waits for those that
// others are loading. It calls it again only for keys that the others have not loaded.
//
// If some keys fail, it returns the rest with [KeyErrors]. It does not take [InBackground].
func (c Cache[T]) GetOrLoadMany(ctx context.Context, keys []string, loader ManyLoader[T], options ...Option) (_ map[string]T, err error) {
	ctx, span := startSpan(ctx, "get_or_load_many")
	defer span.end(&err)
	o, err := parseOptions(options, ofLoads&^inBackground)
	if err != nil {
		return nil, err
	}
	scope, keys := c.client.scope(ctx), distinct(keys)
	wanted := make([]wantedKey, len(keys))
	for i, name := range keys {
		w := &wanted[i]
		w.name = name
		if w.key, w.tags, w.lacksTenant, err = enterLoad(scope, name, o.tags, loader != nil); err != nil {
			return nil, err
		}
	}
	q := &query{loads: c.client.cluster.loads, id: 1 + rand.Uint32N(1<<32-1)}
	values := make(map[string]T, len(keys))
	rest := c.readHits(ctx, q, wanted, values)
	if len(rest) == 0 {
		return values, nil
	}
	q.joinQueued(ctx, rest)
	return values, c.loadRest(ctx, q, rest, loader, o, values)
}

// wantedKey is one key of a GetOrLoadMany.
type wantedKey struct {
	name, key   string // As the caller has named it, and as it is stored.
	tags        []string
	lacksTenant bool
	read        call
	first       *firstReading
}

// query is what the loads of one GetOrLoadMany share.
type query struct {
	*loads
	id        uint32
	undecided sync.WaitGroup // The keys that have neither ended, nor asked for the loader, nor begun to wait.
	mutex     sync.Mutex
	permits   map[*pb.OriginSettings]*sharedPermit // In an outage.
}

type sharedPermit struct {
	free    func()
	holders int
}

// queryPart is the place of one key's load in a query.
type queryPart struct {
	*query
	decide func() // Counts the key as decided, once.
}

// readHits adds the values that need no load, and returns the other keys.
func (c Cache[T]) readHits(ctx context.Context, q *query, wanted []wantedKey, values map[string]T) (rest []*wantedKey) {
	use := func(w *wantedKey, value T, err error) bool {
		if err == nil {
			values[w.name] = value
		}
		return err == nil || err == ErrNotFound
	}
	var copies map[string]*near.Copy
	if mayUseCopies(ctx) {
		keys, _ := convert(wanted, func(w wantedKey) (string, error) { return w.key, nil })
		copies = q.cluster.near.ReadMany(ctx, keys)
	}
	outer, _ := ctx.Value(loading{}).(*frame)
	if outer != nil {
		q.cluster.awaitTopology(ctx)
	}
	asked, reads := make([]*wantedKey, 0, len(wanted)), make([]*call, 0, len(wanted))
	for i := range wanted {
		w := &wanted[i]
		if w.lacksTenant || spelling.IsContested(w.key) || outer != nil && q.isLoading(ctx, w.key) {
			rest = append(rest, w)
			continue
		}
		if held := copies[w.key]; held != nil {
			if value, err := c.decodeCopy(held); use(w, value, err) {
				continue
			}
		}
		w.read = call{key: w.key, kind: leasedGetColumns, queryID: q.id, inLoader: outer != nil}
		w.read.needsPermit = outer != nil && q.cluster.view.Load().needsPermit(w.key, outer)
		asked, reads = append(asked, w), append(reads, &w.read)
	}
	if len(reads) == 0 {
		return rest
	}
	q.cluster.readLeased(ctx, reads...)
	for _, w := range asked {
		found, err := readingAt(&w.read)
		if err == nil && found.lease == nil {
			if err := missingValue(found.outcome); err != nil && use(w, *new(T), err) {
				continue
			} else if err == nil {
				if value, err := c.decode(found.data); use(w, value, err) {
					continue
				}
				rest = append(rest, w) // The codec may have changed the bytes, so they are read again.
				continue
			}
		}
		w.first, rest = &firstReading{reading: found, err: err}, append(rest, w)
	}
	return rest
}

// joinQueued asks again for the keys that are queued at an origin at which the query has a permit through another key.
func (q *query) joinQueued(ctx context.Context, wanted []*wantedKey) {
	v, namespaces, origins := q.cluster.view.Load(), map[string]bool{}, map[*pb.OriginSettings]bool{}
	for _, w := range wanted {
		if namespace := namespaceOf(w.key); w.first != nil && w.first.lease != nil && !w.first.lease.Verify {
			namespaces[namespace], origins[v.originOf(namespace)] = true, true
		}
	}
	var queued []*wantedKey
	var reads []*call
	for _, w := range wanted {
		if namespace := namespaceOf(w.key); w.first != nil && w.first.mustWait() && w.first.failure != nil && origins[v.originOf(namespace)] {
			// Another namespace shares the permit, but has its own max_loads_per_second.
			lease := &driver.LeaseOptions{ShortFirst: true, Unbraked: true, JoinsQuery: namespaces[namespace], QueryId: q.id}
			request := &driver.GetRequest{Key: strings.Clone(w.key), Lease: lease, Ticket: w.first.ticket, InLoader: w.read.inLoader}
			queued, reads = append(queued, w), append(reads, &call{key: w.key, operation: getOperation(request)})
		}
	}
	if len(reads) > 0 {
		q.cluster.executeWithin(ctx, q.cluster.patience(ctx), reads...)
	}
	for i, w := range queued {
		if reads[i].err == nil {
			w.first.reading = readingOf(reads[i].result().GetGet())
		}
	}
}

// admit is like [outageOrigins.admit], with one permit for all keys of an origin.
func (q *query) admit(key string) (free func(), queued *driver.LoadFailure) {
	q.mutex.Lock()
	defer q.mutex.Unlock()
	origin := q.cluster.view.Load().originOf(namespaceOf(key))
	permit := q.permits[origin]
	if permit == nil {
		if free, queued = q.origins.admit(key); free == nil {
			return nil, queued
		}
		permit = &sharedPermit{free: free}
		q.permits[origin] = permit
	}
	permit.holders++
	return func() {
		q.mutex.Lock()
		defer q.mutex.Unlock()
		if permit.holders--; permit.holders == 0 {
			delete(q.permits, origin)
			permit.free()
		}
	}, nil
}

// keyEvent is a key's request for its value, or the end of its load.
type keyEvent[T any] struct {
	*wantedKey
	loader context.Context  // Of the key's loader, if it asks.
	answer chan keyEvent[T] // Nil if the load has ended.
	value  T
	err    error
}

// loadRest runs the load of each key, and the queries that they ask for. It adds their values.
func (c Cache[T]) loadRest(ctx context.Context, q *query, rest []*wantedKey, loader ManyLoader[T], o *options, values map[string]T) error {
	events := make(chan keyEvent[T], len(rest)) // A key has one at a time.
	q.permits = map[*pb.OriginSettings]*sharedPermit{}
	q.undecided.Add(len(rest))
	unrecorded := trace.ContextWithSpanContext(ctx, trace.SpanContextFromContext(ctx)) // The keys get no spans of their own.
	for _, w := range rest {
		own := *o
		own.tags, own.first, own.part = w.tags, w.first, &queryPart{q, sync.OnceFunc(q.undecided.Done)}
		go c.loadPart(unrecorded, w, &own, events)
	}
	q.undecided.Wait()
	failed, running := KeyErrors{}, len(rest)
	var asking []keyEvent[T]
	var gathered <-chan time.Time
	for isFirst := true; running > 0; {
		isDue := len(asking) > 0 && (len(asking) == running || isFirst && len(events) == 0)
		if isFirst = isFirst && len(events) > 0; !isDue {
			select {
			case event := <-events:
				switch {
				case event.answer != nil:
					if asking = append(asking, event); gathered == nil {
						gathered = time.After(gatherFor)
					}
					continue
				case event.err == nil:
					values[event.name] = event.value
				case !errors.Is(event.err, ErrNotFound):
					failed[event.name] = event.err
				}
				running--
				continue
			case <-gathered:
			}
		}
		q.run(ctx, asking, loader)
		asking, gathered = nil, nil
	}
	return failed.orNil()
}

func (c Cache[T]) loadPart(ctx context.Context, w *wantedKey, o *options, events chan<- keyEvent[T]) {
	ended := keyEvent[T]{wantedKey: w}
	defer func() {
		if cause := recover(); cause != nil { // No middleware could recover it in this goroutine.
			ended.err = fmt.Errorf("cacheservice: the codec panicked: %v", cause)
		}
		events <- ended
		o.part.decide()
	}()
	ended.value, ended.err = c.loadEntered(ctx, w.key, w.lacksTenant, func(ctx context.Context) (T, error) {
		ctx.Done() // The query may heed its context, and so be cut short.
		answer := make(chan keyEvent[T], 1)
		events <- keyEvent[T]{wantedKey: w, loader: ctx, answer: answer}
		o.part.decide()
		loaded := <-answer
		return loaded.value, loaded.err
	}, o)
}

// run calls the loader for the keys that ask, and answers each.
func (q *query) run[T any](caller context.Context, asking []keyEvent[T], loader ManyLoader[T]) {
	names, keys, namespaces := make([]string, len(asking)), make(map[string]bool, len(asking)), map[string]bool{}
	job, lease, deadline := load{loads: q.loads}, &driver.LeaseAt{}, time.Now().Add(q.timeout)
	job.frame, _ = caller.Value(loading{}).(*frame)
	for i, each := range asking {
		names[i], keys[each.key] = each.name, true
		lease.RecentlyChanged = lease.RecentlyChanged || RecentlyChanged(each.loader)
		if own, _ := each.loader.Deadline(); own.Before(deadline) {
			deadline = own
		}
		if namespace := namespaceOf(each.key); !namespaces[namespace] { // Nested loads share the permits of them all.
			namespaces[namespace], job.frame = true, &frame{outer: job.frame, key: strings.Clone(each.key)}
			job.frame.isRunning.Store(true)
			defer job.frame.isRunning.Store(false)
		}
	}
	ctx, cancel := job.loaderContext(loadingMany{caller, q.loads, keys}, lease)
	defer cancel()
	ctx, cancel = context.WithDeadlineCause(ctx, deadline, q.tooSlow)
	defer cancel()
	var values map[string]T
	job.loader = func(ctx context.Context) (_ []byte, err error) {
		if values, err = loader(ctx, names); errors.Is(err, ErrNotFound) { // It would make all keys absent.
			err = invalid("the loader's error", "nil, not ErrNotFound, if keys have no value", err)
		}
		return nil, err
	}
	_, err := job.callLoader(ctx, ctx)
	if hasEnded(ctx) { // The keys' own contexts may end a moment later.
		err = cmp.Or(job.interrupted(caller), q.tooSlow)
	} else if err != nil && job.failure(err).kind != answerError {
		q.cluster.log.WarnContext(caller, "cacheservice: a loader failed", "error", err)
	}
	for _, each := range asking {
		each.loader.Value(loading{}).(*frame).waited.Add(job.frame.waited.Load())
		value, isFound := values[each.name]
		if each.value, each.err = value, err; err == nil && !isFound {
			each.err = ErrNotFound
		}
		each.answer <- each
	}
}

// loadingMany marks a context as that of the loader of all these keys.
type loadingMany struct {
	context.Context
	loads *loads
	keys  map[string]bool
}

func (c loadingMany) Value(key any) any {
	if mark, ok := key.(loading); ok && mark.loads == c.loads && c.keys[mark.key] {
		return true
	}
	return c.Context.Value(key)
}
