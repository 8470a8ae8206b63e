package cacheservice

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"cacheservice/internal/spelling"
	"cacheservice/internal/uncached"
	pb "cacheservice/v1"
)

// Each call translates its keys and tags through Client.scope as it enters. Batches, loads and the near cache see only
// stored names.

const maxTenantBytes = 128

// Tenants gives each tenant keys and tags of its own. With the zero value, a program has no tenants.
//
// Without a current tenant, a read misses, a load runs uncached, and any other call fails with [ErrInvalidArgument],
// unless its key or tag is shared. Locks and topics keep their names. See docs/guides/tenants.md.
type Tenants struct {
	// Current returns the tenant of a call from the values of its context: up to 128 bytes of UTF-8, or "" for none.
	// It runs in the caller's goroutine, and may run more than once for a call. See also [InBackground].
	Current func(context.Context) string
	// Shared has the prefixes of the keys and tags that belong to no tenant, such as "plan:".
	Shared []string
}

func (t Tenants) areUsed() bool { return t.Current != nil || len(t.Shared) > 0 }

func (t Tenants) check() error {
	for _, prefix := range t.Shared {
		if prefix == "" || strings.Contains(prefix, "@") { // It could cover the stored keys of tenants.
			return invalid("each of Tenants.Shared", `a prefix without @, such as "plan:"`, prefix)
		}
	}
	return nil
}

// Scope returns the scope of the context's tenant.
func (t Tenants) Scope(ctx context.Context) Scope {
	switch {
	case !t.areUsed():
		return Scope{}
	case t.Current == nil:
		return t.scopeOf("")
	}
	return t.scopeOf(t.Current(ctx))
}

func (t Tenants) scopeOf(tenant string) Scope {
	s := &tenantScope{shared: t.Shared}
	if tenant != "" {
		if s.err = checkText("tenant", tenant, maxTenantBytes); s.err == nil {
			s.mark = spelling.MarkOf(tenant)
		}
	}
	return Scope{s}
}

// A Scope turns the names of one tenant's calls, or of those without a tenant, into the names that nodes store. A
// [Client] does that by itself, so a Scope is only for calls through [Client.WithoutTenants]. The zero value changes
// nothing. Its errors match [ErrInvalidArgument].
type Scope struct{ tenant *tenantScope }

type tenantScope struct {
	shared []string
	mark   string // Empty without a tenant.
	err    error  // Why the tenant's name is refused.
}

