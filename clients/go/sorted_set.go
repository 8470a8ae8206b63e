package cacheservice

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"math"
	"slices"
	"strings"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// SortedSet is a handle for a set whose members are ordered by score, and by their text if scores are equal, such as a
// feed or a leaderboard. Ranks count from 0, from the lowest score or with [HighestFirst]. Ranges of scores include both
// ends, which may be infinite. See [UnsortedSet] and [Write].
type SortedSet[M Member] struct{ handle handle }

// Scored is a member of a [SortedSet].
type Scored[M Member] struct {
	Member M
	Score  float64
}

// MemberEntry is a member of a [SortedSet] with the value that is cached for it, if there is one.
type MemberEntry[M Member, T any] struct {
	Member M
	Value  T
	Found  bool
}

// SortedSet returns a handle for the sorted set at the key, as in client.SortedSet[string]("board").
func (c *Client) SortedSet[M Member](key string) SortedSet[M] {
	return SortedSet[M]{handle{client: c, key: key}}
}

// Add adds members, and updates the scores of existing ones. It also takes [OnlyIf], [KeepHighest] and [KeepLowest].
func (s SortedSet[M]) Add(ctx context.Context, scores map[M]float64, options ...Option) (Write, error) {
	o, err := parseOptions(options, ofCollectionWrites|onlyIf|keepHighest|keepLowest)
	request, invalid := s.addRequest(scores)
	request.Rule, request.KeepHighest, request.KeepLowest = o.rule, o.keepHighest, o.keepLowest
	return s.handle.change(ctx, request, o, err, invalid)
}

// Increment adds delta to a member's score, which starts at 0. It also takes [KeepHighest] and [KeepLowest].
func (s SortedSet[M]) Increment(ctx context.Context, member M, delta float64, options ...Option) (Incremented[float64], error) {
	o, err := parseOptions(options, ofCollectionWrites|keepHighest|keepLowest)
	text, invalid := textOf(member)
	request := &pb.SortedSetIncrementRequest{Member: text, Delta: delta, KeepHighest: o.keepHighest, KeepLowest: o.keepLowest}
	written, response, err := s.handle.write[*pb.SortedSetIncrementResponse](ctx, request, o, err, invalid)
	return Incremented[float64]{written, response.GetScore()}, err
}

// Remove removes members.
func (s SortedSet[M]) Remove(ctx context.Context, members []M, options ...Option) (Write, error) {
	o, err := parseOptions(options, ofCollectionWrites)
	texts, invalid := textsOf(members)
	request := &pb.SortedSetRemoveRequest{Which: &pb.SortedSetRemoveRequest_Members{Members: &pb.Names{Names: texts}}}
	return s.handle.change(ctx, request, o, err, invalid)
}

// RemoveRanks removes count members, or [All], from the rank first on. A long range goes as in [SortedSet.RemoveScores].
func (s SortedSet[M]) RemoveRanks(ctx context.Context, first, count int, options ...Option) (Write, error) {
	o, err := parseOptions(options, ofCollectionWrites|highestFirst)
	if err := cmp.Or(err, checkRange("first", first, 0, math.MaxUint32), checkRange("count", count, 1, All)); err != nil {
		return Write{}, err
	}
	return s.removeRange(ctx, o, count, func(left int) *pb.SortedSetRemoveRequest {
		ranks := &pb.RankRange{First: uint32(first), Count: uint32(min(left, math.MaxInt32))}
		return &pb.SortedSetRemoveRequest{Which: &pb.SortedSetRemoveRequest_Ranks{Ranks: ranks}, HighestFirst: o.has(highestFirst)}
	})
}

// RemoveScores removes the members with scores from low to high. More than 10,000 may take several writes, of which an
// error leaves the earlier ones done. With [IfVersion] or [IdempotencyKey], such a range is [ErrCollectionTooLarge].
func (s SortedSet[M]) RemoveScores(ctx context.Context, low, high float64, options ...Option) (Write, error) {
	o, err := parseOptions(options, ofCollectionWrites)
	if err != nil {
		return Write{}, err
	}
	return s.removeRange(ctx, o, All, func(int) *pb.SortedSetRemoveRequest {
		return &pb.SortedSetRemoveRequest{Which: &pb.SortedSetRemoveRequest_Scores{Scores: &pb.ScoreRange{Min: &low, Max: &high}}}
	})
}

// Range returns 1 to 10,000 members, or [All], from the rank first on.
func (s SortedSet[M]) Range(ctx context.Context, first, count int, options ...Option) ([]Scored[M], error) {
	o, err := parseOptions(options, highestFirst)
	request, invalid := rankRequest(first, count, o.has(highestFirst))
	members, _, err := s.scored(ctx, request, err, invalid)
	return members, err
}

