package cacheservice_test

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"maps"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	. "cacheservice"
	"cacheservice/cachetest"
	"cacheservice/internal/spelling"
	pb "cacheservice/v1"
)

// These tests cover what is particular to Go. clients/conformance/test_tenants.py has the rest.

type tenantKey struct{}

func (f fixture) of(tenant string) context.Context {
	return context.WithValue(f.ctx, tenantKey{}, tenant)
}

func tenantOf(ctx context.Context) string {
	tenant, _ := ctx.Value(tenantKey{}).(string)
	return tenant
}

func withTenants(t *testing.T, current func(context.Context) string, options ...grpc.DialOption) fixture {
	config := cachetest.NewServer(t).Config()
	config.Tenants, config.DialOptions = Tenants{Current: current, Shared: []string{"plan:"}}, append(config.DialOptions, options...)
	return newFixture(t, config)
}

func TestTenantVectors(t *testing.T) {
	var vectors struct {
		Names, Tenants []struct {
			Shared            []string
			Tenant, Name      string
			Key, Tag, Pattern *string
		}
	}
	f := fixture{T: t, ctx: t.Context()}
	f.is(json.Unmarshal(must(os.ReadFile("../conformance/vectors/tenants.json")), &vectors), nil)
	f.equal(min(len(vectors.Names), len(vectors.Tenants)) > 0, true)
	check := func(translate func(string) (string, error), name string, want *string) {
		if got, err := translate(name); want == nil {
			f.is(err, ErrInvalidArgument)
		} else {
			f.equal([]any{got, err}, []any{*want, nil})
		}
	}
	for _, v := range vectors.Names {
		scope := Tenants{Current: tenantOf, Shared: v.Shared}.Scope(f.of(v.Tenant))
		check(scope.Key, v.Name, v.Key)
		check(scope.Tag, v.Name, v.Tag)
		check(scope.Pattern, v.Name, v.Pattern)
		if v.Key != nil {
			f.equal(spelling.CallerKey(*v.Key), v.Name)
			f.equal(spelling.HasPrefix(*v.Key, v.Name), true)
			f.equal(spelling.HasPrefix(*v.Key, v.Name+"x"), false)
		}
	}
	for _, v := range vectors.Tenants {
		check(TenantPattern, v.Tenant, v.Pattern)
	}
}

// This test also calls the methods that are added later.
func TestNoCallReachesAnEntryWithoutATenant(t *testing.T) {
	f := withTenants(t, tenantOf)
	plain := Text(f.client.WithoutTenants())
	must(plain.Set(f.ctx, f.key, "1", Tags(f.key)))
	arguments := map[reflect.Type]any{}
	for _, each := range []any{
		f.key, []string{f.key}, map[string][]byte{f.key: nil}, time.Hour, Limit{Rate: 1, Period: time.Hour},
		Loader[[]byte](func(context.Context) ([]byte, error) { return nil, ErrNotFound }),
		ManyLoader[[]byte](func(context.Context, []string) (map[string][]byte, error) { return nil, nil }),
	} {
		arguments[reflect.TypeOf(each)] = each
	}
	outcomes := map[string]error{"Get": ErrCacheMiss, "Lookup": ErrCacheMiss, "GetMany": nil, "GetOrLoad": ErrNotFound, "GetOrLoadMany": nil}
	// These need no tenant, or return a handle or an iterator, which clients/conformance tests without one.
	exempt := strings.Fields("Lock TryLock InvalidateTenant SetStored Publish Subscribe Hash List Scan")
	client, called := reflect.ValueOf(f.client), 0
	for i := range client.NumMethod() {
		name, method := client.Type().Method(i).Name, client.Method(i)
		if method.Type().NumIn() == 0 || slices.Contains(exempt, name) {
			continue
		}
		in, call := []reflect.Value{reflect.ValueOf(f.ctx)}, method.Call
		for j := 1; j < method.Type().NumIn(); j++ {
			if in = append(in, reflect.Zero(method.Type().In(j))); arguments[method.Type().In(j)] != nil {
				in[j] = reflect.ValueOf(arguments[method.Type().In(j)])
			}
		}
		if method.Type().IsVariadic() {
			call = method.CallSlice
		}
		out := call(in)
		err, _ := out[len(out)-1].Interface().(error)
		if want, isRead := outcomes[name]; isRead {
			f.is(err, want)
		} else if e, ok := errors.AsType[*Error](err); !ok || e.Metadata["field"] != "tenant" {
			t.Errorf("%s does not ask for a tenant: %v", name, err)
		}
		called++
	}
	f.equal(called >= 14, true)
	f.equal(len(must(f.client.GetMany(f.ctx, f.key))), 0)
	f.equal(must(plain.Get(f.ctx, f.key)), "1")
}

