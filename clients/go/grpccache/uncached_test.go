package grpccache

import (
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"cacheservice"
	"cacheservice/cachetest"
	pb "cacheservice/internal/conformance/v1"
	"cacheservice/internal/uncached/warnings"
)

func TestCallsThatKeepBypassingTheCacheAreLogged(t *testing.T) {
	bypassed := &CachePolicy{Key: "stock:{id}", Ignore: []string{"locale", "filters", "heeds"}, Public: true, TtlSeconds: 60, Bypass: []string{"locale"}}
	for name, c := range map[string]struct {
		method   string
		option   Option
		response any
		err      error
		want     string
	}{
		"no tenant":    {"Get", TenantHeader("tenant"), &pb.Answer{}, nil, "[product no_tenant]"},
		"no header":    {"Search", Files(), &pb.Answer{}, nil, "[search closure]"},
		"nil response": {"Get", Files(), nil, nil, "[product unstorable]"},
		"failure":      {"Search", Files(), nil, status.Error(codes.PermissionDenied, ""), "[]"},
		"declined":     {"Stock", Cache("conformance.Catalog.Stock", bypassed), &pb.Answer{}, nil, "[]"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				fake, log := cachetest.NewServer(t), new(warnings.Log)
				config := fake.Config()
				config.Logger = slog.New(log)
				client := must(cacheservice.New(config))
				defer client.Close()
				f := fixture{t, must(New(client, Files(catalogFile), c.option)), fake, client}
				defer f.Close()
				for range 40 {
					f.call(t.Context(), c.method, ending(c.response, c.err))
				}
				equal(t, fmt.Sprint(log.All()), c.want)
			})
		})
	}
}
