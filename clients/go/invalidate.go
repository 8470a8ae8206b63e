package cacheservice

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "cacheservice/v1"
)

// Bounds for the timeout of a repeat's attempts, unless the client's own is longer.
const (
	minRepeatAttempt = time.Second
	maxRepeatAttempt = time.Minute
)

// pattern names the entries that an invalidation removes, and says how quickly.
type pattern struct {
	prefix, tag string
	filter      string // Narrows the prefix to one tenant's keys.
	over        time.Duration
}

// An InvalidateOption changes how [Client.InvalidateTag], [Client.InvalidatePrefix] and [Client.InvalidateTenant] remove entries.
type InvalidateOption func(*pattern)

// Over spreads the misses over a second to an hour, to spare the database; 0 removes the entries at once. The call
// does not wait for them, and counts only the strict and journaled entries, which go at once. A cluster takes 64 such
// tags and prefixes, each until ten minutes after its end.
func Over(d time.Duration) InvalidateOption { return func(p *pattern) { p.over = d } }

func (p pattern) with(options []InvalidateOption) (pattern, error) {
	for _, apply := range options {
		if apply == nil {
			return p, invalid("option", "an InvalidateOption", "nil")
		}
		apply(&p)
	}
	if p.over != 0 && (p.over < time.Second || p.over > time.Hour) {
		return p, invalid("Over", "0, or a second to an hour", p.over)
	}
	return p, nil
}

// invalidation makes one call of an rpc that removes entries, and returns their number.
type invalidation func(context.Context, pb.CacheServiceClient) (int, error)

// invalidate runs an invalidation that may affect all keys with the prefix. It has no request id, so later writes
// wait until each attempt has a response or has expired. An attempt outlives a cancelled caller to get that response.
func (c *cluster) invalidate(caller context.Context, p pattern, rpc invalidation) (removed int, err error) {
	ctx, cancel := context.WithTimeout(caller, c.timeout)
	defer cancel()
	defer c.loads.forgetPrefix(p.prefix)
	defer c.near.Invalidated()
	if err := c.outageError(); err != nil {
		return 0, err
	}
	if err := c.abandoned.wait(limit{caller: ctx}); err != nil {
		return 0, err
	}
	defer c.abandoned.leave(c.abandoned.enter(caller))
	var attempts []*timedAttempt
	var tried []*node
	err = c.unary(ctx, p.prefix, 0, func(ctx context.Context, n *node) error {
		attempt := &timedAttempt{done: make(chan struct{})}
		attempts, tried = append(attempts, attempt), append(tried, n)
		go attempt.run(ctx, n, rpc)
		ended := await(ctx, attempt.done)
		if !ended || attempt.err != nil {
			c.abandoned.add(func() {
				<-attempt.done
				sleep(c.life, time.Until(attempt.lostUntil))
			})
		}
		if !ended {
			return status.FromContextError(ctx.Err()).Err()
		}
		if err := fromStatus(status.Convert(attempt.err)); attempt.unknown && isTransient(err) && !isCutOff(err) && c.mayProtect(p.prefix) {
			await(ctx, c.life.Done()) // Until it expires, a lost attempt could choose a higher version than the retry.
		}
		removed = attempt.count
		return attempt.err
	})
	if err != nil && c.mayProtect(p.prefix) {
		c.abandoned.add(func() { c.finish(p, rpc, attempts, tried) })
	}
	return removed, err
}

// isInDoubt waits for a call's attempts, and reports whether they may have left a range tombstone on only some nodes.
func isInDoubt(attempts []*timedAttempt) (inDoubt bool) {
	for _, a := range attempts {
		<-a.done
		inDoubt = a.unknown || inDoubt && !a.applied
	}
	return inDoubt
}

// mayProtect reports whether a key with the prefix may be strict or journaled. Others may be evicted anyway.
func (c *cluster) mayProtect(prefix string) bool {
	keys := c.view.Load().protected
	if keys == nil {
		return true
	}
	if namespace, _, ok := strings.Cut(prefix, ":"); ok {
		return keys.ByDefault != slices.Contains(keys.Exceptions, namespace)
	}
	return keys.ByDefault || slices.ContainsFunc(keys.Exceptions, func(name string) bool { return strings.HasPrefix(name, prefix) })
}

// finish repeats a failed call if its outcome is unknown, so that a failed coordinator has nothing left
// to remove. New invalidations wait like writes, so there are at most as many as were in flight at once.
func (c *cluster) finish(p pattern, rpc invalidation, attempts []*timedAttempt, tried []*node) {
	if !isInDoubt(attempts) {
		return
	}
	c.abandoned.repeats.Add(1)
	defer c.abandoned.repeats.Add(-1)
	for _, a := range attempts {
		sleep(c.life, time.Until(a.lostUntil)) // It could still choose a higher version than the repeat.
	}
	for ended := time.Now(); ; {
		shared, _ := c.repeats.LoadOrStore(p, sync.OnceValue(func() time.Time {
			defer c.repeats.Delete(p)
			return c.repeat(p.prefix, rpc, tried)
		}))
		if began := shared.(func() time.Time)(); !began.Before(ended) {
			return
		}
	}
}

// repeat makes attempts until the outcome is known, and returns the start time of the last one. Slow attempts double
// the timeout, so that a long sweep fits.
func (c *cluster) repeat(prefix string, rpc invalidation, tried []*node) time.Time {
	defer c.loads.forgetPrefix(prefix)
	defer c.near.Invalidated()
	timeout, hasWarned := max(c.timeout, minRepeatAttempt), false
	for round := 0; c.life.Err() == nil && c.mayProtect(prefix); round++ {
		n, began := c.pick(prefix, tried), time.Now()
		ctx, cancel := context.WithTimeout(n.outgoing(c.life), timeout)
		a := &timedAttempt{done: make(chan struct{})}
		a.run(ctx, n, rpc)
		cancel()
		if a.applied {
			return began
		}
		n.observeError(c.life, a.err)
		err := fromStatus(status.Convert(a.err))
		if err.Code == codes.InvalidArgument {
			c.log.Warn("cacheservice: the repeat of an invalidation was rejected", "error", err)
			break // The lost attempt will have failed too.
		}
		if !hasWarned && !isTransient(err) && !errors.Is(err, ErrOverloaded) {
			hasWarned = true
			c.log.Warn("cacheservice: writes wait, because an invalidation cannot be repeated", "error", err)
		}
		if time.Since(began) > timeout/3 {
			timeout = max(timeout, min(2*timeout, maxRepeatAttempt))
		}
		if err.Reason == "" {
			sleep(c.life, time.Until(a.lostUntil))
		}
		tried = append(tried[max(0, len(tried)-16*len(c.view.Load().nodes)):], n)
		sleep(c.life, 8*backoff(round))
	}
	return time.Now()
}
