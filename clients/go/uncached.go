package cacheservice

import (
	"context"
	"strings"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/uncached"
)

func init() {
	uncached.CountFor = func(client any) uncached.Count { return client.(*Client).cluster.countUncached }
}

// countUncached is an [uncached.Count].
func (c *cluster) countUncached(ctx context.Context, key string, reason uncached.Reason) {
	if checkText("key", key, maxKeyBytes) != nil { // No node would take it, and it may have any size.
		c.uncached.Add(ctx, "", reason)
		return
	}
	c.uncached.Add(ctx, strings.Clone(namespaceOf(key)), reason)
	c.reports.Add(strings.Clone(key), reason)
}

// sendReports ignores errors, because reports are only for statistics.
func (c *cluster) sendReports(requests []*driver.ReleaseLeaseRequest) {
	calls := make([]*call, len(requests))
	for i, request := range requests {
		calls[i] = &call{key: request.Key, operation: releaseOperation(request)}
	}
	_ = c.execute(c.life, calls...)
}

// countSet notes what a Set that has ended has left in the cache.
func (c *cluster) countSet(ctx context.Context, set *call) {
	if _, err := set.storedVersion(); err == nil {
		c.uncached.Stored(namespaceOf(set.key))
	} else if set.isOrdered() && !set.once && isTooLarge(err) { // The node or discardOutdated deletes the old value.
		c.countUncached(ctx, set.key, uncached.SetBecameDeletion)
	}
}
