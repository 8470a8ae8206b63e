package shop

import (
	"context"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"cacheservice"
	"cacheservice/cachetest"
	shopv1 "cacheservice/example/shop/v1"
	"cacheservice/grpccache"
)

func serveTenants(ctx context.Context, listener net.Listener, client *cacheservice.Client, authentication grpc.UnaryServerInterceptor) error {
	caching, err := grpccache.New(client, grpccache.Files(shopv1.File_shop_proto), grpccache.TenantHeader("x-tenant"))
	if err != nil {
		return err
	}
	defer caching.Close()
	server := grpc.NewServer(grpc.ChainUnaryInterceptor(authentication, caching.Unary))
	shopv1.RegisterCatalogServer(server, &catalog{})
	defer context.AfterFunc(ctx, server.GracefulStop)()
	return server.Serve(listener)
}

func TestTheTenantIsTheOneThatAuthenticationHasSet(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	tenants := map[string]string{"ann": "acme", "al": "acme", "gus": "globex"}
	go serveTenants(t.Context(), listener, cachetest.New(t), func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		headers, _ := metadata.FromIncomingContext(ctx)
		headers.Set("x-tenant", tenants[headers["authorization"][0]])
		return next(metadata.NewIncomingContext(ctx, headers), request)
	})
	conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for _, call := range []struct{ user, query string }{{"ann", "1"}, {"gus", "2"}, {"al", "1"}, {"gus", "2"}} {
		ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", call.user, "x-tenant", "acme")
		product, err := shopv1.NewCatalogClient(conn).GetProduct(ctx, &shopv1.GetProductRequest{Id: "7"})
		if product.GetName() != call.query {
			t.Fatalf("%s got %v, %v, want the result of query %s", call.user, product, err, call.query)
		}
	}
}
