package cacheservice

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestCallsShareATimerThatIsNeverLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all limits
		begin := func() limit { return all.of(t.Context(), time.Now(), time.Second) }
		start, first := time.Now(), begin()
		time.Sleep(time.Millisecond)
		second := begin()
		time.Sleep(time.Millisecond)
		third := begin()
		if second.await(nil) || time.Since(start) != time.Second || first.err() != context.DeadlineExceeded {
			t.Errorf("the first two calls ended after %v with %v", time.Since(start), first.err())
		}
		if third.err() != nil || third.sleep(time.Hour) || time.Since(start) != 1_002*time.Millisecond {
			t.Errorf("the third call ended after %v", time.Since(start))
		}
	})
}

func TestTheCallersContextEndsOnlyItsOwnCall(t *testing.T) {
	var all limits
	ctx, cancel := context.WithCancel(t.Context())
	now := time.Now()
	cancelled, other := all.of(ctx, now, time.Hour), all.of(t.Context(), now, time.Hour)
	cancel()
	if cancelled.await(nil) || cancelled.err() != context.Canceled || other.err() != nil {
		t.Errorf("got %v and %v", cancelled.err(), other.err())
	}
}
