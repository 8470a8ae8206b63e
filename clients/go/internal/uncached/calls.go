// Package uncached keeps a cache from being off in silence, by clients/conformance/PROTOCOL.md#uncached-calls.
package uncached

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

const (
	warnAfter     = 20    // Calls with one reason, while their namespace stores nothing.
	maxNamespaces = 1_000 // Further ones count together.
	others        = "*"
)

// Count notes that a call for the key, as nodes store it, has run without the cache or stored nothing.
type Count func(ctx context.Context, key string, reason Reason)

// CountFor returns the Count of a *cacheservice.Client, whose package sets it. That keeps stored keys out of its API.
var CountFor func(client any) Count

// Calls counts a client's calls that leave nothing in the cache, and warns of them. It is safe for concurrent use.
type Calls struct {
	log     *slog.Logger
	counter func() metric.Int64Counter

	mutex      sync.Mutex
	namespaces map[string]map[Reason]bool // Whether each reason has had its warning.
	streaks    map[string]map[Reason]int  // The calls since a namespace last stored a value, until their warning.
	hasStreaks atomic.Bool                // Saves writes the mutex.
}

// NewCalls returns an empty count. Its metric goes to OpenTelemetry's global MeterProvider.
func NewCalls(log *slog.Logger) *Calls {
	return &Calls{
		log: log, counter: sync.OnceValue(newCounter),
		namespaces: map[string]map[Reason]bool{}, streaks: map[string]map[Reason]int{},
	}
}

// newCounter ignores errors, with which OpenTelemetry still returns a usable instrument.
func newCounter() metric.Int64Counter {
	counter, _ := otel.Meter("cacheservice").Int64Counter("cacheservice.client.uncached", metric.WithUnit("{call}"),
		metric.WithDescription("Calls that ran without the cache, or whose results were not stored."))
	return counter
}

// Add counts one call. It keeps the namespace's text.
func (c *Calls) Add(ctx context.Context, namespace string, reason Reason) {
	namespace, isDue := c.extendStreak(namespace, reason)
	name := strings.ToLower(strings.TrimPrefix(reason.String(), "UNCACHED_REASON_"))
	c.counter().Add(ctx, 1, metric.WithAttributes(
		attribute.String("cacheservice.namespace", namespace), attribute.String("cacheservice.reason", name)))
	if isDue {
		c.log.WarnContext(ctx, "cacheservice: calls keep running without the cache",
			"namespace", namespace, "reason", name, "remedy", remedyFor(reason))
	}
}

// extendStreak returns the name under which the namespace is followed, and whether its warning is due.
func (c *Calls) extendStreak(namespace string, reason Reason) (name string, isDue bool) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	name = c.nameOf(namespace)
	if c.namespaces[name] == nil {
		c.namespaces[name] = map[Reason]bool{}
	}
	if reason == Declined || c.namespaces[name][reason] {
		return name, false
	}
	if c.streaks[name] == nil {
		c.streaks[name] = map[Reason]int{}
	}
	c.streaks[name][reason]++
	c.hasStreaks.Store(true)
	isDue = c.streaks[name][reason] == warnAfter
	c.namespaces[name][reason] = isDue
	return name, isDue
}

func (c *Calls) nameOf(namespace string) string {
	if c.namespaces[namespace] == nil && len(c.namespaces) >= maxNamespaces {
		return others
	}
	return namespace
}

// Stored notes that the client has stored a value in the namespace.
func (c *Calls) Stored(namespace string) {
	if !c.hasStreaks.Load() {
		return
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	delete(c.streaks, c.nameOf(namespace))
	c.hasStreaks.Store(len(c.streaks) > 0)
}
