package cacheservice

import (
	"context"
	"fmt"
	"strings"
	"sync"
)

// abandoned holds later writes back while an attempt that was given up may still be executed.
type abandoned struct {
	mutex    sync.RWMutex
	keys     barriers // Of writes.
	prefixes barriers // Of invalidations; "" for a tag.
}

// barriers has a channel for each name, which is closed once its abandoned attempts have ended.
type barriers map[string]chan struct{}

// add blocks a name in a.keys or a.prefixes until waitForEnd returns.
func (a *abandoned) add(names *barriers, name string, waitForEnd func()) {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	if *names == nil {
		*names = barriers{}
	}
	earlier, ended := (*names)[name], make(chan struct{})
	(*names)[name] = ended
	go func() {
		if waitForEnd(); earlier != nil {
			<-earlier
		}
		a.mutex.Lock()
		defer a.mutex.Unlock()
		if close(ended); (*names)[name] == ended {
			delete(*names, name)
		}
	}()
}

// waitForKey returns once the key may be written.
func (a *abandoned) waitForKey(ctx context.Context, key string) error {
	a.mutex.RLock()
	pending := a.prefixes.matching(func(prefix string) bool { return strings.HasPrefix(key, prefix) })
	if ended := a.keys[key]; ended != nil {
		pending = append(pending, ended)
	}
	a.mutex.RUnlock()
	return waitForAll(ctx, pending)
}

// waitForPrefix returns once the keys with the prefix may be invalidated.
func (a *abandoned) waitForPrefix(ctx context.Context, prefix string) error {
	a.mutex.RLock()
	pending := a.keys.matching(func(key string) bool { return strings.HasPrefix(key, prefix) })
	a.mutex.RUnlock()
	return waitForAll(ctx, pending)
}

func (b barriers) matching(matches func(string) bool) (found []chan struct{}) {
	for name, ended := range b {
		if matches(name) {
			found = append(found, ended)
		}
	}
	return found
}

func waitForAll(ctx context.Context, pending []chan struct{}) error {
	for _, ended := range pending {
		if !await(ctx, ended) {
			return fmt.Errorf("cacheservice: waiting for an abandoned write to end: %w", ctx.Err())
		}
	}
	return nil
}
