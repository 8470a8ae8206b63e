package cacheservice

import (
	"context"
	"reflect"
	"slices"
	"strings"
	"time"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/envelope"
	"cacheservice/internal/near"
)

const maxPrefixes = 100

// NearCache configures the copies that a client keeps in its own memory, of entries that it reads again.
//
// The zero value keeps the keys of namespaces with near_cache = true. Their copies are exact: once a write, deletion or
// invalidation is acknowledged, no process serves the old value. Get, GetMany and GetOrLoad use copies, except with the
// context of a [Loader]. Lookup always asks a node. See docs/guides/near-cache.md.
type NearCache struct {
	// Prefixes names further keys to keep, with at most 100 prefixes. No writer waits for their copies. The client sees
	// its own changes at once, and those of others within two seconds, whatever fails.
	Prefixes []string
	// AllKeys is like Prefixes that cover all keys.
	AllKeys bool
	// MaxBytes limits this client's copies, with their keys and 400 bytes each. The least recently used go first.
	// The clients of a process that set no limit share 32 MiB.
	MaxBytes int
	// Disabled declines all copies, even those that namespaces ask for. It allows no other field.
	Disabled bool
}

// NearCacheStats is the state of a client's near cache. Hits and Bytes also go to OpenTelemetry's global MeterProvider.
type NearCacheStats struct {
	Hits   int64 // The reads that copies have served.
	Copies int
	Bytes  int // What the copies count towards the limit.
}

// NearCacheStats returns the state of the client's [NearCache].
func (c *Client) NearCacheStats() NearCacheStats { return NearCacheStats(c.cluster.near.Stats()) }

func (o NearCache) check() error {
	switch {
	case o.MaxBytes < 0:
		return invalid("NearCache.MaxBytes", "at least 0", o.MaxBytes)
	case len(o.Prefixes) > maxPrefixes:
		return invalid("NearCache.Prefixes", "at most 100", len(o.Prefixes))
	case o.Disabled && (len(o.Prefixes) > 0 || o.AllKeys || o.MaxBytes > 0):
		return invalid("NearCache", "without other fields if it is Disabled", o)
	}
	for _, prefix := range o.Prefixes {
		if err := checkText("each of NearCache.Prefixes", prefix, maxKeyBytes); err != nil {
			return err
		}
	}
	return nil
}

func newNearCache(c *cluster, o NearCache) *near.Cache {
	prefixes := slices.Clone(o.Prefixes)
	for _, prefix := range prefixes {
		if strings.Contains(prefix, "*") {
			c.log.Warn("cacheservice: NearCache.Prefixes are no patterns, so * matches only itself", "prefix", prefix)
		}
	}
	if o.AllKeys {
		prefixes = []string{""}
	}
	return near.New(near.Config{
		Prefixes: prefixes, DeclinesExact: o.Disabled, MaxBytes: o.MaxBytes,
		Timeout: c.timeout, Primary: c.grantorOf, Server: c.seeds[0], Logger: c.log,
	})
}

// grantorOf returns the only node that grants copies of the key, or nil.
func (c *cluster) grantorOf(key string) near.Node {
	v := c.view.Load()
	primary := v.ring.Find(key, func(int) bool { return true })
	if primary < 0 || v.nodes[primary].avoided.Load() || checkText("key", key, maxKeyBytes) != nil {
		return nil
	}
	return v.nodes[primary]
}

// Hold implements [near.Node].
func (n *node) Hold() (driver.DriverService_HoldClient, error) {
	return driver.NewDriverServiceClient(n.conn).Hold(n.outgoing(n.life))
}

// Sleep implements [near.Node].
func (n *node) Sleep(d time.Duration) { sleep(n.life, d) }

// outdate tells the near cache of a stub's call, before and after it. A read counts as a write, which is harmless.
func (c *cluster) outdate(method string, request any) {
	if keyed, ok := request.(interface{ GetKey() string }); ok {
		c.near.Written(keyed.GetKey())
	} else if !strings.Contains(method, ".TopicService/") {
		c.near.Invalidated()
	}
}

// mayUseCopies is false in a loader, or else an old value could become part of a new entry.
func mayUseCopies(ctx context.Context) bool { return !isInLoader(ctx) && ctx.Err() == nil }

// copyOf returns the copy that serves a read, or nil if the read must take the ordinary way.
func (c *cluster) copyOf(ctx context.Context, key string, mayLoad bool) *near.Copy {
	if !c.near.Covers(key) || !mayUseCopies(ctx) {
		return nil
	}
	return c.near.Read(ctx, key, mayLoad)
}

// decodeCopy returns a value through which the caller cannot change the copy.
func (c Cache[T]) decodeCopy(held *near.Copy) (value T, err error) {
	if err := missingValue(held.Outcome); err != nil {
		return value, err
	}
	if _, isText := any(c.codec).(plainText); isText && !envelope.HasMarker(held.Value) {
		*any(&value).(*string) = held.Value
		return value, nil
	}
	_, isJSON := c.codec.(jsonCodec[T]) // Other codecs may get different values of one type from the same bytes.
	decoded := held.Decoded()
	if shared, ok := decoded.(*T); ok && isJSON {
		return *shared, nil
	}
	value, err = c.decode([]byte(held.Value))
	if t := reflect.TypeFor[T](); err == nil && isJSON && decoded == nil && isImmutable(t) {
		text, _ := envelope.Unwrap([]byte(held.Value)) // Its strings are no longer than that.
		held.KeepDecoded(new(value), int(t.Size())+len(text))
	}
	return value, err
}

// isImmutable reports whether two values of the type share no memory that can be changed, after an assignment.
func isImmutable(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Array:
		return isImmutable(t.Elem())
	case reflect.Struct:
		for field := range t.Fields() {
			if !isImmutable(field.Type) {
				return t == reflect.TypeFor[time.Time]()
			}
		}
	case reflect.Pointer, reflect.UnsafePointer, reflect.Slice, reflect.Map, reflect.Interface, reflect.Chan, reflect.Func:
		return false
	}
	return true
}
