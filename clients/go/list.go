package cacheservice

import (
	"cmp"
	"context"
	"iter"
	"math"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// List is a handle for an ordered list of values, such as recent items or a simple queue. See [Hash] and [Write].
type List[T any] struct {
	handle handle
	values Cache[T]
}

// List returns a handle for the list at the key, whose elements go through this view's codec.
func (c Cache[T]) List(key string) List[T] { return List[T]{handle{client: c.client, key: key}, c} }

// Push adds elements one by one at the end, or [AtFront]. It also takes [KeepNewest].
func (l List[T]) Push(ctx context.Context, elements []T, options ...Option) (Write, error) {
	o, err := parseOptions(options, ofCollectionWrites|atFront|keepNewest)
	request, invalid := l.pushRequest(elements)
	request.AtFront, request.KeepNewest = o.has(atFront), o.keepNewest
	return l.handle.change(ctx, request, o, err, invalid)
}

// Range returns 1 to 10,000 elements, or [All], from the position first on. The last element has the position -1.
// It fails with [ErrUndecodable] if the codec cannot read one.
func (l List[T]) Range(ctx context.Context, first, count int) ([]T, error) {
	elements, _, err := l.between(ctx, first, count)
	return elements, err
}

// GetOrLoad is like [List.Range]. On a miss, it loads the whole list like [Hash.GetOrLoad].
func (l List[T]) GetOrLoad(ctx context.Context, first, count int, loader Loader[[]T], options ...Option) ([]T, error) {
	o, err := parseOptions(options, ofCollectionLoads)
	return loadable[[]T, []T, *pb.ListPushRequest]{
		read: func(ctx context.Context, in handle) ([]T, bool, error) {
			return List[T]{in, l.values}.between(ctx, first, count)
		},
		encode: l.pushRequest,
		decode: func(r *pb.ListPushRequest) ([]T, error) { return convert(r.Elements, l.values.decode) },
		narrow: func(elements []T) []T { return window(elements, first, count) },
	}.getOrLoad(ctx, l.handle, loader, o, err)
}

// Iterate yields the elements from the front, and reads a page at a time, by position. Changes at the front meanwhile
// make it repeat or skip elements. An error is the last item.
func (l List[T]) Iterate(ctx context.Context) iter.Seq2[T, error] {
	pinned := l.handle.pinned(ctx)
	return inPages(func(first int32) (_ []T, next int32, _ error) {
		page, err := pinned.read[*driver.ListRangeResponse](ctx, &driver.ListRangeRequest{First: first, Count: pageSize})
		if page.GetHasMore() {
			next = first + int32(len(page.Elements))
		}
		elements, undecodable := convert(page.GetElements(), l.values.decode)
		return elements, next, cmp.Or(err, undecodable)
	})
}

// Size returns the number of elements.
func (l List[T]) Size(ctx context.Context) (int, error) {
	beyondTheEnd := &driver.ListRangeRequest{First: math.MaxInt32, Count: 1}
	found, err := l.handle.read[*driver.ListRangeResponse](ctx, beyondTheEnd)
	return int(found.GetSize()), err
}

func (l List[T]) between(ctx context.Context, first, count int) (elements []T, exists bool, err error) {
	limit, err := limitOf(count)
	request := &driver.ListRangeRequest{First: int32(first), Count: limit, Unlimited: true}
	found, err := l.handle.read[*driver.ListRangeResponse](ctx, request, err, checkRange("first", first, math.MinInt32, math.MaxInt32))
	if err == nil {
		elements, err = convert(found.Elements, l.values.decode)
	}
	return elements, found.GetSize() > 0, err
}

func (l List[T]) pushRequest(elements []T) (*pb.ListPushRequest, error) {
	encoded, err := convert(elements, l.values.encode)
	return &pb.ListPushRequest{Elements: encoded}, cmp.Or(err, checkLength("the elements", len(elements)))
}
