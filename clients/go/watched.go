package cacheservice

import (
	"context"
	"sync/atomic"
	"time"
)

// watchedContext notes whether a loader heeds the end of its context. Only then may that end have cut its result short.
type watchedContext struct {
	context.Context
	isHeeded atomic.Bool
	giveUp   context.CancelCauseFunc // Is called once the context is heeded and has ended.
}

func (c *watchedContext) heed() {
	if !c.isHeeded.Swap(true) {
		context.AfterFunc(c.Context, func() { c.giveUp(context.Cause(c.Context)) })
	}
}

func (c *watchedContext) Done() <-chan struct{} {
	c.heed()
	return c.Context.Done()
}

func (c *watchedContext) Deadline() (time.Time, bool) {
	c.heed()
	return c.Context.Deadline()
}

func (c *watchedContext) Err() error {
	err := c.Context.Err()
	if err != nil {
		c.heed()
	}
	return err
}