// RangeByScore returns 1 to 10,000 members, or [All], with scores from low to high. It leaves out the first offset.
func (s SortedSet[M]) RangeByScore(ctx context.Context, low, high float64, offset, count int, options ...Option) ([]Scored[M], error) {
	o, err := parseOptions(options, highestFirst)
	limit, invalid := limitOf(count)
	request := scoreRequest(low, high, limit)
	request.Offset, request.HighestFirst, request.Unlimited = uint32(offset), o.has(highestFirst), true
	members, _, err := s.scored(ctx, request, err, invalid, checkRange("offset", offset, 0, math.MaxUint32))
	return members, err
}

// Entries returns 1 to 10,000 members from the rank first on, each with the value that the view has at the key
// prefix + member: a feed with its posts. It begins at the highest score, unless it has [LowestFirst]. A value that
// cannot be decoded is not found.
//
// That is a single call, for which the node collects the values. With tenants, or if the near cache keeps the prefix,
// they come from a second one.
func (s SortedSet[M]) Entries[T any](
	ctx context.Context, values Cache[T], prefix string, first, count int, options ...Option,
) ([]MemberEntry[M, T], error) {
	o, err := parseOptions(options, highestFirst|lowestFirst)
	request, invalid := rankRequest(first, count, !o.has(lowestFirst))
	if prefix != "" {
		prefix, err = strings.Clone(prefix), cmp.Or(err, checkText("prefix", prefix, maxKeyBytes))
	}
	c := values.client
	collects := c.cluster == s.handle.client.cluster && !c.tenants.areUsed() && !c.cluster.near.Covers(prefix)
	if request.WithoutScores = true; collects {
		request.ValuesUnder = &prefix
	}
	found, err := s.handle.read[*driver.SortedSetRangeResponse](ctx, request, err, invalid, checkRange("count", count, 1, maxElements))
	members, err := membersOf[M](found.GetMembers(), err)
	if err != nil {
		return nil, err
	}
	entries, unread := make([]MemberEntry[M, T], len(members)), []string(nil)
	lacks := map[uint32]bool{} // The rows without a value, and whether to ask for it again.
	for _, row := range found.Missing {
		lacks[row] = false
	}
	for _, failure := range found.Errors { // Usually they did not fit into the response.
		lacks[failure.Index] = true
	}
	for i, member := range members {
		entries[i].Member = member
		if isUnread, isLacking := lacks[uint32(i)]; collects && !isLacking {
			value, err := values.decode(found.Values[i])
			entries[i].Value, entries[i].Found = value, err == nil
		} else if key := prefix + found.Members[i]; (isUnread || !collects) && len(key) <= maxKeyBytes {
			unread = append(unread, key)
		}
	}
	if len(unread) == 0 {
		return entries, nil
	}
	others, err := values.GetMany(ctx, unread...)
	for i := range entries {
		if value, ok := others[prefix+found.Members[i]]; ok {
			entries[i].Value, entries[i].Found = value, true
		}
	}
	if failed, ok := err.(KeyErrors); ok {
		err = failed.without(ErrUndecodable)
	}
	return entries, err
}

// GetOrLoad is like [SortedSet.Range]. On a miss, it loads the whole set like [Hash.GetOrLoad].
func (s SortedSet[M]) GetOrLoad(ctx context.Context, first, count int, loader Loader[map[M]float64], options ...Option) ([]Scored[M], error) {
	o, err := parseOptions(options, ofCollectionLoads|highestFirst)
	isDescending := o.has(highestFirst)
	return loadable[map[M]float64, []Scored[M], *pb.SortedSetAddRequest]{
		read: func(ctx context.Context, in handle) ([]Scored[M], bool, error) {
			request, err := rankRequest(first, count, isDescending)
			members, found, err := SortedSet[M]{in}.scored(ctx, request, err)
			return members, found.GetSize() > 0, err
		},
		encode: s.addRequest,
		decode: scoresOf[M],
		narrow: func(scores map[M]float64) []Scored[M] { return window(ranked(scores, isDescending), first, count) },
	}.getOrLoad(ctx, s.handle, loader, o, err)
}

// Iterate yields the members in the order of their text, like [Hash.Iterate], however their scores change.
func (s SortedSet[M]) Iterate(ctx context.Context) iter.Seq2[Scored[M], error] {
	s.handle = s.handle.pinned(ctx)
	return inPages(func(after string) ([]Scored[M], string, error) {
		request := &driver.SortedSetRangeRequest{Which: &driver.SortedSetRangeRequest_After{After: after}, Limit: pageSize}
		members, page, err := s.scored(ctx, request)
		return members, nextAfter(page), err
	})
}

// Scores returns the scores of those of up to 10,000 members that are in the set.
func (s SortedSet[M]) Scores(ctx context.Context, members ...M) (map[M]float64, error) {
	found, err := s.places(ctx, members...)
	scores := make(map[M]float64, len(members))
	for i, place := range found.GetScores() {
		if place.Found {
			scores[members[i]] = place.Score
		}
	}
	return scores, err
}

