package cacheservice

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math"
	"strings"
	"time"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/envelope"
	"cacheservice/internal/near"
	pb "cacheservice/v1"
)

// Cache is a view of a [Client] whose values have the type T. It is cheap to copy, and safe for concurrent use.
type Cache[T any] struct {
	client *Client
	codec  Codec[T]
}

// Entry is a value with its metadata.
type Entry[T any] struct {
	Value   T
	Version uint64        // Grows with every write of the key; see IfVersion.
	TTL     time.Duration // Until the entry expires; 0 if it never does, or is stale.
	Stale   bool
}

// Get returns the key's value, which may be [Stale]. Without one, it returns [ErrCacheMiss], [ErrNotFound] for a cached
// absence, or [ErrUndecodable].
func (c Cache[T]) Get(ctx context.Context, key string) (value T, err error) {
	ctx, span := startSpan(ctx, "get")
	defer span.end(&err)
	if key, err = c.client.readKey(ctx, key); err != nil {
		return value, err
	}
	if held := c.client.cluster.copyOf(ctx, key, false); held != nil {
		return c.decodeCopy(held)
	}
	read := call{key: key, kind: getColumns, inLoader: isInLoader(ctx)}
	if err := c.client.cluster.execute(ctx, &read); err != nil {
		return value, err
	}
	return c.decodeRow(&read)
}

// Lookup is like [Cache.Get], but also returns the version and the time to live.
func (c Cache[T]) Lookup(ctx context.Context, key string) (entry Entry[T], err error) {
	ctx, span := startSpan(ctx, "lookup")
	defer span.end(&err)
	if key, err = c.client.readKey(ctx, key); err != nil {
		return entry, err
	}
	return c.lookup(ctx, key)
}

func (c Cache[T]) lookup(ctx context.Context, key string) (entry Entry[T], err error) {
	found, err := c.client.cluster.lookup(ctx, &driver.GetRequest{Key: key, InLoader: isInLoader(ctx)})
	if err != nil {
		return entry, err
	}
	if err := missingValue(found.GetOutcome()); err != nil {
		return entry, err
	}
	value, err := c.decode(found.Value)
	return Entry[T]{value, found.Version, duration(found.TtlSeconds), found.Outcome == pb.GetOutcome_GET_OUTCOME_STALE}, err
}

// Set writes the value, and returns its version. It fails with [ErrConflict] if a condition does not hold.
func (c Cache[T]) Set(ctx context.Context, key string, value T, options ...Option) (version uint64, err error) {
	ctx, span := startSpan(ctx, "set")
	defer span.end(&err)
	o, err := parseOptions(options, ofSets)
	if err != nil {
		return 0, err
	}
	write, err := c.writeCall(c.client.scope(ctx), key, value, o)
	o.recycle()
	if err != nil {
		return 0, err
	}
	return c.client.cluster.set(ctx, &write)
}

func (c Cache[T]) writeCall(scope Scope, key string, value T, o *options) (call, error) {
	key, tags, err := storedEntry(scope, key, o.tags)
	if err != nil {
		return call{}, err
	}
	data, err := c.encode(value)
	if err != nil || !o.has(^ttl) {
		return call{key: key, kind: setColumns, value: data, ttlMs: milliseconds(seconds(o.ttl))}, err
	}
	request := o.request(key, data)
	request.Tags = tags
	return *setCall(request), nil
}

// Delete removes the key's entry, and keeps a running load from storing its value. It reports whether there was an
// entry, also after a failover.
func (c Cache[T]) Delete(ctx context.Context, key string) (deleted bool, err error) {
	ctx, span := startSpan(ctx, "delete")
	defer span.end(&err)
	if key, err = c.client.scope(ctx).Key(key); err != nil {
		return false, err
	}
	return c.client.cluster.delete(ctx, key, nil)
}

// CompareAndDelete removes the key's entry if it has this version, and reports whether it did.
func (c Cache[T]) CompareAndDelete(ctx context.Context, key string, version uint64) (deleted bool, err error) {
	ctx, span := startSpan(ctx, "delete")
	defer span.end(&err)
	if key, err = c.client.scope(ctx).Key(key); err != nil {
		return false, err
	}
	return c.client.cluster.delete(ctx, key, &version)
}

// Touch gives the key's entry a new [TTL], and reports whether there is one.
func (c Cache[T]) Touch(ctx context.Context, key string, ttl time.Duration) (found bool, err error) {
	ctx, span := startSpan(ctx, "touch")
	defer span.end(&err)
	if err := checkDuration("ttl", ttl); err != nil {
		return false, err
	}
	if key, err = c.client.scope(ctx).Key(key); err != nil {
		return false, err
	}
	key = strings.Clone(key)
	request := &pb.TouchRequest{Key: key, TtlSeconds: seconds(ttl)}
	operation := &driver.KeyOperation{Operation: &driver.KeyOperation_Touch{Touch: request}}
	result, err := c.client.cluster.run(ctx, &call{key: key, operation: operation, attempt: &request.Attempt})
	return result.GetTouch().GetOutcome() == pb.TouchOutcome_TOUCH_OUTCOME_TOUCHED, err
}

