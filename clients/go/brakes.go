package cacheservice

import (
	"container/list"
	"slices"
	"strings"
	"sync"
	"time"

	"cacheservice/internal/brake"
)

const (
	maxBrakes = 1_000 // Beyond it, the least recently used namespace begins anew.
	braking   = "the cache does not respond, and loads of its namespace keep failing slowly, so the brake lets fewer run at a time"
)

// outageBrakes has a client's brakes, for its loads while no node responds.
type outageBrakes struct {
	cluster *cluster
	mutex   sync.Mutex
	byName  map[string]*list.Element
	byUse   list.List // Of namedBrake, the least recently used first.
}

type namedBrake struct {
	*brake.Brake
	namespace string
}

// freePlace tells a brake that a loader has ended.
type freePlace func(waited time.Duration, hasSucceeded bool)

// admit reports whether the key may be loaded. The function is nil if the load needs no place.
func (o *outageBrakes) admit(key string) (freePlace, bool) {
	namespace := namespaceOf(key)
	if unbraked := o.cluster.view.Load().unbraked; unbraked.GetByDefault() != slices.Contains(unbraked.GetExceptions(), namespace) {
		return nil, true
	}
	o.mutex.Lock()
	defer o.mutex.Unlock()
	b := o.of(namespace)
	place := b.Begin(time.Now())
	if place == nil {
		return nil, false
	}
	return func(waited time.Duration, hasSucceeded bool) {
		o.mutex.Lock()
		now := time.Now()
		before := b.Limit(now)
		b.End(place, now, waited, hasSucceeded)
		hasEngaged := before == brake.Unlimited && b.Limit(now) < before
		o.mutex.Unlock()
		if hasEngaged {
			o.cluster.log.Warn("cacheservice: braking: the cache does not respond, and loads keep failing slowly", "namespace", namespace)
		}
	}, true
}

// isFutile reports whether a caller that has been held back since that time is to fail.
func (o *outageBrakes) isFutile(key string, since time.Time) bool {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	return o.of(namespaceOf(key)).IsFutile(since, time.Now())
}

func namespaceOf(key string) string { return key[:max(0, strings.IndexByte(key, ':'))] }

func (o *outageBrakes) of(namespace string) namedBrake {
	if o.byName[namespace] == nil {
		o.byName[namespace] = o.byUse.PushBack(namedBrake{brake.New(time.Now()), namespace})
	}
	if o.byUse.MoveToBack(o.byName[namespace]); len(o.byName) > maxBrakes {
		delete(o.byName, o.byUse.Remove(o.byUse.Front()).(namedBrake).namespace)
	}
	return o.byUse.Back().Value.(namedBrake)
}
