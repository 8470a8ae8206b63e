package cacheservice

import (
	"bytes"
	"context"
	"errors"
	"reflect"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/exactjson"
)

// This file compares a cached value with one that was loaded again. The key's primary decides whether it is stale.

// comparer is a [Cache] of any type.
type comparer interface {
	canDecode(data []byte) bool
	areEqual(cached, loaded []byte) bool
}

// verify returns the cached outcome, unless the entry proves stale. No other caller shares this load.
func (l load) verify(ctx context.Context, lease *driver.LeaseAt, cached outcome) outcome {
	if cached.err == nil && !l.values.canDecode(cached.data) {
		go l.cluster.release(l.cluster.life, l.key, lease.Token)
		return cached
	}
	// The comparison is a part of the loader, so that a codec's panic is an error too.
	loader, old := l.loader, bytes.Clone(cached.data)
	l.verification = &driver.Verification{}
	l.loader = func(ctx context.Context) ([]byte, error) {
		data, err := loader(ctx)
		if err != nil {
			l.verification.Differs = cached.err == nil
		} else if cached.err != nil || !l.values.areEqual(old, data) {
			l.verification.Differs, l.verification.Digest = true, xxh3.Hash(data)
		}
		return data, err
	}
	if l.options.inBackground {
		l.loadInBackground(ctx, lease)
	} else if result := l.runLoader(ctx, lease, nil); result.refutesEntry {
		return result
	}
	return cached
}

// report ends the lease with the verification, and deletes the entry if it is stale.
func (l load) report(ctx context.Context, lease *driver.LeaseAt, result outcome) outcome {
	response := l.cluster.sendRelease(ctx, &driver.ReleaseLeaseRequest{Key: l.key, LeaseToken: lease.Token, Verification: l.verification})
	if version := response.GetStaleVersion(); version != 0 {
		result.refutesEntry = true
		l.cluster.log.WarnContext(ctx, "cacheservice: a cached value is stale", "key", l.key, "age", duration(response.StaleAgeSeconds))
		if err := l.cluster.discard(ctx, l.key, version, driver.DeleteCause_DELETE_CAUSE_FOUND_STALE); err != nil {
			l.cluster.log.WarnContext(ctx, "cacheservice: could not delete a stale value", "key", l.key, "error", err)
		}
	}
	return result
}

func (c Cache[T]) canDecode(data []byte) bool {
	_, err := c.decode(bytes.Clone(data))
	return err == nil
}

// areEqual allows for another process that encodes an equal value differently, and for values such as NaN and
// time.Time, which only their encodings show to be equal.
func (c Cache[T]) areEqual(cached, loaded []byte) bool {
	if bytes.Equal(cached, loaded) {
		return true
	}
	one, oneErr := c.decode(bytes.Clone(cached))
	other, otherErr := c.decode(bytes.Clone(loaded))
	if errors.Join(oneErr, otherErr) != nil {
		return false
	}
	if message, ok := any(one).(proto.Message); ok {
		otherMessage, _ := any(other).(proto.Message)
		return proto.Equal(message, otherMessage)
	}
	if reflect.DeepEqual(one, other) {
		return true
	}
	cached, oneErr = c.codec.Encode(one)
	loaded, otherErr = c.codec.Encode(other)
	_, isJSON := c.codec.(jsonCodec[T]) // A json.RawMessage keeps the order of its keys.
	return errors.Join(oneErr, otherErr) == nil && (bytes.Equal(cached, loaded) || isJSON && exactjson.Equal(cached, loaded))
}
