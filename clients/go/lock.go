package cacheservice

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

const (
	minLockTTL    = 100 * time.Millisecond
	maxLockOutage = 15 * time.Second // Then a waiting caller gets the error of a cluster that keeps failing.
	maxLockWrites = 3                // In a row, while earlier writes with an unknown outcome change the version.

	maxRepeatedReleases = 1000 // At a time. Failed acquisitions may take half of it.
	releasePause        = 500 * time.Millisecond
)

// Lock is a held distributed lock: a lease with a fencing token (Gray and Cheriton, SOSP 1989; Burrows, OSDI 2006).
// It is renewed in the background until [Lock.Unlock]. Keep locks in a namespace with consistency = "strict": elsewhere
// the loss of its copies can give one two holders. A side that may be a partition's minority fails with
// [ErrLockUnavailable].
type Lock struct {
	cluster *cluster
	key     string
	ttl     time.Duration
	holder  []byte // The entry's value. After a write with an unknown outcome, it shows whose entry that is.
	token   uint64
	held    context.Context
	end     context.CancelCauseFunc

	mutex      sync.Mutex // Held by the renewals for as long as they run, and then by Unlock.
	version    uint64
	inDoubt    bool
	validUntil time.Time
}

// Lock waits until it has acquired the lock, or ctx ends. If the holder dies, the lock is free after ttl, which is at
// least 100 ms; 30 seconds outlast a failover. Locks are neither fair nor reentrant.
func (c *Client) Lock(ctx context.Context, key string, ttl time.Duration) (*Lock, error) {
	return c.acquire(ctx, key, ttl, true)
}

// TryLock is like [Client.Lock], but fails with [ErrLockBusy] instead of waiting.
func (c *Client) TryLock(ctx context.Context, key string, ttl time.Duration) (*Lock, error) {
	return c.acquire(ctx, key, ttl, false)
}

func (c *Client) acquire(caller context.Context, key string, ttl time.Duration, wait bool) (_ *Lock, err error) {
	ctx, span := startSpan(caller, "lock")
	defer span.end(&err)
	if ttl < minLockTTL {
		return nil, invalid("ttl", "at least 100ms", ttl)
	}
	if c.tenants.areUsed() {
		if err := checkUnmarkedKey(key); err != nil {
			return nil, err
		}
	}
	l := &Lock{cluster: c.cluster, key: strings.Clone(key), ttl: ttl, holder: []byte(rand.Text())}
	for round, responded := 0, time.Now(); ; round++ {
		if err = l.write(ctx); err == ErrLockBusy || mayBeHeld(err) {
			responded = time.Now()
		} else if !isOutage(err) {
			break
		}
		if !wait || time.Since(responded) > maxLockOutage {
			break
		}
		if !sleep(ctx, backoff(round)) {
			err = withLastError(ctx.Err(), err)
			break
		}
	}
	if err != nil {
		if l.inDoubt || l.version != 0 {
			go l.release(c.cluster.life)
		}
		return nil, err
	}
	l.token = l.version
	l.held, l.end = context.WithCancelCause(context.WithoutCancel(caller))
	l.mutex.Lock()
	go l.renew()
	return l, nil
}

// mayBeHeld reports whether a lock is refused only until an unknown holder's time is up, which is no outage.
func mayBeHeld(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e.Is(ErrLockUnavailable) && e.Metadata["retry_after_ms"] != ""
}

// Token returns the fencing token, which is higher than that of every earlier holder.
func (l *Lock) Token() uint64 { return l.token }

// Context returns a context for the work under the lock. It ends with Unlock, or with the cause [ErrLockLost]. It has
// the values of the context that acquired the lock, but not its deadline.
func (l *Lock) Context() context.Context { return l.held }

// Unlock releases the lock, even if ctx has ended. It returns [ErrLockLost] if the lock was not held until now. If the
// cluster fails, it returns that error, and repeats the release in the background until the lock has expired.
func (l *Lock) Unlock(ctx context.Context) (err error) {
	ctx, span := startSpan(context.WithoutCancel(ctx), "unlock")
	defer span.end(&err)
	l.end(nil)
	l.mutex.Lock()
	defer l.mutex.Unlock()
	lost := context.Cause(l.held) == ErrLockLost || time.Now().After(l.validUntil)
	if err := l.release(ctx); !lost {
		return err
	}
	return ErrLockLost
}

func (l *Lock) renew() {
	defer l.mutex.Unlock()
	lose := func() { l.end(ErrLockLost) }
	defer lose()
	defer context.AfterFunc(l.cluster.life, lose)()
	for {
		// A third into the time to live, or soon after a failure.
		remaining := time.Until(l.validUntil)
		if remaining <= 0 || !sleep(l.held, max(remaining-l.ttl*2/3, min(remaining, l.ttl/10, 200*time.Millisecond))) {
			return
		}
		ctx, cancel := context.WithDeadline(l.held, l.validUntil)
		err := l.write(ctx)
		if cancel(); err == ErrLockBusy {
			return
		}
	}
}

