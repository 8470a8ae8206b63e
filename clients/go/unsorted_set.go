package cacheservice

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// UnsortedSet is a handle for a set of unique members, such as followers. See [Hash] and [Write]. A read fails with
// [ErrUndecodable] if a member was written as another type.
type UnsortedSet[M Member] struct{ handle handle }

// UnsortedSet returns a handle for the set at the key, as in client.UnsortedSet[int64]("followers:1").
func (c *Client) UnsortedSet[M Member](key string) UnsortedSet[M] {
	return UnsortedSet[M]{handle{client: c, key: key}}
}

// Add adds members.
func (s UnsortedSet[M]) Add(ctx context.Context, members []M, options ...Option) (Write, error) {
	o, err := parseOptions(options, ofCollectionWrites)
	request, invalid := s.addRequest(members)
	return s.handle.change(ctx, request, o, err, invalid)
}

// Remove removes members.
func (s UnsortedSet[M]) Remove(ctx context.Context, members []M, options ...Option) (Write, error) {
	o, err := parseOptions(options, ofCollectionWrites)
	texts, invalid := textsOf(members)
	return s.handle.change(ctx, &pb.SetRemoveRequest{Members: texts}, o, err, invalid)
}

// Contains reports whether the member is in the set.
func (s UnsortedSet[M]) Contains(ctx context.Context, member M) (bool, error) {
	found, err := s.ContainsMany(ctx, member)
	return len(found) > 0, err
}

// ContainsMany returns those of up to 10,000 members that are in the set, in their given order.
func (s UnsortedSet[M]) ContainsMany(ctx context.Context, members ...M) (contained []M, err error) {
	if len(members) == 0 {
		return nil, nil
	}
	texts, err := textsOf(members)
	response, err := s.handle.read[*driver.SetContainsResponse](ctx, &driver.SetContainsRequest{Members: texts}, err)
	for i, isFound := range response.GetFound() {
		if isFound {
			contained = append(contained, members[i])
		}
	}
	return contained, err
}

// Members returns all members, however many, in no particular order. It reads pages of up to 10,000, so members that
// come or go meanwhile may be missing or included.
func (s UnsortedSet[M]) Members(ctx context.Context) ([]M, error) {
	return membersOf[M](allTexts(ctx, s.handle.pinned(ctx)))
}

// GetOrLoad is like [UnsortedSet.Members]. On a miss, it loads the set like [Hash.GetOrLoad].
func (s UnsortedSet[M]) GetOrLoad(ctx context.Context, loader Loader[[]M], options ...Option) ([]M, error) {
	o, err := parseOptions(options, ofCollectionLoads)
	return loadable[[]M, []M, *pb.SetAddRequest]{
		read: func(ctx context.Context, in handle) ([]M, bool, error) {
			members, err := membersOf[M](allTexts(ctx, in))
			return members, len(members) > 0, err
		},
		encode: s.addRequest,
		decode: func(r *pb.SetAddRequest) ([]M, error) { return membersOf[M](r.Members, nil) },
		narrow: distinct[M],
	}.getOrLoad(ctx, s.handle, loader, o, err)
}

// Iterate yields the members in the order of their text, like [Hash.Iterate].
func (s UnsortedSet[M]) Iterate(ctx context.Context) iter.Seq2[M, error] {
	pinned := s.handle.pinned(ctx)
	return inPages(func(after string) ([]M, string, error) {
		page, err := pinned.read[*driver.SetMembersResponse](ctx, &driver.SetMembersRequest{After: after, Limit: pageSize})
		members, err := membersOf[M](page.GetMembers(), err)
		return members, nextAfter(page), err
	})
}

// Random returns up to count different members, chosen at random.
func (s UnsortedSet[M]) Random(ctx context.Context, count int) ([]M, error) {
	request := &driver.SetMembersRequest{Limit: uint32(count), AtRandom: true}
	found, err := s.handle.read[*driver.SetMembersResponse](ctx, request, checkRange("count", count, 1, maxElements))
	return membersOf[M](found.GetMembers(), err)
}

