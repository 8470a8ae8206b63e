package cacheservice

import (
	"context"
	"sync/atomic"
	"time"
)

// limit ends the waits of a call, when its caller's context ends or the client's timeout has passed. A context with
// that timeout would cost each call a timer.
type limit struct {
	caller context.Context
	expiry
}

type expiry struct {
	deadline time.Time
	passed   chan struct{} // Nil if the caller's context has the deadline.
}

// limits lets the calls that begin within a thousandth of the timeout share the timer of the first.
type limits struct{ latest atomic.Pointer[expiry] }

// of returns the limit of a call that begins now. The timeout must always be the same.
func (l *limits) of(caller context.Context, now time.Time, timeout time.Duration) limit {
	deadline := now.Add(timeout)
	if own, ok := caller.Deadline(); ok && !own.After(deadline) {
		return limit{caller, expiry{deadline: own}}
	}
	shared := l.latest.Load()
	if shared == nil || shared.deadline.After(deadline) || deadline.Sub(shared.deadline) > timeout/1_000 {
		passed := make(chan struct{})
		time.AfterFunc(time.Until(deadline), func() { close(passed) })
		shared = &expiry{deadline, passed}
		l.latest.Store(shared)
	}
	return limit{caller, *shared}
}

func (l limit) err() error {
	if err := l.caller.Err(); err != nil || !isClosed(l.passed) {
		return err
	}
	return context.DeadlineExceeded
}

// await returns false if the limit is reached before done is closed.
func (l limit) await(done <-chan struct{}) bool {
	if !isClosed(done) {
		select {
		case <-done:
		case <-l.caller.Done():
		case <-l.passed:
		}
	}
	return isClosed(done)
}

// sleep returns false if the limit is reached first.
func (l limit) sleep(d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-l.caller.Done():
	case <-l.passed:
	}
	return l.err() == nil
}

func isClosed(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}
