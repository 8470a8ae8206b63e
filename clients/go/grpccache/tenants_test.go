package grpccache

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"cacheservice"
	"cacheservice/cachetest"
	pb "cacheservice/internal/conformance/v1"
)

func (f fixture) of(tenants ...string) context.Context {
	return metadata.NewIncomingContext(f.Context(), metadata.MD{"authorization": {"all"}, "x-tenant": tenants})
}

func withTenants(t *testing.T, config cacheservice.Config, options ...Option) fixture {
	client := must(cacheservice.New(config))
	caching := must(New(client, append(options, Files(catalogFile))...))
	t.Cleanup(func() { caching.Close(); client.Close() })
	return fixture{T: t, Interceptor: caching, client: client}
}

func TestOneTenantsWriteLeavesTheOthersResponses(t *testing.T) {
	t.Run("fake, with a header", func(t *testing.T) {
		checkTenantsAreApart(withTenants(t, cachetest.NewServer(t).Config(), TenantHeader("X-Tenant")))
	})
	t.Run("fake, with the client's tenants", func(t *testing.T) {
		config := cachetest.NewServer(t).Config()
		config.Tenants.Current = func(ctx context.Context) string { return metadata.ValueFromIncomingContext(ctx, "x-tenant")[0] }
		checkTenantsAreApart(withTenants(t, config))
	})
	t.Run("cluster", func(t *testing.T) {
		addresses := os.Getenv("CACHESERVICE_TARGET")
		if addresses == "" {
			t.Skip("set CACHESERVICE_TARGET to the addresses of a cluster")
		}
		config := cacheservice.Config{Addresses: strings.Split(addresses, ","), Timeout: 30 * time.Second}
		checkTenantsAreApart(withTenants(t, config, TenantHeader("x-tenant")))
	})
}

// checkTenantsAreApart has eight callers of each of six tenants ask for responses that Update removes by key and by tag.
func checkTenantsAreApart(f fixture) {
	base := rand.Text()
	tenants := []string{base, base + "1", base + ":1", base + "%3A1", base + "@t=" + base, "{" + base + "}"}
	for _, method := range []string{"Get", "Search"} {
		loads := make([]atomic.Int32, len(tenants))
		for _, writersLoads := range []int{1, 2} {
			var callers sync.WaitGroup
			for caller := range 8 * len(tenants) {
				callers.Go(func() {
					i, want := caller%len(tenants), 1
					if i == 0 {
						want = writersLoads
					}
					end, _ := f.call(f.of(tenants[i]), method, func(context.Context, any) (any, error) {
						return &pb.Answer{Text: fmt.Sprint(tenants[i], loads[i].Add(1))}, nil
					})
					answer, _ := end.response.(*pb.Answer)
					equal(f.T, answer.GetText(), fmt.Sprint(tenants[i], want))
				})
			}
			callers.Wait()
			end, _ := f.call(f.of(tenants[0]), "Update", ending(&pb.Answer{}, nil))
			equal(f.T, end.err, nil)
		}
	}
}

func TestACallWithoutATenantIsNotCachedAndCannotInvalidate(t *testing.T) {
	f := withTenants(t, cachetest.NewServer(t).Config(), TenantHeader("x-tenant"))
	for _, values := range [][]string{nil, {""}, {"a", "b"}, {"é"}, {strings.Repeat("x", 129)}} {
		_, source := f.call(f.of(values...), "Get", ending(&pb.Answer{}, nil))
		equal(t, source, "cacheservice; fwd=bypass")
		end, _ := f.call(f.of(values...), "Update", func(context.Context, any) (any, error) { panic("the handler has run") })
		equal(t, status.Code(end.err), codes.FailedPrecondition)
	}
	_, err := New(f.client, Files(catalogFile), TenantHeader(""))
	equal(t, fmt.Sprint(err), `grpccache: TenantHeader has "": give the name of one header`)
}

func TestSharedResponsesNeedNoTenant(t *testing.T) {
	config := cachetest.NewServer(t).Config()
	config.Tenants.Shared = []string{"product:"}
	f := withTenants(t, config, TenantHeader("x-tenant"))
	f.read("Get", "shared", "shared")
	_, source := f.call(f.of("a"), "Get", ending(&pb.Answer{}, nil))
	equal(t, source, "cacheservice; hit")
}

func TestAQueuedInvalidationKeepsItsTenant(t *testing.T) {
	withFixture(t, func(f fixture) {
		f.Interceptor = must(New(f.client, Files(catalogFile), TenantHeader("x-tenant")))
		defer f.Close()
		for _, tenant := range []string{"a", "b"} {
			f.call(f.of(tenant), "Search", ending(&pb.Answer{}, nil))
		}
		f.fake.SetDown(true)
		f.call(f.of("a"), "Update", ending(&pb.Answer{}, nil))
		f.fake.SetDown(false)
		time.Sleep(time.Minute)
		for tenant, want := range map[string]string{"a": "cacheservice; fwd=miss", "b": "cacheservice; hit"} {
			_, source := f.call(f.of(tenant), "Search", ending(&pb.Answer{}, nil))
			equal(f.T, source, want)
		}
	})
}
