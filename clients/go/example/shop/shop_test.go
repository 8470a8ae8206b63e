package shop

import (
	"context"
	"errors"
	"net"
	"strconv"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"cacheservice/cachetest"
	shopv1 "cacheservice/example/shop/v1"
)

type catalog struct {
	shopv1.UnimplementedCatalogServer
	queries atomic.Int32
}

func (c *catalog) GetProduct(context.Context, *shopv1.GetProductRequest) (*shopv1.Product, error) {
	return &shopv1.Product{Name: strconv.Itoa(int(c.queries.Add(1)))}, nil
}

func TestAProductIsCachedUntilItIsForgotten(t *testing.T) {
	check := func(err error) {
		if t.Helper(); err != nil {
			t.Fatal(err)
		}
	}
	client, id := cachetest.New(t), "50%"
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	go serve(t.Context(), listener, client, &catalog{}, func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		return next(ctx, request)
	})
	conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)
	defer conn.Close()
	for _, want := range []string{"1", "2"} {
		for range 2 {
			product, err := shopv1.NewCatalogClient(conn).GetProduct(t.Context(), &shopv1.GetProductRequest{Id: id})
			if check(err); product.Name != want {
				t.Fatalf("got the result of query %s, want %s", product.Name, want)
			}
		}
		check(forget(t.Context(), client, id))
	}

	caching, err := withPolicyInCode(client)
	check(err)
	info := &grpc.UnaryServerInfo{FullMethod: shopv1.Catalog_GetProduct_FullMethodName}
	for _, failure := range []error{nil, errors.New("it was not cached")} {
		_, err = caching.Unary(t.Context(), &shopv1.GetProductRequest{Id: id}, info, func(context.Context, any) (any, error) {
			return &shopv1.Product{}, failure
		})
		check(err)
	}
}
