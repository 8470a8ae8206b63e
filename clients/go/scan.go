package cacheservice

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/spelling"
	pb "cacheservice/v1"
)

const scanPatience = 10 * time.Second // For which a scan asks an overloaded node again for one page.

// EntryInfo describes an entry in a [Cache.Scan].
type EntryInfo[T any] struct {
	Key        string
	Value      T
	HasValue   bool // False without WithValues, and for an absence, a collection or an undecodable value.
	Version    uint64
	Size       int           // In bytes: of the value as it was sent, or of a collection in the node's memory.
	HeldSize   int           // Of the value in the node's memory, where it may be compressed.
	TTL        time.Duration // Until it expires; 0 if it never does, or has.
	Expired    time.Duration // Since it has expired, if it is kept to be served stale.
	Age        time.Duration
	Tags       []string
	Absent     bool   // It records that the origin has no value.
	Collection string // "hash", "list", "set" or "sorted_set", if it is one.
	Elements   int    // Of a collection.
}

// WithValues makes [Cache.Scan] read the values too.
func WithValues() Option { return func(o *options) { o.given |= withValues } }

// Scan yields the entries whose keys start with the prefix, in no particular order, and reads a page at a time. An entry
// that exists during the whole scan is listed, even if nodes fail or join; it may then be listed twice.
//
// An error is the last item. If no replica could stand in for a node, that is an [ErrUnavailable] after all other entries.
func (c Cache[T]) Scan(ctx context.Context, prefix string, options ...Option) iter.Seq2[EntryInfo[T], error] {
	o, invalidOption := parseOptions(options, withValues)
	scope := c.client.scope(ctx)
	stored, invalidPrefix := scope.scanPrefix(prefix)
	if !utf8.ValidString(prefix) {
		invalidPrefix = invalid("prefix", "UTF-8", prefix)
	}
	return inPages(func(token string) (entries []EntryInfo[T], next string, err error) {
		if err := cmp.Or(invalidOption, invalidPrefix); err != nil {
			return nil, "", err
		}
		page, err := c.client.cluster.scanPage(ctx, &pb.ScanRequest{Prefix: stored, PageSize: pageSize, PageToken: token, IncludeValues: o.has(withValues)})
		entries = make([]EntryInfo[T], 0, len(page.GetEntries()))
		for _, each := range page.GetEntries() {
			if key := scope.callerKey(each.Key); scope.owns(each.Key, prefix) && strings.HasPrefix(key, prefix) {
				entries = append(entries, c.entryInfo(scope, key, each))
			}
		}
		if page.GetNextPageToken() == "" && len(page.GetUnreachable()) > 0 {
			err = kind(codes.Unavailable, "", "the scan lacks the entries of "+strings.Join(page.Unreachable, ", "))
		}
		return entries, page.GetNextPageToken(), err
	})
}

func (c *cluster) scanPage(ctx context.Context, request *pb.ScanRequest) (page *driver.ScanResponse, err error) {
	ctx, span := startSpan(ctx, "scan")
	defer span.end(&err)
	for began := time.Now(); ; {
		err = c.unary(ctx, request.Prefix, 0, func(ctx context.Context, n *node) (err error) {
			page, err = driver.NewDriverServiceClient(n.conn).Scan(ctx, request)
			return err
		})
		if !errors.Is(err, ErrOverloaded) || time.Since(began) > scanPatience || !sleep(ctx, overloadPause(err)) {
			return page, err
		}
	}
}

func (c Cache[T]) entryInfo(scope Scope, key string, e *driver.EntryInfo) EntryInfo[T] {
	info := EntryInfo[T]{
		Key: key, Version: e.Version, Size: int(e.ValueBytes), HeldSize: int(e.HeldBytes),
		TTL: duration(e.TtlSeconds), Expired: duration(e.ExpiredSeconds), Age: duration(e.AgeSeconds),
		Tags: e.Tags, Absent: e.Absent, Collection: e.Collection, Elements: int(e.ElementCount),
	}
	for i := 0; i < len(e.Tags) && scope.tenant != nil; i++ {
		info.Tags[i] = spelling.CallerTag(e.Tags[i])
	}
	if e.Value != nil && !e.Absent && e.Collection == "" {
		value, err := c.decode(e.Value)
		info.Value, info.HasValue = value, err == nil
	}
	return info
}
