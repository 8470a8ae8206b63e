// Stubs reads a value twice through generated stubs, and loads it once.
//
//	stubs HOST:PORT SERVICE_CONFIG
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health" // Without it, grpc-go skips health checks.
	"google.golang.org/grpc/keepalive"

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
	if token := found.LeaseToken; len(token) > 0 {
		value, exists, err := load(ctx)
		// Others wait for this lease, so end it even if the caller has gone.
		ending, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second)
		defer cancel()
		if err == nil {
			quietly(cache.Set(ending, &pb.SetRequest{Key: key, LeaseToken: token, Value: value, Absent: !exists, TtlSeconds: 300}))
			return value, exists, nil
		}
		release := &pb.ReleaseLeaseRequest{Key: key, LeaseToken: token}
		if ctx.Err() == nil { // A caller that has gone says nothing about the database.
			release.Error = fmt.Sprintf("%T", err)
		}
		quietly(cache.ReleaseLease(ending, release))
		if found.Outcome == pb.GetOutcome_GET_OUTCOME_MISS {
			return nil, false, err
		}
	}
	return found.Value, found.Outcome != pb.GetOutcome_GET_OUTCOME_ABSENT, nil
}

func quietly(_ any, err error) {
	if err != nil {
		log.Print("cache: ", err)
	}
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