// Union returns the members that are in this set or in any of the sets at the keys.
//
// All keys need the same hash tag, such as {user:1}:liked and {user:1}:read, so that one node has them. The limit is 100
// keys. Large sets are combined here, from their pages, and not at one moment.
func (s UnsortedSet[M]) Union(ctx context.Context, keys ...string) ([]M, error) {
	return membersOf[M](combine(ctx, s.handle.pinned(ctx), keys, pb.SetCombination_SET_COMBINATION_ANY))
}

// Intersection returns the members that are in this set and in all the sets at the keys; see [UnsortedSet.Union].
func (s UnsortedSet[M]) Intersection(ctx context.Context, keys ...string) ([]M, error) {
	return membersOf[M](combine(ctx, s.handle.pinned(ctx), keys, pb.SetCombination_SET_COMBINATION_ALL))
}

// Size returns the number of members.
func (s UnsortedSet[M]) Size(ctx context.Context) (int, error) {
	found, err := s.handle.read[*driver.SetMembersResponse](ctx, &driver.SetMembersRequest{Limit: 1})
	return int(found.GetSize()), err
}

func (UnsortedSet[M]) addRequest(members []M) (*pb.SetAddRequest, error) {
	texts, err := textsOf(members)
	return &pb.SetAddRequest{Members: texts}, err
}

// distinct returns the items once each, in their order.
func distinct[T comparable](items []T) []T {
	seen := make(map[T]bool, len(items))
	return slices.DeleteFunc(slices.Clone(items), func(item T) (isRepeated bool) {
		isRepeated, seen[item] = seen[item], true
		return isRepeated
	})
}

// nextAfter returns where the next page of members begins, or "" at the end.
func nextAfter(page interface {
	GetMembers() []string
	GetHasMore() bool
}) string {
	if members := page.GetMembers(); page.GetHasMore() {
		return members[len(members)-1]
	}
	return ""
}

// allTexts returns the members of all pages, or none if the set disappears meanwhile.
func allTexts(ctx context.Context, h handle) (texts []string, err error) {
	for after := ""; ; {
		page, err := h.read[*driver.SetMembersResponse](ctx, &driver.SetMembersRequest{After: after})
		if page.GetSize() == 0 {
			return nil, err
		}
		if texts, after = append(texts, page.Members...), nextAfter(page); after == "" {
			return texts, nil
		}
	}
}

func combine(ctx context.Context, h handle, others []string, how pb.SetCombination) ([]string, error) {
	keys := append([]string{h.key}, others...)
	stored, err := h.client.readKeys(ctx, *h.scope, keys)
	if err != nil || len(stored) == 0 || len(stored) < len(keys) && how == pb.SetCombination_SET_COMBINATION_ALL {
		return nil, err
	}
	sets := make([]UnsortedSet[string], len(stored))
	for i, key := range stored {
		sets[i].handle = handle{client: h.client, key: key, scope: &Scope{}}
		err = cmp.Or(err, checkText("key", key, maxKeyBytes))
	}
	stored, invalid := textsOf(stored)
	found, err := sets[0].handle.read[*pb.SetCombineResponse](ctx, &pb.SetCombineRequest{Keys: stored, Combination: how}, err, invalid)
	switch {
	case !found.GetHasMore() && !errors.Is(err, ErrCollectionTooLarge):
		return found.GetMembers(), err
	case how == pb.SetCombination_SET_COMBINATION_ALL:
		return intersectHere(ctx, sets)
	}
	all, err := convert(sets, func(set UnsortedSet[string]) ([]string, error) { return set.Members(ctx) })
	return distinct(slices.Concat(all...)), err
}

// intersectHere reads the smallest set, and looks for its members in the others.
func intersectHere(ctx context.Context, sets []UnsortedSet[string]) ([]string, error) {
	sizes, err := convert(sets, func(set UnsortedSet[string]) (int, error) { return set.Size(ctx) })
	if err != nil {
		return nil, err
	}
	smallest := slices.Index(sizes, slices.Min(sizes))
	texts, err := sets[smallest].Members(ctx)
	for i := 0; i < len(sets) && err == nil; i++ {
		if i != smallest {
			var kept [][]string
			kept, err = convert(slices.Collect(slices.Chunk(texts, pageSize)), func(page []string) ([]string, error) {
				return sets[i].ContainsMany(ctx, page...)
			})
			texts = slices.Concat(kept...)
		}
	}
	return texts, err
}
