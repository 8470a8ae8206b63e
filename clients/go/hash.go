package cacheservice

import (
	"cmp"
	"context"
	"iter"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// Hash is a map from names to values whose fields are read and written one by one, such as a session. Like all handles
// of collections, it holds no data, is safe for concurrent use, and finds the tenant in each call. See [Write].
type Hash[T any] struct {
	handle handle
	values Cache[T]
}

// A Field is a part of a [Hash].
type Field[T any] struct {
	Name  string
	Value T
}

// Hash returns a handle for the hash at the key, whose values go through this view's codec.
func (c Cache[T]) Hash(key string) Hash[T] { return Hash[T]{handle{client: c.client, key: key}, c} }

// Set writes fields. It also takes [FieldTTL], and [IfAbsent] to write only the fields that the hash lacks.
func (h Hash[T]) Set(ctx context.Context, fields map[string]T, options ...Option) (Write, error) {
	o, err := parseOptions(options, ofCollectionWrites|fieldTTL|ifAbsent)
	request, invalid := h.setRequest(fields)
	request.IfAbsent = o.has(ifAbsent)
	for _, field := range request.Fields {
		field.TtlSeconds = seconds(o.fieldTTL)
	}
	return h.handle.change(ctx, request, o, err, invalid)
}

// Get returns a field's value, or else [ErrCacheMiss] or [ErrUndecodable].
func (h Hash[T]) Get(ctx context.Context, name string) (value T, err error) {
	found, err := h.get(ctx, name)
	if len(found.GetFields()) == 0 {
		return value, cmp.Or(err, ErrCacheMiss)
	}
	return h.values.decode(found.Fields[0].Value)
}

// GetMany returns the values of the named fields that exist. If some cannot be decoded, it returns the rest with
// [KeyErrors].
func (h Hash[T]) GetMany(ctx context.Context, names ...string) (map[string]T, error) {
	if len(names) == 0 {
		return map[string]T{}, nil
	}
	found, err := h.get(ctx, names...)
	if err != nil {
		return nil, err
	}
	return h.decode(found.Fields)
}

// All returns all fields as they are at one moment, within the limits of [All]. Otherwise it is like [Hash.GetMany].
func (h Hash[T]) All(ctx context.Context) (map[string]T, error) {
	fields, _, err := h.all(ctx)
	return fields, err
}

// GetOrLoad is like [Hash.All]. On a miss, one caller in all processes loads up to 10,000 fields, by the rules of
// [Cache.GetOrLoad]. It takes [TTL], which also holds for an empty result, and [Tags].
func (h Hash[T]) GetOrLoad(ctx context.Context, loader Loader[map[string]T], options ...Option) (map[string]T, error) {
	o, err := parseOptions(options, ofCollectionLoads)
	return loadable[map[string]T, map[string]T, *pb.HashSetRequest]{
		read: func(ctx context.Context, in handle) (map[string]T, bool, error) {
			return Hash[T]{in, h.values}.all(ctx)
		},
		encode: h.setRequest,
		decode: func(r *pb.HashSetRequest) (map[string]T, error) { return h.decode(r.Fields) },
		narrow: func(fields map[string]T) map[string]T { return fields },
	}.getOrLoad(ctx, h.handle, loader, o, err)
}

// Iterate yields the fields in the order of their names, and reads a page at a time. Each field that stays in the hash
// meanwhile comes once. An error is the last item.
func (h Hash[T]) Iterate(ctx context.Context) iter.Seq2[Field[T], error] {
	pinned := h.handle.pinned(ctx)
	return inPages(func(after string) ([]Field[T], string, error) {
		page, err := pinned.read[*driver.HashGetResponse](ctx, &driver.HashGetRequest{After: after, Limit: pageSize})
		fields, undecodable := convert(page.GetFields(), func(field *pb.HashField) (Field[T], error) {
			value, err := h.values.decode(field.Value)
			return Field[T]{field.Name, value}, err
		})
		return fields, page.GetNext(), cmp.Or(err, undecodable)
	})
}

// Increment adds delta to a counter, which starts at 0 or [Initial]. It fails with [ErrNotACounter] if the field's
// value is not a decimal int64.
func (h Hash[T]) Increment(ctx context.Context, name string, delta int64, options ...Option) (Incremented[int64], error) {
	o, err := parseOptions(options, ofCollectionWrites|initial)
	name, invalid := textOf(name)
	request := &pb.HashIncrementRequest{Name: name, Delta: delta, Initial: o.initial}
	written, response, err := h.handle.write[*pb.HashIncrementResponse](ctx, request, o, err, invalid)
	return Incremented[int64]{written, response.GetValue()}, err
}

// Remove removes fields.
func (h Hash[T]) Remove(ctx context.Context, names []string, options ...Option) (Write, error) {
	o, err := parseOptions(options, ofCollectionWrites)
	names, invalid := textsOf(names)
	return h.handle.change(ctx, &pb.HashRemoveRequest{Names: names}, o, err, invalid)
}

// Size returns the number of fields.
func (h Hash[T]) Size(ctx context.Context) (int, error) {
	found, err := h.get(ctx, "size", "length") // Any two names will do. The flat response for one has no size.
	return int(found.GetSize()), err
}

func (h Hash[T]) get(ctx context.Context, names ...string) (*driver.HashGetResponse, error) {
	texts, err := textsOf(names)
	return h.handle.read[*driver.HashGetResponse](ctx, &driver.HashGetRequest{Names: texts}, err)
}

func (h Hash[T]) all(ctx context.Context) (fields map[string]T, exists bool, err error) {
	found, err := h.get(ctx)
	if err == nil {
		fields, err = h.decode(found.Fields)
	}
	return fields, found.GetSize() > 0, err
}

func (h Hash[T]) setRequest(fields map[string]T) (*pb.HashSetRequest, error) {
	request := &pb.HashSetRequest{Fields: make([]*pb.HashField, 0, len(fields))}
	for name, value := range fields {
		name, invalid := textOf(name)
		data, err := h.values.encode(value)
		if err := cmp.Or(invalid, err); err != nil {
			return request, err
		}
		request.Fields = append(request.Fields, &pb.HashField{Name: name, Value: data})
	}
	return request, checkLength("the fields", len(fields))
}

func (h Hash[T]) decode(fields []*pb.HashField) (map[string]T, error) {
	values, failed := make(map[string]T, len(fields)), KeyErrors{}
	for _, field := range fields {
		if value, err := h.values.decode(field.Value); err == nil {
			values[field.Name] = value
		} else {
			failed[field.Name] = err
		}
	}
	return values, failed.orNil()
}
