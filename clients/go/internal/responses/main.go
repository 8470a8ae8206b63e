// Responses is the server under test for clients/conformance/responses, whose README describes it.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"cacheservice"
	"cacheservice/grpccache"
	pb "cacheservice/internal/conformance/v1"
)

func main() {
	client := must(cacheservice.New(cacheservice.Config{Addresses: os.Args[1:2], Timeout: 40 * time.Second}))
	defer client.Close()
	stock := &grpccache.CachePolicy{Key: "stock:{id}", Ignore: []string{"locale", "filters", "heeds"}, Public: true, TtlSeconds: 3_600}
	caching := must(grpccache.New(client, grpccache.Files(pb.File_clients_conformance_responses_catalog_proto),
		grpccache.Cache("conformance.Catalog.Stock", stock)))
	defer caching.Close()
	must(cacheservice.Key("stock:{id}:reserved", 1))
	origin := pb.NewOriginClient(must(grpc.NewClient(os.Args[2], grpc.WithTransportCredentials(insecure.NewCredentials()))))
	// All methods have the same handler, so the last interceptor stands for it.
	server := grpc.NewServer(grpc.ChainUnaryInterceptor(authenticate, caching.Unary,
		func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, _ grpc.UnaryHandler) (any, error) {
			return handle(ctx, origin, request.(*pb.Ask))
		}))
	defer server.Stop()
	pb.RegisterCatalogServer(server, pb.UnimplementedCatalogServer{})
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(listener)
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	io.Copy(io.Discard, os.Stdin)
}

func authenticate(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	headers, _ := metadata.FromIncomingContext(ctx)
	if user := headers.Get("x-verified"); len(user) > 0 {
		if headers.Delete("authorization"); user[0] != "" {
			headers.Set("authorization", user[0])
		}
		ctx = metadata.NewIncomingContext(ctx, headers)
	}
	return next(ctx, request)
}

func handle(ctx context.Context, origin pb.OriginClient, request *pb.Ask) (*pb.Answer, error) {
	if !request.Heeds {
		ctx = context.WithoutCancel(ctx)
	}
	ending, err := origin.Handle(ctx, request)
	if err != nil {
		return &pb.Answer{Text: "incomplete"}, nil
	}
	if len(ending.Headers) > 0 {
		grpc.SendHeader(ctx, metadata.New(ending.Headers))
	}
	grpc.SetTrailer(ctx, metadata.New(ending.Trailers))
	err = status.Error(codes.Code(ending.Code), ending.Details)
	switch ending.Way {
	case pb.Ending_WAY_THROW:
		return nil, errors.New(ending.Details)
	case pb.Ending_WAY_ABORT:
		return nil, err
	}
	return &pb.Answer{Text: ending.Text}, err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
