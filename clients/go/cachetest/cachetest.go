// Package cachetest provides an in-memory fake of a cluster, for the tests of programs that use cacheservice.
//
// The real client talks to it, without a network. In a [testing/synctest] bubble, time.Sleep lets entries, leases and
// locks expire at once. The fake passes the same contract tests as a cluster. It has no collections, topics, scans,
// eviction, early refresh, pause after failed loads, access control, namespace settings or limit on the number of
// gradual flushes and of loads beside overdue ones.
package cachetest

import (
	"context"
	"log/slog"
	"math"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"cacheservice"
	driver "cacheservice/driver/v1"
	"cacheservice/internal/spelling"
	pb "cacheservice/v1"
)

// New returns a client of a new, empty fake. Both are closed when the test ends.
func New(t testing.TB) *cacheservice.Client {
	t.Helper()
	client, err := cacheservice.New(NewServer(t).Config())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

// Server is a fake for tests that need several clients, their own configuration, or an outage.
type Server struct {
	listener *bufconn.Listener
	service  *service
}

// NewServer starts an empty fake, which stops when the test ends.
func NewServer(t testing.TB) *Server {
	s := &Server{bufconn.Listen(1 << 20), &service{store: newStore()}}
	server := grpc.NewServer(grpc.MaxRecvMsgSize(4 * maxValueBytes))
	driver.RegisterDriverServiceServer(server, s.service)
	pb.RegisterCacheServiceServer(server, &public{fake: s.service})
	pb.RegisterClusterServiceServer(server, s.service)
	go server.Serve(s.listener)
	t.Cleanup(server.Stop)
	return s
}

// Config returns the configuration of a client of this fake.
func (s *Server) Config() cacheservice.Config {
	dial := func(ctx context.Context, _ string) (net.Conn, error) { return s.listener.DialContext(ctx) }
	return cacheservice.Config{
		Addresses:   []string{"passthrough:///cachetest"},
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial), grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: math.MaxInt64})},
		Logger:      slog.New(slog.DiscardHandler),
	}
}

// SetDown starts or ends an outage, during which calls fail with ErrUnavailable. Entries are kept. As with a real
// cluster, GetOrLoad takes up to a second to notice the end.
func (s *Server) SetDown(down bool) { s.service.down.Store(down) }

var errDown = status.Error(codes.Unavailable, "the fake is down")

type service struct {
	driver.UnimplementedDriverServiceServer
	pb.UnimplementedClusterServiceServer
	store *store
	down  atomic.Bool
}

func (s *service) Describe(context.Context, *pb.DescribeRequest) (*pb.DescribeResponse, error) {
	if s.down.Load() {
		return nil, errDown
	}
	return &pb.DescribeResponse{}, nil
}

func (s *service) Get(ctx context.Context, request *driver.GetRequest) (*driver.GetResponse, error) {
	if s.down.Load() {
		return nil, errDown
	}
	return s.store.wait(ctx, request), nil
}

// public serves the rpcs that the client calls in CacheService.
type public struct {
	pb.UnimplementedCacheServiceServer
	fake *service
}

func (p *public) InvalidateTag(_ context.Context, r *pb.InvalidateTagRequest) (*pb.InvalidateTagResponse, error) {
	if p.fake.down.Load() {
		return nil, errDown
	}
	removed := p.fake.store.invalidate(r.OverSeconds, func(_ string, tags []string) bool {
		return slices.ContainsFunc(tags, func(tag string) bool { return tag == r.Tag || slices.Contains(r.Tags, tag) })
	})
	return &pb.InvalidateTagResponse{Removed: removed}, nil
}

func (p *public) InvalidatePrefix(_ context.Context, r *pb.InvalidatePrefixRequest) (*pb.InvalidatePrefixResponse, error) {
	if p.fake.down.Load() {
		return nil, errDown
	}
	covers, err := parsePattern(r.Prefix)
	if err != nil {
		return nil, err
	}
	return &pb.InvalidatePrefixResponse{Removed: p.fake.store.invalidate(r.OverSeconds, covers)}, nil
}

var markInFilter = regexp.MustCompile(spelling.Mark + `[^:"]+`)

