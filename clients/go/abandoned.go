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
	writers   []*writer       // The calls in progress that can be cancelled.
	spare     []*writer       // Saves each write an allocation.
	cancelled []chan struct{} // The field returned of those that the last scan has found cancelled.
	scans     atomic.Uint64   // How many scans have begun.
}

// writer is a call that writes or invalidates. If it is cancelled, it adds its attempts only when its goroutine runs
// again, and whoever has cancelled it may write before that.
type writer struct {
	done     <-chan struct{} // Of the caller's context.
	returned chan struct{}   // Nil until a scan has found it cancelled.
	index    int             // In writers.
}

// enter registers a call before its first attempt. It returns nil if the caller cannot cancel it.
func (a *abandoned) enter(caller context.Context) (w *writer) {
	if caller.Done() == nil {
		return nil
	}
	done := caller.Done()
	a.mutex.Lock()
	defer a.mutex.Unlock()
	if last := len(a.spare) - 1; last >= 0 {
		w, a.spare = a.spare[last], a.spare[:last]
	} else {
		w = new(writer)
	}
	w.done, w.index, a.writers = done, len(a.writers), append(a.writers, w)
	return w
}

// leave ends what enter began. The call must have added the attempts that it gives up.
func (a *abandoned) leave(w *writer) {
	if w == nil {
		return
	}
	a.mutex.Lock()
	defer a.mutex.Unlock()
	if w.returned != nil {
		close(w.returned)
	}
	last := len(a.writers) - 1
	a.writers[last].index = w.index
	a.writers[w.index], a.writers[last] = a.writers[last], nil
	if a.writers, *w = a.writers[:last], (writer{}); len(a.spare) < maxBatchRows {
		a.spare = append(a.spare, w)
	}
}

// cancelledWriters returns a channel for each call that was cancelled and has not returned.
// Callers that wait for the mutex together share one scan.
func (a *abandoned) cancelledWriters() []chan struct{} {
	before := a.scans.Load()
	a.mutex.Lock()
	defer a.mutex.Unlock()
	if a.scans.CompareAndSwap(before, before+1) {
		a.cancelled = nil
		for _, w := range a.writers {
			select {
			case <-w.done:
				if w.returned == nil {
					w.returned = make(chan struct{})
				}
				a.cancelled = append(a.cancelled, w.returned)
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
	for _, returned := range a.cancelledWriters() {
		if !limit.await(returned) {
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
