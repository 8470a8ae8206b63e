package metricstest

import (
	"context"
	"fmt"
	"net"
	"os"
	"testing"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/sdk/metric"

	"cacheservice"
)

func TestNearCacheMetrics(t *testing.T) {
	address := os.Getenv("CACHESERVICE_TARGET")
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		t.Skip("set CACHESERVICE_TARGET to the address of one node")
	}
	reader := metric.NewManualReader()
	otel.SetMeterProvider(metric.NewMeterProvider(metric.WithReader(reader)))
	client, _ := cacheservice.New(cacheservice.Config{
		Addresses: []string{address}, Timeout: 30 * time.Second, NearCache: cacheservice.NearCache{AllKeys: true},
	})
	defer client.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for client.NearCacheStats().Hits < 3 {
		if _, err := client.Get(ctx, "metrics:missing"); err != cacheservice.ErrCacheMiss {
			t.Fatal(err)
		}
	}
	server := fmt.Sprintf("server.address=%s,server.port=%s", host, port)
	hits, size := "cacheservice.client.near_cache.hits {key} "+server, "cacheservice.client.near_cache.size By "+server
	expect(t, reader, map[string]int64{hits: 3, size: int64(400 + len("metrics:missing"))})
	client.Close()
	expect(t, reader, map[string]int64{hits: 3, size: 0})
}
