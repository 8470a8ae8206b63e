// Package near keeps copies of the entries that a client reads again, under volume leases (Yin, Alvisi, Dahlin and Lin,
// 1999). "Near caches" in clients/conformance/PROTOCOL.md has the rules.
package near

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/spelling"
	pb "cacheservice/v1"
)

const (
	maxWait     = 50 * time.Millisecond  // Of a read for a copy or a lease.
	releaseWait = 150 * time.Millisecond // Of Close for the nodes. By then, exact leases have ended anyway.
)

// Node is the connection to one node. It must be comparable.
type Node interface {
	// Hold opens a stream, which ends with the connection.
	Hold() (driver.DriverService_HoldClient, error)
	// Sleep returns after the time, or once the connection is closed.
	Sleep(time.Duration)
}

// Config has the settings of a [Cache].
type Config struct {
	Prefixes      []string              // Of the keys whose copies need not be exact.
	DeclinesExact bool                  // It ignores the namespaces that ask for copies.
	MaxBytes      int                   // With 0, it shares processBytes with other caches.
	Timeout       time.Duration         // Of the client's calls.
	Primary       func(key string) Node // Returns nil if the key is invalid, or its primary is unknown or does not work.
	Server        string                // For metrics.
	Logger        *slog.Logger
}

// Cache is the near cache of one client. It is safe for concurrent use, and a hit takes no lock.
type Cache struct {
	config Config
	exact  atomic.Pointer[pb.KeySet]
	copies sync.Map // From string to *Copy. It is changed only under the mutex.

	*pool     // Its mutex also guards the fields below, and the streams. It is never held during I/O or a callback.
	streams   map[Node]*stream
	counts    counts
	allowance allowance
	stats     Stats // Without the uncounted reads.
	isClosed  bool
}

// Stats is the state of a [Cache].
type Stats struct {
	Hits          int64
	Copies, Bytes int
}

// New returns an empty cache, which does nothing until a covered key is read again.
func New(config Config) *Cache {
	c := &Cache{config: config, pool: processPool, streams: map[Node]*stream{}, counts: newCounts(), allowance: allowance{copies: firstAllowance}}
	if config.MaxBytes > 0 {
		c.pool = &pool{maxBytes: config.MaxBytes}
	}
	if len(config.Prefixes) > 0 {
		observe(c)
	}
	return c
}

// Follow covers the keys of the namespaces that ask for exact copies.
func (c *Cache) Follow(exact *pb.KeySet) {
	if c.config.DeclinesExact {
		return
	}
	if c.exact.Store(exact); exact.GetByDefault() || len(exact.GetExceptions()) > 0 {
		observe(c)
	}
}

// Contains reports whether the key belongs to the set, which may be nil.
func Contains(set *pb.KeySet, key string) bool {
	for _, name := range set.GetExceptions() {
		if len(key) > len(name) && key[len(name)] == ':' && key[:len(name)] == name {
			return !set.ByDefault
		}
	}
	return set.GetByDefault()
}

// Covers reports whether the key may get a copy.
func (c *Cache) Covers(key string) bool { return Contains(c.exact.Load(), key) || c.isNamed(key) }

func (c *Cache) isNamed(key string) bool {
	return slices.ContainsFunc(c.config.Prefixes, func(prefix string) bool { return spelling.HasPrefix(key, prefix) })
}

// Read returns the copy that serves a read of a covered key, or nil if the read must take the ordinary way.
func (c *Cache) Read(ctx context.Context, key string, mayLoad bool) *Copy {
	held := c.serve(key, mayLoad)
	if held == nil && c.fetch(ctx, mayLoad, key) {
		return c.serve(key, mayLoad)
	}
	return held
}

// ReadMany is like Read of each key that is covered, with one request to each node. It returns the copies by key.
func (c *Cache) ReadMany(ctx context.Context, keys []string) map[string]*Copy {
	var served map[string]*Copy
	var rest []string
	isServed := func(key string) bool {
		held := c.serve(key, false)
		if held != nil {
			served[key] = held
		}
		return held != nil
	}
	for _, key := range keys {
		if !c.Covers(key) {
			continue
		} else if served == nil {
			served = make(map[string]*Copy, len(keys))
		}
		if !isServed(key) {
			rest = append(rest, key)
		}
	}
	if len(rest) > 0 && c.fetch(ctx, false, rest...) {
		for _, key := range rest {
			isServed(key)
		}
	}
	return served
}