// Rank returns how many members are before this one, or [ErrCacheMiss] if it is not in the set.
func (s SortedSet[M]) Rank(ctx context.Context, member M, options ...Option) (int, error) {
	o, err := parseOptions(options, highestFirst)
	if err != nil {
		return 0, err
	}
	switch found, err := s.places(ctx, member); {
	case len(found.GetScores()) == 0 || !found.Scores[0].Found:
		return 0, cmp.Or(err, ErrCacheMiss)
	case o.has(highestFirst):
		return int(found.Size - 1 - found.Scores[0].Rank), nil
	default:
		return int(found.Scores[0].Rank), nil
	}
}

// Count returns how many members have scores from low to high.
func (s SortedSet[M]) Count(ctx context.Context, low, high float64) (int, error) {
	found, err := s.handle.read[*driver.SortedSetRangeResponse](ctx, scoreRequest(low, high, 1))
	return int(found.GetMatching()), err
}

// Size returns the number of members.
func (s SortedSet[M]) Size(ctx context.Context) (int, error) {
	found, err := s.handle.read[*driver.SortedSetRangeResponse](ctx, &driver.SortedSetRangeRequest{Limit: 1})
	return int(found.GetSize()), err
}

// removeRange removes up to count members with one write if the node accepts that, and otherwise in slices.
func (s SortedSet[M]) removeRange(ctx context.Context, o *options, count int, rest func(left int) *pb.SortedSetRemoveRequest) (Write, error) {
	pinned := s.handle.pinned(ctx)
	written, err := pinned.change(ctx, rest(count), o)
	if !errors.Is(err, ErrCollectionTooLarge) || o.has(ifVersion|idempotencyKey) {
		return written, err
	}
	for removed := 0; ; {
		request := rest(count - removed)
		request.Limit = pageSize
		written, err = pinned.change(ctx, request, o)
		isLast := written.Removed < pageSize
		if removed += written.Removed; err == ErrConflict && removed > 0 { // The last slice has emptied the set.
			err = nil
		}
		if written.Removed = removed; isLast || removed == count {
			return written, err
		}
	}
}

func (s SortedSet[M]) scored(
	ctx context.Context, request *driver.SortedSetRangeRequest, checks ...error,
) ([]Scored[M], *driver.SortedSetRangeResponse, error) {
	found, err := s.handle.read[*driver.SortedSetRangeResponse](ctx, request, checks...)
	members, err := membersOf[M](found.GetMembers(), err)
	scored := make([]Scored[M], len(members))
	for i, member := range members {
		scored[i] = Scored[M]{member, found.Scores[i]}
	}
	return scored, found, err
}

func (s SortedSet[M]) places(ctx context.Context, members ...M) (*driver.SortedSetScoresResponse, error) {
	texts, err := textsOf(members)
	return s.handle.read[*driver.SortedSetScoresResponse](ctx, &driver.SortedSetScoresRequest{Members: texts}, err)
}

func (SortedSet[M]) addRequest(scores map[M]float64) (*pb.SortedSetAddRequest, error) {
	request := &pb.SortedSetAddRequest{Members: make([]*pb.ScoredMember, 0, len(scores))}
	for member, score := range scores {
		text, err := textOf(member)
		if err != nil {
			return request, err
		}
		request.Members = append(request.Members, &pb.ScoredMember{Member: text, Score: score})
	}
	return request, checkLength("the members", len(scores))
}

// scoresOf reverses addRequest.
func scoresOf[M Member](request *pb.SortedSetAddRequest) (map[M]float64, error) {
	scores := make(map[M]float64, len(request.Members))
	for _, each := range request.Members {
		member, err := memberOf[M](each.Member)
		if err != nil {
			return nil, err
		}
		scores[member] = each.Score
	}
	return scores, nil
}

// ranked orders members as a node does.
func ranked[M Member](scores map[M]float64, isDescending bool) []Scored[M] {
	members, texts := make([]Scored[M], 0, len(scores)), make(map[M]string, len(scores))
	for member, score := range scores {
		members = append(members, Scored[M]{member, score})
		texts[member], _ = textOf(member)
	}
	slices.SortFunc(members, func(a, b Scored[M]) int {
		return cmp.Or(cmp.Compare(a.Score, b.Score), cmp.Compare(texts[a.Member], texts[b.Member]))
	})
	if isDescending {
		slices.Reverse(members)
	}
	return members
}

func rankRequest(first, count int, isDescending bool) (*driver.SortedSetRangeRequest, error) {
	limit, err := limitOf(count)
	request := &driver.SortedSetRangeRequest{Limit: limit, HighestFirst: isDescending, Unlimited: true}
	if first != 0 {
		request.Which = &driver.SortedSetRangeRequest_Ranks{Ranks: &pb.RankRange{First: uint32(first)}}
	}
	return request, cmp.Or(err, checkRange("first", first, 0, math.MaxUint32))
}

func scoreRequest(low, high float64, limit uint32) *driver.SortedSetRangeRequest {
	return &driver.SortedSetRangeRequest{Which: &driver.SortedSetRangeRequest_Scores{Scores: &pb.ScoreRange{Min: &low, Max: &high}}, Limit: limit}
}