func TestErrorsAndRepairsUseTheRightKeys(t *testing.T) {
	f := withTenants(t, tenantOf)
	must(f.client.Set(f.of("a"), f.key, []byte("no JSON")))
	failed, _ := errors.AsType[KeyErrors](errorOf(f.cache.GetMany(f.of("a"), f.key)))
	f.equal(slices.Collect(maps.Keys(failed)), []string{f.key})
	f.equal(must(f.cache.GetOrLoad(f.of("a"), f.key, returning("new", nil))), "new")
	f.equal(must(f.other.Get(f.of("a"), f.key)), "new")
	f.is(f.cache.SetMany(f.of("a"), map[string]string{f.key: "", "plan:1": ""}, Tags("own")), ErrInvalidArgument)
	f.is(errorOf(f.cache.Get(f.of("\xff"), f.key)), ErrInvalidArgument)
	long := f.key + strings.Repeat("x", 3_072-len(f.key))
	f.equal(must(f.cache.GetOrLoad(f.ctx, long, returning("own", nil))), "own")
}

func TestALoaderInTheBackgroundHasTheTenantAndNoOtherValue(t *testing.T) {
	type otherKey struct{}
	f := withTenants(t, tenantOf)
	loaded := must(f.cache.GetOrLoad(context.WithValue(f.of("a"), otherKey{}, 1), f.key, func(ctx context.Context) (string, error) {
		f.equal(ctx.Value(otherKey{}), nil)
		f.is(errorOf(f.cache.Set(ctx, "nested:1", "a")), nil)
		f.is(errorOf(f.cache.Set(context.WithValue(ctx, tenantKey{}, "b"), "nested:1", "b")), nil)
		return tenantOf(ctx), nil
	}, InBackground()))
	f.equal(loaded, "a")
	for _, tenant := range []string{"a", "b"} {
		f.equal(must(f.cache.Get(f.of(tenant), "nested:1")), tenant)
	}
}

func TestALoaderStaysInItsCallIfTheTenantCouldChange(t *testing.T) {
	type request struct{ tenant string }
	type requestKey struct{}
	f := withTenants(t, func(ctx context.Context) string { return ctx.Value(requestKey{}).(*request).tenant })
	ctx := context.WithValue(f.of("only the caller's context has this"), requestKey{}, &request{"a"})
	load := func(ctx context.Context) (string, error) { return tenantOf(ctx), nil }
	f.equal(must(f.cache.GetOrLoad(ctx, f.key, load, InBackground())), tenantOf(ctx))
}

func TestATenantsKeyThatBelongsToAnotherTemplateIsNotCached(t *testing.T) {
	f, namespace := withTenants(t, tenantOf), rand.Text()
	MustKeyTemplate(namespace + ":{name}:email")
	key := must(Key(namespace+":{name}", "ada:email"))
	for _, value := range []string{"1", "2"} {
		f.equal(must(f.cache.GetOrLoad(f.of("a"), key, returning(value, nil))), value)
	}
}

func TestTheFakeRemovesOnlyATenantsKeys(t *testing.T) {
	f := withTenants(t, tenantOf)
	values := map[string]string{"user:1": "", "users": "", "other:user": ""}
	for _, tenant := range []string{"a", "ab"} {
		f.is(f.cache.SetMany(f.of(tenant), values), nil)
	}
	f.equal(must(f.client.InvalidatePrefix(f.of("a"), "use")), 2)
	f.equal(must(f.client.InvalidateTenant(f.of("ab"), "a")), 1)
	f.equal(must(f.cache.GetMany(f.of("ab"), slices.Collect(maps.Keys(values))...)), values)
}

func TestStubsWithKeysNeedTheViewWithoutTenants(t *testing.T) {
	f := withTenants(t, tenantOf)
	must(f.cache.Set(f.of("a"), f.key, "", Tags("t")))
	request := &pb.InvalidateTagRequest{Tag: must(f.client.Tenants().Scope(f.of("a")).Tag("t"))}
	f.equal(status.Code(errorOf(pb.NewCacheServiceClient(f.client.Conn()).InvalidateTag(f.of("a"), request))), codes.FailedPrecondition)
	f.equal(status.Code(errorOf(f.client.Conn().NewStream(f.ctx, &grpc.StreamDesc{}, "/cacheservice.v1.CacheService/Watch"))), codes.FailedPrecondition)
	f.equal(must(pb.NewCacheServiceClient(f.client.WithoutTenants().Conn()).InvalidateTag(f.ctx, request)).Removed, uint64(1))
	f.is(errorOf(pb.NewClusterServiceClient(f.client.Conn()).Describe(f.ctx, &pb.DescribeRequest{})), nil)
}

func TestSharedPrefixesThatCouldCoverTenantsAreRefused(t *testing.T) {
	config := cachetest.NewServer(t).Config()
	for _, prefix := range []string{"", "user:@"} {
		config.Tenants.Shared = []string{prefix}
		fixture{T: t}.is(errorOf(New(config)), ErrInvalidArgument)
	}
}
