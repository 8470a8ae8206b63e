package cacheservice

import (
	"context"
	"fmt"
	"sync/atomic"
)

// abandoned holds all later writes of a client back while an attempt that was given up may still be executed.
type abandoned struct {
	ended   atomic.Pointer[chan struct{}] // Closed once all attempts so far have ended. Nil if they have.
	repeats atomic.Int32                  // How many of them are invalidations that must be repeated.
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
func (a *abandoned) wait(ctx context.Context) error {
	if ended := a.ended.Load(); ended != nil && !await(ctx, *ended) {
		if a.repeats.Load() > 0 {
			return fmt.Errorf("cacheservice: an invalidation of unknown outcome must be repeated first: %w", ctx.Err())
		}
		return fmt.Errorf("cacheservice: waiting for an abandoned write to end: %w", ctx.Err())
	}
	return nil
}
