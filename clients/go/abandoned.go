package cacheservice

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
)

// abandoned holds all later writes of a client back while an attempt that was given up may still be executed.
type abandoned struct {
	ended   atomic.Pointer[chan struct{}] // Closed once all attempts so far have ended. Nil if they have.
	repeats atomic.Int32                  // How many of them are invalidations that must be repeated.

	mutex     sync.Mutex
	writers   []*writer     // The calls in progress that can be cancelled.
	cancelled []*writer     // Those that the last scan has found cancelled.
	scans     atomic.Uint64 // How many scans have begun.
}

// writer is a call that writes or invalidates. If it is cancelled, it adds its attempts only when its goroutine runs
// again, and whoever has cancelled it may write before that.
type writer struct {
	done     <-chan struct{} // Of the caller's context.
	returned chan struct{}
	index    int // In writers.
}

// enter registers a call before its first attempt. It returns nil if the caller cannot cancel it.
func (a *abandoned) enter(caller context.Context) *writer {
	if caller.Done() == nil {
		return nil
	}
	w := &writer{done: caller.Done(), returned: make(chan struct{})}
	a.mutex.Lock()
	defer a.mutex.Unlock()
	w.index, a.writers = len(a.writers), append(a.writers, w)
	return w
}

// leave ends what enter began. The call must have added the attempts that it gives up.
func (a *abandoned) leave(w *writer) {
	if w == nil {
		return
	}
	close(w.returned)
	a.mutex.Lock()
	defer a.mutex.Unlock()
	last := len(a.writers) - 1
	a.writers[last].index = w.index
	a.writers[w.index], a.writers[last] = a.writers[last], nil
	a.writers = a.writers[:last]
}

// cancelledWriters returns the calls that were cancelled and have not returned. Callers that wait for the mutex
// together share one scan.
func (a *abandoned) cancelledWriters() []*writer {
	before := a.scans.Load()
	a.mutex.Lock()
	defer a.mutex.Unlock()
	if a.scans.CompareAndSwap(before, before+1) {
		a.cancelled = nil
		for _, w := range a.writers {
			select {
			case <-w.done:
				a.cancelled = append(a.cancelled, w)
			default:
			}
		}
	}
	return a.cancelled
}

// add blocks later writes until waitForEnd returns.
func (a *abandoned) add(waitForEnd func()) {
	ended := make(chan struct{})
	earlier := a.ended.Swap(&ended)
	go func() {
		if waitForEnd(); earlier != nil {
			<-*earlier
		}
		close(ended)
		a.ended.CompareAndSwap(&ended, nil)
	}()
}

// wait returns once the attempts that were abandoned before it began have ended.
func (a *abandoned) wait(limit limit) error {
	for _, w := range a.cancelledWriters() {
		if !limit.await(w.returned) {
			return fmt.Errorf("cacheservice: waiting for a cancelled write to return: %w", limit.err())
		}
	}
	if ended := a.ended.Load(); ended != nil && !limit.await(*ended) {
		if a.repeats.Load() > 0 {
			return fmt.Errorf("cacheservice: an invalidation of unknown outcome must be repeated first: %w", limit.err())
		}
		return fmt.Errorf("cacheservice: waiting for an abandoned write to end: %w", limit.err())
	}
	return nil
}
