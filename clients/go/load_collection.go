package cacheservice

import (
	"cmp"
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/uncached"
	pb "cacheservice/v1"
)

// loadable is how a kind of collection is read and loaded. A loader returns its Contents, which a Request writes, and
// the caller gets a Part of them. A loaded collection travels as the serialized operation that writes it.
type loadable[Contents, Part any, Request proto.Message] struct {
	read   func(context.Context, handle) (part Part, exists bool, err error)
	encode func(Contents) (Request, error)
	decode func(Request) (Contents, error)
	narrow func(Contents) Part
}

func (k loadable[Contents, Part, Request]) getOrLoad(
	ctx context.Context, h handle, loader Loader[Contents], o *options, invalidOption error,
) (part Part, err error) {
	ctx, span := startSpan(ctx, "get_or_load")
	defer span.end(&err)
	c := h.client.cluster
	h = h.pinned(ctx)
	key, storedTags, lacksTenant, err := enterLoad(*h.scope, h.key, o.tags, loader != nil)
	if err := cmp.Or(invalidOption, err); err != nil {
		return part, err
	}
	if o.tags = storedTags; lacksTenant {
		if part, _, err = k.read(ctx, h); err != nil { // It checks the range, and counts the call as uncached.
			return part, err
		}
		var contents Contents
		_, err = h.client.loadUnshared(ctx, key, func(ctx context.Context) (_ []byte, err error) {
			contents, err = loader(ctx)
			return nil, err
		}, o, uncached.None)
		return k.narrowed(contents, err)
	}
	o.absentTTL, o.isCollection = o.ttl, true
	for round, began := 0, time.Now(); ; round++ {
		h.patience, o.first = c.patience(ctx), nil
		found, exists, err := k.read(ctx, h)
		// Taken for an outage, too large a collection would send every read to the origin.
		isInOutage := isOutage(err) && ctx.Err() == nil && !errors.Is(err, ErrCollectionTooLarge) && !errors.Is(err, errAnswerTooLarge)
		if isInOutage {
			o.first = &firstReading{err: err}
		} else if exists || err != nil {
			return found, err
		}
		job, err := c.loads.newLoad(ctx, key, k.encoding(loader), o, h.client.Cache)
		if err != nil {
			return part, err
		}
		result := job.get(ctx)
		if own, ok := result.err.(*unencodable); ok {
			return k.narrow(*own.value.(*Contents)), nil
		}
		if !result.meetsCollection {
			return k.narrowed(k.contentsOf(result))
		}
		// Another caller has stored the collection. It may be gone again by the next read.
		if round > 0 && (!sleep(ctx, backoff(round)) || time.Since(began) > c.loads.timeout) {
			return part, cmp.Or(ctx.Err(), c.loads.waitedTooLong())
		}
	}
}

func (k loadable[Contents, Part, Request]) contentsOf(result outcome) (none Contents, _ error) {
	if result.err != nil {
		return none, result.err
	}
	if result.isCollection {
		if request, ok := loadedRequest(result.data).(Request); ok {
			return k.decode(request)
		}
	}
	return none, ErrWrongKind
}

// loadedRequest returns the request that writes a loaded collection, or nil.
func loadedRequest(data []byte) proto.Message {
	var operation driver.KeyOperation
	if proto.Unmarshal(data, &operation) != nil {
		return nil
	}
	_, request := chosen(operation.GetCollection())
	return request
}

func (k loadable[Contents, Part, Request]) narrowed(contents Contents, err error) (part Part, _ error) {
	if errors.Is(err, ErrNotFound) {
		contents = *new(Contents)
	} else if err != nil {
		return part, err
	}
	return k.narrow(contents), nil
}

// encoding is like [Cache.encoding]. An empty collection is an absence.
func (k loadable[Contents, Part, Request]) encoding(loader Loader[Contents]) Loader[[]byte] {
	return func(ctx context.Context) ([]byte, error) {
		contents, err := loader(ctx)
		if err != nil {
			return nil, err
		}
		request, err := k.encode(contents)
		if err == nil && proto.Size(request) == 0 {
			return nil, ErrNotFound
		}
		var data []byte
		if err == nil {
			data, err = proto.Marshal(formOf(request).wrap(request))
		}
		if err == nil {
			_, err = k.decode(request)
		}
		if err != nil {
			return nil, &unencodable{err, new(contents)}
		}
		return data, nil
	}
}

// collectionFill returns the call that stores a loaded collection.
func (l load) collectionFill(data, token []byte) *call {
	request := loadedRequest(data)
	fill := formOf(request).call(l.key, request, &pb.CollectionOptions{TtlSeconds: seconds(l.options.ttl), Tags: l.options.tags, LeaseToken: token})
	fill.attempt, fill.once, fill.isFill = nil, false, true // As in setCall.
	return fill
}
