package near

import "hash/maphash"

const (
	generation    = 8_192 // The counts are kept in two generations of so many keys.
	ordinaryReads = 32    // That ask for no copy after one was refused, or recalled before it had paid.

	firstAllowance = 1_000
	maxAllowance   = 10_000
)

// allowance limits the copies that are asked for: each hit pays for one, and so do ordinaryReads that want one.
type allowance struct {
	copies float64
	hits   int64
}

// take reports whether a read may ask for a copy. It gets the total of the hits so far.
func (a *allowance) take(hits int64) bool {
	a.copies, a.hits = min(maxAllowance, a.copies+float64(hits-a.hits)+1.0/ordinaryReads), hits
	if a.copies < 1 {
		return false
	}
	a.copies--
	return true
}

// counts decides which reads ask for a copy: those that are repeated, unless their copies have not paid.
type counts struct {
	seed         maphash.Seed
	newer, older map[uint64]int8
}

func newCounts() counts { return counts{seed: maphash.MakeSeed(), newer: map[uint64]int8{}} }

// isRepeated counts a read, and reports whether it should ask for a copy.
func (c *counts) isRepeated(key string) bool {
	hash := maphash.String(c.seed, key)
	count, ok := c.newer[hash]
	if !ok {
		count = c.older[hash]
	}
	if count <= 0 {
		c.set(hash, count+1)
	}
	return count > 0
}

// restart lets the key's next read take the ordinary way.
func (c *counts) restart(key string) { c.set(maphash.String(c.seed, key), 0) }

func (c *counts) backOff(key string) { c.set(maphash.String(c.seed, key), 1-ordinaryReads) }

func (c *counts) set(hash uint64, count int8) {
	if c.newer[hash] = count; len(c.newer) >= generation {
		c.older, c.newer = c.newer, make(map[uint64]int8, generation)
	}
}
