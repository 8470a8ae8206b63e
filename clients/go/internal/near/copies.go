package near

import (
	"container/list"
	"math"
	"sync"
	"sync/atomic"
	"time"

	pb "cacheservice/v1"
)

const (
	processBytes = 32 << 20
	copyOverhead = 400 // Bytes that a copy takes besides its key and value.
	payingReads  = 3   // From which a copy has saved more messages than its recall costs.
	forever      = time.Duration(math.MaxInt64)
)

// pool bounds the copies of one cache, or of all that have no size of their own.
type pool struct {
	mutex           sync.Mutex
	maxBytes, bytes int
	order           list.List // Of *Copy, the most recently used first.
}

var processPool = &pool{maxBytes: processBytes}

// Copy is the result of a read.
type Copy struct {
	Outcome pb.GetOutcome // HIT, ABSENT or MISS.
	Value   string

	key       string
	stream    *stream
	kind      leaseKind
	askedAt   moment
	lasts     time.Duration
	isDropped atomic.Bool
	uncounted atomic.Int64 // Its hits that are not in reads yet.
	decoded   atomic.Pointer[any]

	// Under the mutex.
	reads   int64
	bytes   int
	element *list.Element
}

func (held *Copy) isMissing() bool { return held.Outcome == pb.GetOutcome_GET_OUTCOME_MISS }

func (held *Copy) hasExpired(now moment) bool {
	return held.lasts != forever && now.since(held.askedAt) >= held.lasts
}

// Decoded returns what KeepDecoded has kept, or nil.
func (held *Copy) Decoded() any {
	if value := held.decoded.Load(); value != nil {
		return *value
	}
	return nil
}

// KeepDecoded keeps a form of the value that no caller can change, and that takes so many bytes, if there is room.
func (held *Copy) KeepDecoded(value any, bytes int) {
	c := held.stream.cache
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if held.isDropped.Load() || held.Decoded() != nil || held.bytes+bytes > c.maxBytes {
		return
	}
	if c.makeRoom(bytes); !held.isDropped.Load() {
		held.decoded.Store(&value)
		held.bytes += bytes
		c.resize(bytes)
	}
}

// add replaces the key's copy. It returns false if the new one is too large.
func (c *Cache) add(held *Copy) bool {
	if old := c.find(held.key); old != nil {
		c.drop(old)
	}
	if held.bytes = copyOverhead + len(held.key) + len(held.Value); held.bytes > c.maxBytes {
		return false
	}
	c.makeRoom(held.bytes)
	held.uncounted.Store(-1) // The node has counted the read that waits for it.
	held.element = c.order.PushFront(held)
	c.copies.Store(held.key, held)
	c.stats.Copies++
	c.resize(held.bytes)
	return true
}

// makeRoom evicts the least recently used copies. Hits take no lock, so one with uncounted reads gets a second chance.
func (p *pool) makeRoom(bytes int) {
	for chances := p.order.Len(); p.bytes+bytes > p.maxBytes; chances-- {
		last := p.order.Back().Value.(*Copy)
		if chances <= 0 || !last.stream.count(last) {
			last.stream.cache.drop(last)
		}
	}
}

func (c *Cache) resize(bytes int) {
	c.stats.Bytes += bytes
	c.pool.bytes += bytes
}

func (c *Cache) drop(held *Copy) {
	held.isDropped.Store(true)
	held.stream.count(held)
	c.copies.Delete(held.key)
	c.order.Remove(held.element)
	c.stats.Copies--
	c.resize(-held.bytes)
}

// recall drops the copy of a key that has changed, if there is one.
func (c *Cache) recall(key string) {
	if held := c.find(key); held != nil {
		if c.drop(held); 1+held.reads < payingReads {
			c.counts.backOff(key)
		}
	}
}

// noteUse follows the first of a copy's uncounted hits.
func (c *Cache) noteUse(held *Copy) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if held.isDropped.Load() {
		held.stream.count(held)
	} else {
		held.stream.used[held] = struct{}{}
	}
	held.stream.reportSoon()
}