func (c *Cache) find(key string) *Copy {
	found, _ := c.copies.Load(key)
	held, _ := found.(*Copy)
	return held
}

// serve returns the key's copy if it may be served now, and counts the hit.
func (c *Cache) serve(key string, mayLoad bool) *Copy {
	held := c.find(key)
	if held == nil || mayLoad && held.isMissing() {
		return nil
	}
	// The order matters. The lease may have come behind the copy's recall, and the process may stand still at any point.
	lease := held.stream.leases[held.kind].Load()
	if lease == nil || held.isDropped.Load() {
		return nil
	}
	now := readClocks()
	age := now.since(lease.askedAt)
	if age >= lease.lasts || held.hasExpired(now) {
		return nil
	}
	if age >= lease.renewAfter && !lease.isRenewed.Load() && !lease.isRenewed.Swap(true) {
		held.stream.renewAhead(held.kind)
	}
	if held.uncounted.Add(1) == 1 {
		c.noteUse(held)
	}
	return held
}

// fetch asks for what the reads lack, and waits a little for it. It reports whether it has asked for anything.
func (c *Cache) fetch(ctx context.Context, mayLoad bool, keys ...string) bool {
	patience := min(maxWait, c.config.Timeout/10)
	if deadline, ok := ctx.Deadline(); ok {
		patience = min(patience, time.Until(deadline)/10)
	}
	var awaited []*request
	c.mutex.Lock()
	for _, key := range keys {
		if r := c.ask(key, mayLoad, patience); r != nil && !slices.Contains(awaited, r) {
			awaited = append(awaited, r)
		}
	}
	c.mutex.Unlock()
	if len(awaited) == 0 {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for _, r := range awaited {
		select {
		case <-r.applied:
		case <-ctx.Done():
		}
	}
	return true
}

// ask counts a read that no copy has served. It returns the request for its copy or its lease, or nil.
func (c *Cache) ask(key string, mayLoad bool, patience time.Duration) *request {
	if held := c.find(key); held != nil && held.hasExpired(readClocks()) {
		c.drop(held)
	} else if held != nil {
		if mayLoad && held.isMissing() || !held.stream.isReady(patience) {
			return nil
		}
		return held.stream.renew(held.kind)
	}
	if c.isClosed || !c.counts.isRepeated(key) || !c.allowance.take(c.stats.Hits) {
		return nil
	}
	node := c.config.Primary(key)
	switch s := c.streams[node]; {
	case node == nil:
	case s == nil:
		c.streams[node] = startStream(c, node)
	case s.isReady(patience):
		return s.read(key, mayLoad)
	}
	return nil
}

// Written must be called when a write of the key begins, and when it has ended in any way.
func (c *Cache) Written(key string) {
	if !c.Covers(key) {
		return
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for _, s := range c.streams {
		s.overtake(key)
	}
	c.recall(key)
}

// Invalidated must be called when an invalidation has ended in any way. The next leases come behind its recalls.
func (c *Cache) Invalidated() {
	if len(c.config.Prefixes) == 0 {
		return // It has waited for the recalls of exact copies.
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for _, s := range c.streams {
		s.endLeases()
		for _, r := range s.inFlight {
			r.grantsNothing = true
		}
	}
}

// Stats returns the present state.
func (c *Cache) Stats() Stats {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for _, s := range c.streams {
		s.countUses()
	}
	return c.stats
}

// Close drops all copies, and tells the nodes, so that no write waits for this client. Call it before disconnecting.
func (c *Cache) Close() {
	var open []*stream
	c.mutex.Lock()
	c.isClosed = true
	for _, s := range c.streams {
		if s.isOpen {
			open = append(open, s)
			s.end()
			s.wake()
		}
	}
	c.mutex.Unlock()
	stopObserving(c)
	ctx, cancel := context.WithTimeout(context.Background(), releaseWait)
	defer cancel()
	for _, s := range open {
		select {
		case <-s.ended:
		case <-ctx.Done():
		}
	}
}
