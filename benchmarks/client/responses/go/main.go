// Responses serves ../shop.proto with our interceptor (-cache), or with hand-written cache-aside (-valkey). It prints
// its port, and exits at the end of its input. With -call, it is the caller instead, and prints latencies as JSON.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"cacheservice"
	"cacheservice/grpccache"
	pb "responses/v1"
)

var (
	cache   = flag.String("cache", "", "serve with the interceptor, and this node")
	valkey  = flag.String("valkey", "", "serve with cache-aside, and this Valkey")
	ttl     = flag.Float64("ttl", 3_600, "the time to live, in seconds")
	queryMs = flag.Float64("query-ms", 0, "how long a query takes")
	size    = flag.Int("bytes", 500, "the length of a product's description")
	target  = flag.String("call", "", "call the server at this address")
	calls   = flag.Int("n", 10_000, "the number of sequential calls that are timed")
)

type catalog struct {
	pb.UnimplementedCatalogServer
	queries atomic.Int64
}

func (c *catalog) GetProduct(_ context.Context, request *pb.GetProductRequest) (*pb.Product, error) {
	c.queries.Add(1)
	time.Sleep(time.Duration(*queryMs * float64(time.Millisecond)))
	return &pb.Product{Id: request.Id, Name: "Teapot", Description: strings.Repeat("x", *size)}, nil
}

func (c *catalog) CountQueries(context.Context, *pb.GetProductRequest) (*pb.Product, error) {
	return &pb.Product{Queries: c.queries.Load()}, nil
}

type cacheAside struct {
	catalog
	valkey *redis.Client
}

func (c *cacheAside) GetProduct(ctx context.Context, request *pb.GetProductRequest) (*pb.Product, error) {
	key := "product:" + request.Id
	if data, err := c.valkey.Get(ctx, key).Bytes(); err == nil {
		product := &pb.Product{}
		return product, proto.Unmarshal(data, product)
	} else if !errors.Is(err, redis.Nil) {
		return nil, err
	}
	product := must(c.catalog.GetProduct(ctx, request))
	return product, c.valkey.Set(ctx, key, must(proto.Marshal(product)), time.Duration(*ttl*float64(time.Second))).Err()
}

func main() {
	switch flag.Parse(); {
	case *target != "":
		call()
	case *valkey != "":
		serve(&cacheAside{valkey: redis.NewClient(&redis.Options{Addr: *valkey})})
	default:
		client := must(cacheservice.New(cacheservice.Config{Addresses: strings.Split(*cache, ",")}))
		defer client.Close()
		policy := &grpccache.CachePolicy{Key: "product:{id}", Public: true, TtlSeconds: *ttl}
		caching := must(grpccache.New(client, grpccache.Files(pb.File_shop_proto), grpccache.Cache("shop.Catalog.GetProduct", policy)))
		defer caching.Close()
		serve(&catalog{}, grpc.UnaryInterceptor(caching.Unary))
	}
}

func serve(service pb.CatalogServer, options ...grpc.ServerOption) {
	server, listener := grpc.NewServer(options...), must(net.Listen("tcp", "127.0.0.1:0"))
	defer server.Stop()
	pb.RegisterCatalogServer(server, service)
	go server.Serve(listener)
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	io.Copy(io.Discard, os.Stdin)
}

func call() {
	const warmUp = 1_000
	stub := pb.NewCatalogClient(must(grpc.NewClient(*target, grpc.WithTransportCredentials(insecure.NewCredentials()))))
	times := make([]float64, warmUp+*calls)
	for i := range times {
		began := time.Now()
		must(stub.GetProduct(context.Background(), &pb.GetProductRequest{Id: "42"}))
		times[i] = time.Since(began).Seconds() * 1e6
	}
	times = times[warmUp:]
	slices.Sort(times)
	fmt.Printf(`{"median_us": %.1f, "p99_us": %.1f}`+"\n", times[len(times)/2], times[len(times)*99/100])
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
