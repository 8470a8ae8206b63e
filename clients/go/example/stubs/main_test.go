package main

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"testing"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	pb "cacheservice/v1"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// relay forwards one connection to a node, and returns the number of PINGs that the client has begun.
func relay(listener net.Listener, address string) (pings int) {
	const prefaceBytes, ping, ack = 24, 6, 1
	client, node := must(listener.Accept()), must(net.Dial("tcp", address))
	defer client.Close()
	defer node.Close()
	go io.Copy(client, node)
	sent, header := io.TeeReader(client, node), make([]byte, 9)
	io.CopyN(io.Discard, sent, prefaceBytes)
	for {
		if _, err := io.ReadFull(sent, header); err != nil {
			return pings
		}
		if header[3] == ping && header[4]&ack == 0 {
			pings++
		}
		io.CopyN(io.Discard, sent, int64(header[0])<<16|int64(header[1])<<8|int64(header[2]))
	}
}

type sqlState string

func (s sqlState) Error() string    { return string(s) }
func (s sqlState) SQLState() string { return string(s) }

func newStub(t *testing.T) pb.CacheServiceClient {
	address, _, _ := strings.Cut(os.Getenv("CACHESERVICE_TARGET"), ",")
	if address == "" {
		t.Skip("CACHESERVICE_TARGET is not set")
	}
	conn := must(connect(address, string(must(os.ReadFile("../../../service-config-no-hedging.json")))))
	t.Cleanup(func() { conn.Close() })
	return pb.NewCacheServiceClient(conn)
}

func staleKey(t *testing.T, cache pb.CacheServiceClient) string {
	key := "stubs:" + rand.Text()
	must(cache.Set(t.Context(), &pb.SetRequest{Key: key, Value: []byte("old"), TtlSeconds: 0.001, StaleSeconds: 600}))
	for must(cache.Get(t.Context(), &pb.GetRequest{Key: key})).Outcome == pb.GetOutcome_GET_OUTCOME_HIT {
	}
	return key
}

func TestOnlyAnOutageGetsTheOldValue(t *testing.T) {
	cache := newStub(t)
	closed := must(net.Listen("tcp", "127.0.0.1:0"))
	closed.Close()
	_, refused := net.Dial("tcp", closed.Addr().String())
	busy := must(status.New(codes.Aborted, "").WithDetails(&errdetails.ErrorInfo{Domain: "cacheservice"})).Err()
	for failure, isOutage := range map[error]bool{
		refused: true, busy: true, context.DeadlineExceeded: true, sqlState("57014"): true,
		sql.ErrNoRows: false, io.EOF: false, sqlState("42501"): false,
		status.Error(codes.Unavailable, ""):      true,
		status.Error(codes.PermissionDenied, ""): false,
		status.Error(codes.Aborted, ""):          false,
	} {
		value, _, err := cached(t.Context(), cache, staleKey(t, cache), func(context.Context) ([]byte, bool, error) {
			return nil, false, fmt.Errorf("query: %w", failure)
		})
		if isOutage && string(value) != "old" || !isOutage && !errors.Is(err, failure) {
			t.Errorf("%v: got %q, %v", failure, value, err)
		}
	}
}

func TestAnswerEndsTheStalePeriodEvenIfItsCallerHasGone(t *testing.T) {
	cache := newStub(t)
	for failure, want := range map[error]pb.GetOutcome{
		sql.ErrNoRows: pb.GetOutcome_GET_OUTCOME_MISS, context.Canceled: pb.GetOutcome_GET_OUTCOME_STALE,
	} {
		key := staleKey(t, cache)
		ctx, leave := context.WithCancel(t.Context())
		_, _, err := cached(ctx, cache, key, func(context.Context) ([]byte, bool, error) {
			leave()
			return nil, false, failure
		})
		if got := must(cache.Get(t.Context(), &pb.GetRequest{Key: key})).Outcome; err != failure || got != want {
			t.Errorf("%v: got %v, and then %v", failure, err, got)
		}
	}
}

func TestStaticWindowsEndThePings(t *testing.T) {
	address, _, _ := strings.Cut(os.Getenv("CACHESERVICE_TARGET"), ",")
	if address == "" {
		t.Skip("CACHESERVICE_TARGET is not set")
	}
	loads := 0
	load := func(context.Context) ([]byte, bool, error) { loads++; return []byte("Ada"), true, nil }
	pingsOf := func(connect func(string, string) (*grpc.ClientConn, error)) int {
		listener, pings := must(net.Listen("tcp", "127.0.0.1:0")), make(chan int)
		defer listener.Close()
		go func() { pings <- relay(listener, address) }()
		conn := must(connect(listener.Addr().String(), string(must(os.ReadFile("../../../service-config-no-hedging.json")))))
		for range 100 {
			if value, _, err := cached(t.Context(), pb.NewCacheServiceClient(conn), "stubs:1", load); string(value) != "Ada" {
				t.Fatal(value, err)
			}
		}
		conn.Close()
		return <-pings
	}
	static := pingsOf(connect)
	dynamic := pingsOf(func(target, _ string) (*grpc.ClientConn, error) {
		return grpc.NewClient(target, grpc.WithTransportCredentials(insecure.NewCredentials()))
	})
	t.Logf("100 reads: %d PINGs with static windows, %d by default; %d loads", static, dynamic, loads)
	if static != 0 || dynamic == 0 || loads > 1 {
		t.Fail()
	}
}
