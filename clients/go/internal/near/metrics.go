package near

import (
	"context"
	"net"
	"strconv"
	"sync"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// observed has the caches that cover any key. Metrics are read from them on demand, and so cost a hit nothing.
var observed = struct {
	sync.Mutex
	open       map[*Cache]bool
	closedHits map[string]int64 // By server, so that its counter never falls.
}{open: map[*Cache]bool{}, closedHits: map[string]int64{}}

// createInstruments ignores errors, with which OpenTelemetry still returns a usable instrument.
var createInstruments = sync.OnceFunc(func() {
	meter := otel.Meter("cacheservice")
	hits, _ := meter.Int64ObservableCounter("cacheservice.client.near_cache.hits", metric.WithUnit("{key}"),
		metric.WithDescription("Keys served from near caches."))
	size, _ := meter.Int64ObservableUpDownCounter("cacheservice.client.near_cache.size", metric.WithUnit("By"),
		metric.WithDescription("Memory that the copies in near caches take."))
	meter.RegisterCallback(func(_ context.Context, observer metric.Observer) error {
		for server, stats := range statsByServer() {
			observer.ObserveInt64(hits, stats.Hits, attributesOf(server))
			observer.ObserveInt64(size, int64(stats.Bytes), attributesOf(server))
		}
		return nil
	}, hits, size)
})

func observe(c *Cache) {
	createInstruments()
	observed.Lock()
	defer observed.Unlock()
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if !c.isClosed {
		observed.open[c] = true
	}
}

func stopObserving(c *Cache) {
	observed.Lock()
	defer observed.Unlock()
	if observed.open[c] {
		delete(observed.open, c)
		observed.closedHits[c.config.Server] += c.Stats().Hits
	}
}

func statsByServer() map[string]Stats {
	observed.Lock()
	defer observed.Unlock()
	sums := map[string]Stats{}
	for server, hits := range observed.closedHits {
		sums[server] = Stats{Hits: hits}
	}
	for c := range observed.open {
		sum, own := sums[c.config.Server], c.Stats()
		sums[c.config.Server] = Stats{Hits: sum.Hits + own.Hits, Bytes: sum.Bytes + own.Bytes}
	}
	return sums
}

// attributesOf describes HOST:PORT, or a gRPC target with a scheme.
func attributesOf(server string) metric.ObserveOption {
	host, digits, _ := net.SplitHostPort(server)
	if port, err := strconv.Atoi(digits); err == nil {
		return metric.WithAttributes(attribute.String("server.address", host), attribute.Int("server.port", port))
	}
	return metric.WithAttributes(attribute.String("server.address", server))
}