func (s *tenantScope) isShared(name string) bool {
	return slices.ContainsFunc(s.shared, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}

// stored translates a name of any kind. An empty one stays empty, so that it is refused as it is without tenants.
func (s *tenantScope) stored(name string, checkShared func(string) error, marked func(name, mark string) string) (string, error) {
	switch {
	case s.err != nil || name == "":
		return "", s.err
	case s.isShared(name):
		return name, checkShared(name)
	case s.mark == "":
		return "", invalid("tenant", fmt.Sprintf("set, since %.64q is not shared", name), "")
	}
	return marked(name, s.mark), nil
}

// LacksTenant reports whether the key can have no entry, because it is not shared and there is no tenant.
func (s Scope) LacksTenant(key string) bool {
	return s.tenant != nil && s.tenant.mark == "" && s.tenant.err == nil && key != "" && !s.tenant.isShared(key)
}

// Key returns the stored form of a key.
func (s Scope) Key(key string) (string, error) {
	if s.tenant == nil {
		return key, nil
	}
	return s.tenant.stored(key, checkUnmarkedKey, spelling.MarkedKey)
}

// Tag returns the stored form of a tag.
func (s Scope) Tag(tag string) (string, error) {
	if s.tenant == nil {
		return tag, nil
	}
	return s.tenant.stored(tag, checkUnmarkedTag, spelling.MarkedTag)
}

// Entry returns the stored forms of an entry's key and tags. A shared entry can have only shared tags.
func (s Scope) Entry(key string, tags []string) (string, []string, error) {
	if s.tenant == nil {
		return key, tags, nil
	}
	storedKey, err := s.Key(key)
	storedTags := make([]string, len(tags))
	for i := 0; i < len(tags) && err == nil; i++ {
		if s.tenant.isShared(key) && !s.tenant.isShared(tags[i]) { // Only the tenant that wrote it could invalidate it.
			return "", nil, invalid("tags", "shared if their entry is", tags[i])
		}
		storedTags[i], err = s.Tag(tags[i])
	}
	return storedKey, storedTags, err
}

// keys returns the stored forms of the keys. For a read, it leaves out those that can have no entry.
func (s Scope) keys(keys []string, isRead bool) ([]string, error) {
	if s.tenant == nil {
		return keys, nil
	}
	all := make([]string, 0, len(keys))
	for _, key := range keys {
		if stored, err := s.Key(key); err == nil {
			all = append(all, stored)
		} else if !isRead || !s.LacksTenant(key) {
			return nil, err
		}
	}
	return all, nil
}

// pattern returns what to invalidate for the keys that begin with the prefix.
func (s Scope) pattern(prefix string) (string, error) {
	if s.tenant == nil {
		return prefix, nil
	}
	return s.tenant.stored(prefix, checkUnmarkedKey, spelling.MarkedPattern)
}

// scanPrefix returns what to scan for the keys that begin with the prefix. Without a colon, it has other tenants' too.
func (s Scope) scanPrefix(prefix string) (string, error) {
	if s.tenant == nil {
		return strings.Clone(prefix), nil
	}
	stored, err := s.Key(cmp.Or(prefix, "@")) // The empty prefix needs a tenant too, and no shared one has that sign.
	if !strings.Contains(prefix, ":") {
		stored = prefix
	}
	return strings.Clone(stored), err
}

// owns reports whether a stored key is the tenant's, or else begins with the shared prefix that was scanned.
func (s Scope) owns(stored, prefix string) bool {
	return s.tenant == nil || s.tenant.isShared(prefix) && !spelling.IsMarked(stored) ||
		!s.tenant.isShared(prefix) && spelling.MarkedKey(spelling.CallerKey(stored), s.tenant.mark) == stored
}

// callerKey undoes Key.
func (s Scope) callerKey(stored string) string {
	if s.tenant == nil {
		return stored
	}
	return spelling.CallerKey(stored)
}

func checkUnmarkedKey(key string) error {
	if spelling.IsMarked(key) {
		return invalid("key", "without a tenant's mark @t= if it is shared", key)
	}
	return nil
}

func checkUnmarkedTag(tag string) error {
	if strings.Contains(tag, spelling.Mark) {
		return invalid("tag", "without a tenant's mark @t= if it is shared", tag)
	}
	return nil
}

// tenantPattern returns what to invalidate for all of a tenant's keys.
func tenantPattern(tenant string) (string, error) {
	if err := checkText("tenant", tenant, maxTenantBytes); err != nil {
		return "", err
	}
	return spelling.MarkedPattern("", spelling.MarkOf(tenant)), nil
}

// Tenants returns Config.Tenants, for packages that build on the client.
func (c *Client) Tenants() Tenants { return Tenants{c.tenants.Current, slices.Clone(c.tenants.Shared)} }

// WithoutTenants returns a view that takes names as nodes store them, and so reaches the entries of all tenants.
// It has the same connections, so closing either closes both.
func (c *Client) WithoutTenants() *Client {
	view := *c
	view.tenants, view.Cache = Tenants{}, WithCodec(&view, plainBytes{})
	return &view
}

// scope returns that of a call.
func (c *Client) scope(ctx context.Context) Scope { return c.tenants.Scope(ctx) }

// readKey returns the stored form of a key. One that can have no entry is a miss.
func (c *Client) readKey(ctx context.Context, key string) (string, error) {
	scope := c.scope(ctx)
	stored, err := scope.Key(key)
	if err != nil && scope.LacksTenant(key) {
		c.cluster.countUncached(ctx, key, uncached.NoTenant)
		return "", ErrCacheMiss
	}
	return stored, err
}

// readKeys is like readKey, and leaves out the keys that can have no entry.
func (c *Client) readKeys(ctx context.Context, scope Scope, keys []string) ([]string, error) {
	stored, err := scope.keys(keys, true)
	if err == nil && len(stored) < len(keys) {
		for _, key := range keys {
			if scope.LacksTenant(key) {
				c.cluster.countUncached(ctx, key, uncached.NoTenant)
			}
		}
	}
	return stored, err
}

// withTenant returns a loader whose context has the caller's tenant even in the background, where it lacks the caller's
// other values. It returns false if the tenant comes from something that a later request may reuse.
func withTenant[T any](ctx context.Context, current func(context.Context) string, loader Loader[T]) (Loader[T], bool) {
	read := &recordingContext{Context: ctx}
	current(read)
	if read.hasMutable || current(read.copyTo(context.Background())) != current(ctx) {
		return loader, false
	}
	return func(ctx context.Context) (T, error) { return loader(read.copyTo(ctx)) }, true
}

// recordingContext remembers the values that are read from it.
type recordingContext struct {
	context.Context
	keys, values []any
	hasMutable   bool
}

func (r *recordingContext) Value(key any) any {
	value := r.Context.Value(key)
	if value == nil {
		return nil
	}
	own := reflect.ValueOf(value)
	if own.Kind() == reflect.String { // Some frameworks reuse the memory of a request's strings.
		own = reflect.ValueOf(strings.Clone(own.String())).Convert(own.Type())
	}
	r.keys, r.values = append(r.keys, key), append(r.values, own.Interface())
	r.hasMutable = r.hasMutable || !isImmutable(own.Type())
	return value
}

func (r *recordingContext) copyTo(ctx context.Context) context.Context {
	for i, key := range r.keys {
		ctx = context.WithValue(ctx, key, r.values[i])
	}
	return ctx
}

// keylessConn is the connection of a client with tenants. It refuses the stubs whose keys would lack the tenant.
type keylessConn struct{ *cluster }

func checkKeyless(method string) error {
	switch service, _, _ := strings.Cut(strings.TrimPrefix(method, "/"), "/"); service {
	case pb.TopicService_ServiceDesc.ServiceName, pb.ClusterService_ServiceDesc.ServiceName:
		return nil
	}
	return status.Errorf(codes.FailedPrecondition,
		"cacheservice: %s would reach all tenants: call it on WithoutTenants().Conn(), with keys from Tenants.Scope", method)
}

func (k keylessConn) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	if err := checkKeyless(method); err != nil {
		return err
	}
	return k.cluster.Invoke(ctx, method, request, response, options...)
}

func (k keylessConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if err := checkKeyless(method); err != nil {
		return nil, err
	}
	return k.cluster.NewStream(ctx, desc, method, options...)
}