// GetMany returns the values of the keys that have one. If some keys fail or cannot be decoded, it returns the rest with
// [KeyErrors].
func (c Cache[T]) GetMany(ctx context.Context, keys ...string) (values map[string]T, err error) {
	ctx, span := startSpan(ctx, "get_many")
	defer span.end(&err)
	scope := c.client.scope(ctx)
	if keys, err = c.client.readKeys(ctx, scope, keys); err != nil {
		return nil, err
	}
	var copies map[string]*near.Copy
	if mayUseCopies(ctx) {
		copies = c.client.cluster.near.ReadMany(ctx, keys)
	}
	values = make(map[string]T, len(keys))
	collect := func(key string, value T, err error) error {
		if err == nil {
			values[scope.callerKey(key)] = value
		} else if err != ErrCacheMiss && err != ErrNotFound {
			return err
		}
		return nil
	}
	calls, inLoader := make([]*call, 0, len(keys)-len(copies)), isInLoader(ctx)
	for _, key := range keys {
		if held := copies[key]; held != nil {
			if value, err := c.decodeCopy(held); collect(key, value, err) == nil {
				continue
			}
		}
		calls = append(calls, &call{key: key, kind: getColumns, inLoader: inLoader})
	}
	if len(calls) == 0 {
		return values, nil
	}
	return values, c.executeMany(ctx, scope, calls, func(read *call) {
		value, err := c.decodeRow(read)
		read.err = collect(read.key, value, err)
	})
}

// SetMany writes the values, not atomically. If some keys fail, it returns [KeyErrors].
func (c Cache[T]) SetMany(ctx context.Context, values map[string]T, options ...Option) (err error) {
	ctx, span := startSpan(ctx, "set_many")
	defer span.end(&err)
	o, err := parseOptions(options, ofSets)
	if err != nil {
		return err
	}
	scope, calls := c.client.scope(ctx), make([]*call, 0, len(values))
	for key, value := range values {
		write, err := c.writeCall(scope, key, value, o)
		if err != nil {
			return err
		}
		calls = append(calls, &write)
	}
	return c.executeMany(ctx, scope, calls, func(write *call) { _, write.err = write.storedVersion() })
}

// DeleteMany removes the keys, not atomically, and counts their entries. If some keys fail, it returns [KeyErrors].
func (c Cache[T]) DeleteMany(ctx context.Context, keys ...string) (deleted int, err error) {
	ctx, span := startSpan(ctx, "delete_many")
	defer span.end(&err)
	scope := c.client.scope(ctx)
	if keys, err = scope.keys(keys, false); err != nil {
		return 0, err
	}
	calls := make([]*call, len(keys))
	for i, key := range keys {
		calls[i] = deleteCall(key, nil, byApplication)
	}
	err = c.executeMany(ctx, scope, calls, func(deletion *call) {
		if deletion.hasDeleted() {
			deleted++
		}
	})
	return deleted, err
}

// executeMany passes each call that has a result to collect, which may still set its error.
func (c Cache[T]) executeMany(ctx context.Context, scope Scope, calls []*call, collect func(*call)) error {
	c.client.cluster.execute(ctx, calls...)
	failed := KeyErrors{}
	for _, call := range calls {
		if call.err == nil {
			collect(call)
		}
		if call.err != nil {
			c.client.cluster.discardOutdated(ctx, call)
			failed[scope.callerKey(call.key)] = call.err
		}
	}
	return failed.orNil()
}

func (c Cache[T]) encode(value T) ([]byte, error) {
	data, err := c.codec.Encode(value)
	if err != nil {
		return nil, invalid("value", "one that the codec keeps as it is", err)
	}
	return envelope.Wrap(data, cmp.Or(c.client.compressAbove, math.MaxInt)), nil
}

func (c Cache[T]) decode(data []byte) (value T, err error) {
	if data, err = envelope.Unwrap(data); err == nil {
		value, err = c.codec.Decode(data)
	}
	if err != nil {
		return *new(T), fmt.Errorf("%w: %w", ErrUndecodable, err)
	}
	return value, nil
}

func (c Cache[T]) decodeRow(read *call) (value T, err error) {
	columns, position := read.batch.response.GetGet(), read.batch.position(read.row)
	if err := missingValue(columns.Outcomes[position]); err != nil {
		return value, err
	}
	data := columns.Values[position]
	if read.batch.positions != nil {
		data = bytes.Clone(data) // A codec may keep it.
	}
	return c.decode(data)
}
