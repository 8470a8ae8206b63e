// Package shop has the samples of docs/guides/grpc-services.md.
package shop

import (
	"context"
	"net"

	"google.golang.org/grpc"

	"cacheservice"
	shopv1 "cacheservice/example/shop/v1"
	"cacheservice/grpccache"
)

// serve runs the catalog, with the policies of shop.proto, until the context ends.
func serve(ctx context.Context, listener net.Listener, client *cacheservice.Client, catalog shopv1.CatalogServer, authentication grpc.UnaryServerInterceptor) error {
	caching, err := grpccache.New(client, grpccache.Files(shopv1.File_shop_proto))
	if err != nil {
		return err
	}
	defer caching.Close()
	server := grpc.NewServer(grpc.ChainUnaryInterceptor(authentication, caching.Unary))
	shopv1.RegisterCatalogServer(server, catalog)
	defer context.AfterFunc(ctx, server.GracefulStop)()
	return server.Serve(listener)
}

// withPolicyInCode is for a proto file without options.
func withPolicyInCode(client *cacheservice.Client) (*grpccache.Interceptor, error) {
	policy := &grpccache.CachePolicy{Key: "product:{id}", Public: true, TtlSeconds: 3600}
	caching, err := grpccache.New(client, grpccache.Files(shopv1.File_shop_proto),
		grpccache.Cache("shop.Catalog.GetProduct", policy))
	return caching, err
}

// forget removes a product's response from outside the service.
func forget(ctx context.Context, client *cacheservice.Client, id string) error {
	key, err := cacheservice.Key("product:{id}", id)
	if err != nil {
		return err
	}
	_, err = client.Delete(ctx, key)
	return err
}
