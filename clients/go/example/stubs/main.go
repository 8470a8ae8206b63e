// Stubs reads a value twice through generated stubs, and loads it once.
//
//	stubs HOST:PORT SERVICE_CONFIG
package main

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"regexp"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health" // Without it, grpc-go skips health checks.
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	pb "cacheservice/v1"
)

func connect(hostAndPort, serviceConfig string) (*grpc.ClientConn, error) {
	return grpc.NewClient("dns:///"+hostAndPort,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(serviceConfig),
		grpc.WithDisableServiceConfig(), // Only the one from DNS.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(32<<20)),
		grpc.WithStaticStreamWindowSize(8<<20),
		grpc.WithStaticConnWindowSize(32<<20),
	)
}

// A loader returns a row's value, and whether the row exists.
type loader func(context.Context) ([]byte, bool, error)

func cached(ctx context.Context, cache pb.CacheServiceClient, key string, load loader) ([]byte, bool, error) {
	reading, cancel := context.WithTimeout(ctx, 15*time.Second)
	defer cancel()
	found, err := cache.GetOrLease(reading, &pb.GetOrLeaseRequest{Key: key})
	if err != nil {
		return nil, false, err
	}
	token := found.LeaseToken
	if len(token) == 0 {
		return found.Value, found.Outcome != pb.GetOutcome_GET_OUTCOME_ABSENT, nil
	}
	value, exists, err := load(ctx)
	// Others wait for this lease, so end it even if the caller has gone.
	ending, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second)
	defer cancel()
	if err == nil {
		quietly(cache.Set(ending, &pb.SetRequest{Key: key, LeaseToken: token, Value: value, Absent: !exists, TtlSeconds: 300}))
		return value, exists, nil
	}
	release := &pb.ReleaseLeaseRequest{Key: key, LeaseToken: token}
	// Unless it is an answer, the error may only mean that the caller has gone.
	if kind := kindOf(err); kind == pb.ErrorKind_ERROR_KIND_ANSWER || ctx.Err() == nil {
		release.Error, release.ErrorKind = fmt.Sprintf("%T", err), kind
	}
	if old := quietly(cache.ReleaseLease(ending, release)).GetFallback(); old != nil && release.Error != "" {
		return old.Value, old.Outcome != pb.GetOutcome_GET_OUTCOME_ABSENT, nil
	}
	return nil, false, err
}

func quietly[T any](response T, err error) T {
	if err != nil {
		log.Print("cache: ", err)
	}
	return response
}

// kindOf says what a loader's error means. Add the errors of your own database driver and HTTP client.
func kindOf(err error) pb.ErrorKind {
	if failure, ok := status.FromError(err); ok {
		return kindOfStatus(failure)
	}
	if errors.Is(err, sql.ErrNoRows) {
		return pb.ErrorKind_ERROR_KIND_ANSWER
	}
	var network *net.OpError
	var database interface{ SQLState() string }
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, driver.ErrBadConn) || errors.As(err, &network) ||
		errors.As(err, &database) && operational.MatchString(database.SQLState()) {
		return pb.ErrorKind_ERROR_KIND_OUTAGE
	}
	return pb.ErrorKind_ERROR_KIND_OTHER
}

// operational matches the SQLSTATEs of lost connections, exhausted resources, and cancelled statements.
var operational = regexp.MustCompile(`^(08|53|57)`)

func kindOfStatus(failure *status.Status) pb.ErrorKind {
	switch failure.Code() {
	case codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted:
		return pb.ErrorKind_ERROR_KIND_OUTAGE
	case codes.Unknown, codes.Internal, codes.Canceled, codes.DataLoss:
		return pb.ErrorKind_ERROR_KIND_OTHER
	case codes.Aborted:
		for _, detail := range failure.Details() {
			if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "cacheservice" && info.Metadata["error_kind"] == "" {
				return pb.ErrorKind_ERROR_KIND_OUTAGE // The cache has refused a nested load.
			}
		}
		return pb.ErrorKind_ERROR_KIND_OTHER
	}
	return pb.ErrorKind_ERROR_KIND_ANSWER
}

func query(context.Context) ([]byte, bool, error) {
	fmt.Println("querying the database")
	return []byte("Ada"), true, nil
}

func main() {
	config, err := os.ReadFile(os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	conn, err := connect(os.Args[1], string(config))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	for range 2 {
		value, _, err := cached(context.Background(), pb.NewCacheServiceClient(conn), "user:1", query)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(string(value))
	}
}
