package grpccache

import (
	"context"
	"fmt"
	"strings"
	"unicode"

	"google.golang.org/grpc/metadata"

	"cacheservice"
)

// TenantHeader gives each tenant keys and tags of its own, and names the header that has a call's tenant. Your
// authentication must set it, and replace any that the caller has sent. A call has no tenant unless the header has
// exactly one value, of up to 128 characters of ASCII.
//
// Without this option, the tenant comes from the client's [cacheservice.Tenants], if it has any. Their shared prefixes
// apply in both cases. Without a tenant, a call bypasses the cache, or fails with FailedPrecondition before its handler
// runs if it would invalidate.
func TenantHeader(name string) Option {
	return func(s *settings) { s.tenantHeader = &name }
}

// tenants returns those of the client, with the header as their source if there is one.
func (s *settings) tenants(client *cacheservice.Client) (cacheservice.Tenants, error) {
	tenants := client.Tenants()
	if s.tenantHeader == nil {
		return tenants, nil
	}
	name := strings.ToLower(*s.tenantHeader)
	if !headerName.MatchString(name) {
		return tenants, fmt.Errorf("TenantHeader has %q: give the name of one header", *s.tenantHeader)
	}
	tenants.Current = func(ctx context.Context) string {
		values := metadata.ValueFromIncomingContext(ctx, name)
		if len(values) != 1 || strings.ContainsFunc(values[0], func(r rune) bool { return r > unicode.MaxASCII }) {
			return "" // Of several, one may be the caller's own.
		}
		return values[0]
	}
	return tenants, nil
}
