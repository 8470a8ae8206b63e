package cacheservice

import (
	"slices"
	"strings"
	"sync"
	"time"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/origin"
	pb "cacheservice/v1"
)

const (
	atLimit = "the cache does not respond, and too many other values are being loaded from its origin (max_concurrent_loads)"
	braking = "the cache does not respond, and loads from its origin keep failing slowly, so the brake lets fewer run at a time"
)

// outageOrigins has a client's places for its loads while no node responds.
type outageOrigins struct {
	cluster *cluster
	mutex   sync.Mutex
	byName  map[string]*origin.Origin
}

// freePlace tells an origin that a loader has ended.
type freePlace func(waited time.Duration, hasSucceeded bool)

// admit gives the key's load a place, or returns why it is held back. Both are nil if it needs no place.
func (o *outageOrigins) admit(key string) (freePlace, *driver.LoadFailure) {
	v, namespace := o.cluster.view.Load(), namespaceOf(key)
	settings := v.originOf(namespace)
	if settings.GetMaxConcurrentLoads() == 0 && !settings.GetLoadBrake() {
		return nil, nil
	}
	o.mutex.Lock()
	defer o.mutex.Unlock()
	if o.byName[settings.Name] == nil {
		o.byName[settings.Name] = new(origin.Origin)
	}
	places, now := o.byName[settings.Name], time.Now()
	places.Configure(settings.MaxConcurrentLoads, v.loadingClients, settings.LoadBrake, now)
	place := places.Begin(now)
	if place == nil && places.IsBraking(now) {
		return nil, &driver.LoadFailure{Error: braking}
	} else if place == nil {
		return nil, &driver.LoadFailure{Error: atLimit}
	}
	return func(waited time.Duration, hasSucceeded bool) {
		o.mutex.Lock()
		now := time.Now()
		wasBraking := places.IsBraking(now)
		places.End(place, now, waited, hasSucceeded)
		hasEngaged := !wasBraking && places.IsBraking(now)
		o.mutex.Unlock()
		if hasEngaged {
			o.cluster.log.Warn("cacheservice: braking an origin: the cache does not respond, and loads keep failing slowly", "namespace", namespace)
		}
	}, nil
}

func (v *view) hasLimit() bool {
	return slices.ContainsFunc(v.origins, func(o *pb.OriginSettings) bool { return o.MaxConcurrentLoads > 0 })
}

// originOf returns nil until a node has responded.
func (v *view) originOf(namespace string) *pb.OriginSettings {
	if len(v.origins) == 0 {
		return nil
	}
	names := func(each *pb.OriginSettings) bool { return slices.Contains(each.Namespaces, namespace) }
	return v.origins[max(0, slices.IndexFunc(v.origins, names))]
}

func namespaceOf(key string) string { return key[:max(0, strings.IndexByte(key, ':'))] }