// parsePattern knows prefixes, and of all filters only that for a tenant's keys.
func parsePattern(pattern string) (matcher, error) {
	prefix, filter, hasFilter := strings.Cut(pattern, spelling.Filter)
	mark := markInFilter.FindString(filter)
	if hasFilter && pattern != spelling.MarkedPattern(prefix, mark) {
		return nil, invalid("prefix must be without U+10FF00 and NUL, which begin a filter")
	}
	return func(key string, _ []string) bool {
		if !hasFilter {
			return strings.HasPrefix(key, prefix)
		}
		named := spelling.CallerKey(key)
		return strings.HasPrefix(named, prefix) && spelling.MarkedKey(named, mark) == key
	}, nil
}

func (s *service) Exchange(stream driver.DriverService_ExchangeServer) error {
	if err := stream.SendHeader(metadata.Pairs("cacheservice-clock-ms", strconv.FormatInt(time.Now().UnixMilli(), 10))); err != nil {
		return err
	}
	for {
		request, err := stream.Recv()
		if err != nil || s.down.Load() {
			return nil // Like a node that drains.
		}
		if flat := request.GetFlat(); flat != nil {
			if request, err = asBatch(flat); err != nil {
				return err
			}
		}
		if err := stream.Send(s.exchange(request)); err != nil {
			return err
		}
	}
}

func (s *service) exchange(request *driver.ExchangeRequest) *driver.ExchangeResponse {
	s.store.Lock()
	defer s.store.Unlock()
	response := &driver.ExchangeResponse{BatchId: request.BatchId, ClockMs: uint64(time.Now().UnixMilli())}
	execute := func(row int, operation *driver.KeyOperation) *driver.KeyResult {
		result, err := s.store.execute(operation, request.Attempt.GetRequestId()+uint64(row))
		if err != nil {
			response.Errors = append(response.Errors, &driver.ExchangeError{Index: uint32(row), Status: status.Convert(err).Proto()})
		}
		return result
	}
	if request.DeadlineMs != 0 && request.DeadlineMs < response.ClockMs {
		response.Refused = status.New(codes.DeadlineExceeded, "the batch arrived after its deadline").Proto()
		return response
	}
	switch batch := request.Batch.(type) {
	case *driver.ExchangeRequest_Get:
		columns := &driver.GetResultColumns{}
		for row, key := range batch.Get.Keys {
			found := s.store.get(&driver.GetRequest{Key: key, Lease: batch.Get.Lease, InLoader: batch.Get.InLoader})
			columns.Outcomes, columns.Values = append(columns.Outcomes, found.Outcome), append(columns.Values, found.Value)
			if found.LeaseToken != nil {
				columns.Leases = append(columns.Leases, &driver.LeaseAt{Index: uint32(row), Token: found.LeaseToken, LeaseMs: found.LeaseMs})
			} else if found.Ticket != 0 {
				columns.Tickets = append(columns.Tickets, &driver.TicketAt{Index: uint32(row), Ticket: found.Ticket})
			}
		}
		response.Batch = &driver.ExchangeResponse_Get{Get: columns}
	case *driver.ExchangeRequest_Set:
		columns := &driver.SetResultColumns{}
		for row, key := range batch.Set.Keys {
			set := &driver.SetRequest{Key: key, Value: batch.Set.Values[row], TtlSeconds: float64(batch.Set.TtlMs[row]) / 1_000}
			result := execute(row, &driver.KeyOperation{Operation: &driver.KeyOperation_Set{Set: set}})
			columns.Versions = append(columns.Versions, result.GetSet().GetVersion())
		}
		response.Batch = &driver.ExchangeResponse_Set{Set: columns}
	case *driver.ExchangeRequest_Delete:
		columns := &driver.DeleteResultColumns{}
		for row, key := range batch.Delete.Keys {
			result := execute(row, &driver.KeyOperation{Operation: &driver.KeyOperation_Delete{Delete: &driver.DeleteRequest{Key: key}}})
			columns.Outcomes = append(columns.Outcomes, result.GetDelete().GetOutcome())
		}
		response.Batch = &driver.ExchangeResponse_Delete{Delete: columns}
	case *driver.ExchangeRequest_Operations:
		results := &driver.KeyResults{}
		for row, operation := range batch.Operations.Operations {
			results.Results = append(results.Results, execute(row, operation))
		}
		response.Batch = &driver.ExchangeResponse_Operations{Operations: results}
	default:
		response.Refused = status.Newf(codes.Unimplemented, "the fake does not know %T", batch).Proto()
	}
	return response
}
