package grpccache

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"

	"cacheservice"
	pb "cacheservice/internal/conformance/v1"
)

func TestTheClientsNearCacheServesResponsesUntilTheyAreInvalidated(t *testing.T) {
	addresses := os.Getenv("CACHESERVICE_TARGET")
	if addresses == "" {
		t.Skip("set CACHESERVICE_TARGET to the addresses of a cluster")
	}
	client := must(cacheservice.New(cacheservice.Config{
		Addresses: strings.Split(addresses, ","), Timeout: 30 * time.Second, NearCache: cacheservice.NearCache{AllKeys: true},
	}))
	defer client.Close()
	f := fixture{T: t, Interceptor: must(New(client, Files(catalogFile))), client: client}
	defer f.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for _, text := range []string{"old", "new"} {
		end, _ := f.call(ctx, "Update", ending(&pb.Answer{}, nil))
		equal(t, end.err, nil)
		f.read("Get", text, text)
		for before := client.NearCacheStats().Hits; client.NearCacheStats().Hits < before+2; {
			end, cacheStatus := f.call(ctx, "Get", ending(&pb.Answer{Text: "unused"}, nil))
			if end.err != nil {
				t.Fatal(end.err)
			}
			equal(t, cacheStatus, "cacheservice; hit")
			equal(t, end.response.(*pb.Answer).Text, text)
			end.response.(*pb.Answer).Text = "changed by an earlier interceptor"
		}
	}
}
