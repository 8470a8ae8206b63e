package main

import (
	"context"
	"testing"

	"cacheservice"
	"cacheservice/cachetest"
)

// tenantKey is that under which a service's authentication puts the tenant into the context.
type tenantKey struct{}

func TestEachTenantHasItsOwnUsers(t *testing.T) {
	config := cachetest.NewServer(t).Config()
	config.Tenants = cacheservice.Tenants{
		Current: func(ctx context.Context) string {
			tenant, _ := ctx.Value(tenantKey{}).(string) // Your authentication has set it.
			return tenant
		},
		Shared: []string{"plan:"},
	}
	client, err := cacheservice.New(config)
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	for _, loaded := range []string{"", "again"} {
		for _, tenant := range []string{"acme", "globex"} {
			ctx := context.WithValue(t.Context(), tenantKey{}, tenant)
			load := func(context.Context) (User, error) { return User{Name: tenant + loaded}, nil }
			if user, err := cacheservice.Typed[User](client).GetOrLoad(ctx, "user:7", load); user.Name != tenant {
				t.Fatalf("%s got %v, %v", tenant, user, err)
			}
		}
	}
}