// write creates or renews the entry. Only an acknowledged write extends the lock, from before it was sent.
func (l *Lock) write(ctx context.Context) error {
	for range maxLockWrites {
		request := &driver.SetRequest{
			Key: l.key, Value: l.holder, TtlSeconds: seconds(l.ttl), ExactTtl: true, Lock: pb.LockKind_LOCK_KIND_EXCLUSIVE,
		}
		if request.Condition = (&driver.SetRequest_IfAbsent{IfAbsent: true}); l.version != 0 {
			request.Condition = &driver.SetRequest_IfVersion{IfVersion: l.version}
		}
		validUntil := time.Now().Add(l.ttl - l.ttl/50) // The node's clock may run faster.
		call := setCall(request)
		call.skipsAbandoned = l.token != 0
		l.cluster.execute(ctx, call)
		version, err := call.storedVersion()
		switch {
		case err == nil:
			if l.version = version; time.Now().After(validUntil) {
				return context.DeadlineExceeded
			}
			l.validUntil = validUntil
			return nil
		case err != ErrConflict:
			l.inDoubt = l.inDoubt || errors.Is(err, ErrOutcomeUnknown)
			return err
		case l.inDoubt || l.version != 0:
			if err := l.readVersion(ctx); err != nil {
				return err
			}
		}
		if l.version == 0 {
			return ErrLockBusy
		}
	}
	return ErrOutcomeUnknown
}

// release removes the entry, and returns the error of the first attempt.
func (l *Lock) release(ctx context.Context) error {
	err := l.remove(ctx)
	if l.mayRepeat(err) {
		l.cluster.releases.start(l)
	} else if l.token != 0 {
		l.reportUnreleased(err)
	}
	return err
}

func (l *Lock) mayRepeat(err error) bool {
	return (isOutage(err) || errors.Is(err, ErrOutcomeUnknown)) && l.cluster.life.Err() == nil
}

// repeatRelease returns nil if the entry was removed, or has expired.
func (l *Lock) repeatRelease() error {
	for expiry := time.Now().Add(l.ttl); time.Now().Before(expiry); {
		if !sleep(l.cluster.life, releasePause) {
			return ErrClosed
		}
		l.mutex.Lock()
		err := l.remove(l.cluster.life)
		if l.mutex.Unlock(); !l.mayRepeat(err) {
			return err
		}
	}
	return nil
}

func (l *Lock) reportUnreleased(err error) {
	if err == nil || err == ErrLockLost {
		return
	}
	level := slog.LevelError
	if l.token == 0 {
		level = slog.LevelWarn
	}
	const message = "cacheservice: a lock was not released, and may stay until it expires or its key is deleted"
	l.cluster.log.Log(context.Background(), level, message, "key", l.key, "error", err)
}

// releases runs the repeats of a client's failed releases.
type releases struct {
	mutex   sync.Mutex
	closed  bool
	count   atomic.Int32
	running sync.WaitGroup
}

func (r *releases) start(l *Lock) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if r.closed {
		l.reportUnreleased(ErrClosed)
		return
	}
	if count := r.count.Load(); count >= maxRepeatedReleases || l.token == 0 && count >= maxRepeatedReleases/2 {
		l.reportUnreleased(errors.New("too many releases have failed"))
		return
	}
	r.count.Add(1)
	r.running.Go(func() {
		defer r.count.Add(-1)
		l.reportUnreleased(l.repeatRelease())
	})
}

// close waits until the repeats of a disconnected client are reported, because the process may end next.
func (r *releases) close() {
	r.mutex.Lock()
	r.closed = true
	r.mutex.Unlock()
	r.running.Wait()
}

func (l *Lock) remove(ctx context.Context) error {
	for range maxLockWrites {
		// No entry has version 1, but the call waits for an abandoned write.
		if deleted, err := l.cluster.delete(ctx, l.key, new(max(l.version, 1))); deleted || err != nil {
			return err
		}
		if err := l.readVersion(ctx); err != nil {
			return err
		}
		if l.version == 0 {
			return ErrLockLost
		}
	}
	return ErrOutcomeUnknown
}

// readVersion sets the version to that of the entry if it is this holder's, and otherwise to 0.
func (l *Lock) readVersion(ctx context.Context) error {
	found, err := l.cluster.lookup(ctx, &driver.GetRequest{Key: l.key})
	if err != nil {
		return err
	}
	if l.version = 0; bytes.Equal(found.GetValue(), l.holder) {
		l.version = found.Version
	}
	return nil
}
