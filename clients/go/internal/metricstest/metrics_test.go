// Package metricstest reads the client's metrics through OpenTelemetry's SDK. It is a module of its own, so that
// the client's users do not depend on the SDK.
package metricstest

import (
	"context"
	"fmt"
	"maps"
	"testing"
	"testing/synctest"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"cacheservice"
	"cacheservice/cachetest"
	"cacheservice/grpccache"
	pb "cacheservice/internal/conformance/v1"
)

func TestMetrics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake := cachetest.NewServer(t)
		client, _ := cacheservice.New(fake.Config())
		defer client.Close()
		caching, err := grpccache.New(client, grpccache.Files(pb.File_clients_conformance_responses_catalog_proto))
		if err != nil {
			t.Fatal(err)
		}
		reader := metric.NewManualReader()
		otel.SetMeterProvider(metric.NewMeterProvider(metric.WithReader(reader))) // It may come after the interceptor.
		call := func(method string, code codes.Code) {
			info := &grpc.UnaryServerInfo{FullMethod: "/conformance.Catalog/" + method}
			caching.Unary(t.Context(), &pb.Ask{}, info, func(context.Context, any) (any, error) { return &pb.Answer{}, status.Error(code, "") })
		}
		for _, method := range []string{"Get", "Get", "Get", "Search", "Update", "Plain"} {
			call(method, codes.OK)
		}
		call("Update", codes.PermissionDenied)
		fake.SetDown(true)
		call("Update", codes.OK)
		const calls, invalidations = "cacheservice.grpc.calls", "cacheservice.grpc.invalidations"
		const with = " {call} cacheservice.outcome=%s,rpc.method=conformance.Catalog/%s"
		want := map[string]int64{
			fmt.Sprintf(calls+with, "miss", "Get"):                1,
			fmt.Sprintf(calls+with, "hit", "Get"):                 2,
			fmt.Sprintf(calls+with, "bypass", "Search"):           1,
			fmt.Sprintf(invalidations+with, "done", "Update"):     1,
			fmt.Sprintf(invalidations+with, "skipped", "Update"):  1,
			fmt.Sprintf(invalidations+with, "deferred", "Update"): 1,
			invalidations + ".pending {name} ":                    2,
		}
		want["cacheservice.client.uncached {call} cacheservice.namespace=search,cacheservice.reason=closure"] = 1
		expect(t, reader, want)
		caching.Close()
		want[invalidations+".pending {name} "], want[invalidations+".dropped {name} "] = 0, 2
		expect(t, reader, want)
	})
}

func expect(t *testing.T, reader metric.Reader, want map[string]int64) {
	t.Helper()
	var data metricdata.ResourceMetrics
	if err := reader.Collect(t.Context(), &data); err != nil {
		t.Fatal(err)
	}
	got := map[string]int64{}
	for _, m := range data.ScopeMetrics[0].Metrics {
		for _, point := range m.Data.(metricdata.Sum[int64]).DataPoints {
			got[m.Name+" "+m.Unit+" "+point.Attributes.Encoded(attribute.DefaultEncoder())] = point.Value
		}
	}
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
