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

const atLimit = "the cache does not respond, and too many other values are being loaded from its origin (max_concurrent_loads)"

// outageOrigins has a client's permits for its loads while no node responds.
type outageOrigins struct {
	cluster *cluster
	mutex   sync.Mutex
	byName  map[string]*origin.Origin
}

// admit gives the key's load a permit and returns the function that frees it, or returns why the load is queued.
// Both are nil if it needs no permit.
func (o *outageOrigins) admit(key string) (free func(), queued *driver.LoadFailure) {
	v := o.cluster.view.Load()
	settings := v.originOf(namespaceOf(key))
	if settings.GetMaxConcurrentLoads() == 0 {
		return nil, nil
	}
	o.mutex.Lock()
	defer o.mutex.Unlock()
	if o.byName[settings.Name] == nil {
		o.byName[settings.Name] = new(origin.Origin)
	}
	permits := o.byName[settings.Name]
	permits.Configure(settings.MaxConcurrentLoads, v.loadingClients)
	permit := permits.Begin(time.Now())
	if permit == nil {
		return nil, &driver.LoadFailure{Error: atLimit}
	}
	return func() {
		o.mutex.Lock()
		defer o.mutex.Unlock()
		permits.Free(permit, time.Now())
	}, nil
}

func (v *view) hasLimit() bool {
	return slices.ContainsFunc(v.origins, func(o *pb.OriginSettings) bool { return o.MaxConcurrentLoads > 0 })
}

// needsPermit reports whether a nested load of the key has another origin than all running loads around it.
func (v *view) needsPermit(key string, outer *frame) bool {
	own := v.originOf(namespaceOf(key))
	for ; outer != nil; outer = outer.outer {
		if outer.isRunning.Load() && v.originOf(namespaceOf(outer.key)) == own {
			return false
		}
	}
	return own != nil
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
