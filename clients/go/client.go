// Package cacheservice is the Go client of cacheservice, a distributed cache.
//
// Create one [Client] for the process, and a [Cache] for each type of value. [Cache.GetOrLoad] loads a missing value
// once across all goroutines, processes and languages. [Hash], [List], [UnsortedSet] and [SortedSet] are collections,
// and [Cache.Publish] and [Cache.Subscribe] pass messages on.
//
// Concurrent calls are batched, sent to the nodes that own their keys, and retried on other nodes within their
// deadline. Increments, rate limits and conditional writes are executed exactly once, or fail with
// [ErrOutcomeUnknown]. A write that was cancelled or timed out may still happen, but never after a later write or
// invalidation of its key by the same client. Keys are 1 to 3,072 bytes of UTF-8.
//
// A call whose context has a sampled OpenTelemetry span records a child span, which the nodes continue.
package cacheservice

import (
	"cmp"
	"context"
	"crypto/tls"
	"log/slog"
	"math"
	"net"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	driver "cacheservice/driver/v1"
	"cacheservice/internal/spelling"
	"cacheservice/internal/uncached"
	pb "cacheservice/v1"
)

const maxMessageBytes = 1 << 30 // That the client accepts.

// Config has the settings of a client. Only Addresses is required.
type Config struct {
	// Addresses has HOST:PORT of some nodes, or of a load balancer. The client discovers the other nodes.
	Addresses []string
	// Timeout limits each call with its retries, unless its context ends earlier. A node that hangs is left after a
	// quarter of it. The default is 3 seconds.
	Timeout time.Duration
	// LoadTimeout limits a Loader, and the wait for those of other callers. The default is one minute. If it is set,
	// a caller whose load is queued waits for as long, instead of getting ErrOriginBusy after 10 seconds.
	LoadTimeout time.Duration
	// IsOutage overrides what the error of a Loader means: an outage, which may get an old value, or else the
	// application's answer, which never does. If ok is false, the client decides; see [Cache.GetOrLoad]. If it does
	// not know the error, it asks again about those that it wraps.
	IsOutage func(err error) (isOutage, ok bool)
	// CompressAbove compresses values of more bytes than this; 0 turns compression off. Compressed values
	// are read in any case.
	CompressAbove int
	// NearCache configures the copies in this process. By default, the client keeps those that namespaces ask for.
	NearCache NearCache
	// Tenants says where the tenant of a call comes from, if the program has tenants.
	Tenants Tenants
	// TLS turns TLS on. Set its ServerName if the certificates do not contain the addresses that nodes advertise.
	TLS *tls.Config
	// Token returns the bearer token. It is called for each new stream or unary call, so tokens can rotate. It needs TLS.
	Token func(context.Context) (string, error)
	// Logger gets the failures that no caller sees, such as an unreachable node. The default is slog.Default().
	Logger *slog.Logger
	// DialOptions are applied after the client's own.
	DialOptions []grpc.DialOption
}

// Client is a connection to a cluster, and a [Cache] of plain bytes. It is safe for concurrent use.
type Client struct {
	Cache[[]byte]
	cluster       *cluster
	compressAbove int
	tenants       Tenants
	close         func()
}

// New returns a client. It connects in the background, so it fails only for an invalid configuration.
func New(config Config) (*Client, error) {
	switch {
	case len(config.Addresses) == 0 || slices.ContainsFunc(config.Addresses, isBadAddress):
		return nil, invalid("Addresses", "one or more strings with one HOST:PORT each", config.Addresses)
	case config.CompressAbove < 0:
		return nil, invalid("CompressAbove", "at least 0", config.CompressAbove)
	case config.Token != nil && config.TLS == nil:
		return nil, invalid("TLS", "set if there is a Token", "nil")
	}
	if err := cmp.Or(
		checkDuration("Timeout", config.Timeout), checkDuration("LoadTimeout", config.LoadTimeout),
		config.NearCache.check(), config.Tenants.check(),
	); err != nil {
		return nil, err
	}
	life, disconnect := context.WithCancel(context.Background())
	nodes := &cluster{
		life:     life,
		seeds:    slices.Clone(config.Addresses),
		dial:     dialOptions(config),
		timeout:  cmp.Or(config.Timeout, 3*time.Second),
		log:      cmp.Or(config.Logger, slog.Default()),
		outdated: make(chan *node, 1),
	}
	nodes.described, nodes.markDescribed = context.WithCancel(life)
	nodes.view.Store(&view{})
	nodes.uncached, nodes.reports.Send = uncached.NewCalls(nodes.log), nodes.sendReports
	nodes.near = newNearCache(nodes, config.NearCache)
	if err := nodes.adopt(nil); err != nil {
		nodes.near.Close()
		disconnect()
		return nil, err
	}
	nodes.refreshFrom(nodes.pick("", nil))
	go nodes.followTopology()
	nodes.loads = newLoads(nodes, config)
	nodes.pops.cluster, nodes.pops.returning = nodes, map[string]*returns{}
	c := &Client{cluster: nodes, compressAbove: config.CompressAbove, tenants: config.Tenants}
	c.tenants.Shared = slices.Clone(c.tenants.Shared)
	questionPatterns(nodes.log, "Tenants.Shared", config.Tenants.Shared)
	questionPatterns(nodes.log, "NearCache.Prefixes", config.NearCache.Prefixes)
	c.Cache = WithCodec(c, plainBytes{})
	c.close = sync.OnceFunc(func() {
		nodes.loads.close()
		nodes.pops.close()
		nodes.near.Close()
		disconnect()
		nodes.releases.close()
	})
	return c, nil
}

// addressPattern matches HOST:PORT, and gRPC's targets with a resolver.
var addressPattern = regexp.MustCompile(`^[^\s,/]*:\d+$|^(dns|unix|unix-abstract):.|^[\w+.-]+://[^/]*/.`)

// isBadAddress catches mistakes that gRPC accepts. GetOrLoad would hide them by loading without the cache.
func isBadAddress(address string) bool { return !addressPattern.MatchString(address) }

// dial opens a connection to an address that gRPC has resolved. It gives up early, because TCP repeats a lost SYN
// ever more rarely.
func dial(ctx context.Context, address string) (net.Conn, error) {
	dialer := net.Dialer{Timeout: 5 * time.Second}
	if path, ok := strings.CutPrefix(address, "unix:"); ok {
		return dialer.DialContext(ctx, "unix", strings.TrimPrefix(path, "//"))
	}
	return dialer.DialContext(ctx, "tcp", address)
}

func dialOptions(config Config) []grpc.DialOption {
	transport := insecure.NewCredentials()
	if config.TLS != nil {
		transport = credentials.NewTLS(config.TLS)
	}
	// gRPC's own pauses grow to two minutes.
	pauses := grpcbackoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second}
	// Handshakes get gRPC's usual 20 s: a node that is slow with them would only be slower with more attempts.
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: 20 * time.Second}),
		grpc.WithContextDialer(dial),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessageBytes)),
		grpc.WithDisableServiceConfig(),
		grpc.WithNoProxy(), // HTTPS_PROXY is meant for the internet.
		// Dynamic windows would cost a PING for each batch.
		grpc.WithStaticStreamWindowSize(8 << 20),
		grpc.WithStaticConnWindowSize(32 << 20),
	}
	if config.Token != nil {
		options = append(options, grpc.WithPerRPCCredentials(bearer(config.Token)))
	}
	return append(options, config.DialOptions...)
}

type bearer func(context.Context) (string, error)

func (bearer) RequireTransportSecurity() bool { return true }

func (b bearer) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	token, err := b(ctx)
	return map[string]string{"authorization": "Bearer " + token}, err
}

// Close cancels the contexts of running loaders, releases their leases and those of the near cache, and disconnects.
// It waits for pops in flight, so that their elements are not lost. Other calls fail with [ErrClosed]. Locks that are still held are lost, and their entries expire.
// Releases that are still being repeated are logged as errors. The error is always nil.
func (c *Client) Close() error {
	c.close()
	return nil
}

// Conn returns the client's connections for the stubs in cacheservice/v1, for the rpcs that have no method here.
// A call goes to its key's primary, or to another node that works. It is a plain gRPC call: it has no default timeout,
// is not retried, and is not ordered after abandoned writes.
//
// Stubs know no [Tenants], so a client with those refuses all but the stubs of topics and of the cluster. Use the others
// on [Client.WithoutTenants], with keys from a [Scope].
func (c *Client) Conn() grpc.ClientConnInterface {
	if c.tenants.areUsed() {
		return keylessConn{c.cluster}
	}
	return c.cluster
}

// Logger returns Config.Logger or its default, for packages that build on the client.
func (c *Client) Logger() *slog.Logger { return c.cluster.log }

// Increment adds delta to a counter, which starts at 0, and returns the sum. A counter without a time to live gets
// ttl; 0 is the namespace's default. It fails with [ErrNotACounter] if the value is not a decimal int64.
func (c *Client) Increment(ctx context.Context, key string, delta int64, ttl time.Duration) (sum int64, err error) {
	ctx, span := startSpan(ctx, "incr")
	defer span.end(&err)
	if err := checkDuration("ttl", ttl); err != nil {
		return 0, err
	}
	if key, err = c.scope(ctx).Key(key); err != nil {
		return 0, err
	}
	request := &pb.IncrementRequest{Key: strings.Clone(key), Delta: delta, TtlSeconds: seconds(ttl)}
	call := call{key: key, attempt: &request.Attempt, once: true}
	call.operation = &driver.KeyOperation{Operation: &driver.KeyOperation_Increment{Increment: request}}
	result, err := c.cluster.run(ctx, &call)
	return result.GetIncrement().GetValue(), err
}

// Limit describes a token bucket that starts full, and refills evenly.
type Limit struct {
	Rate   int           // Tokens per Period, at least 1.
	Period time.Duration // One millisecond to ten years.
	Burst  int           // The size of the bucket. The default is Rate.
}

// Decision is the result of [Client.RateLimit].
type Decision struct {
	Allowed    bool
	Remaining  int           // Tokens left in the bucket.
	RetryAfter time.Duration // Until the same request is allowed; 0 if it was.
	ResetAfter time.Duration // Until the bucket is full.
}

// RateLimit atomically takes cost tokens from the key's bucket if it has enough. A cost of 0 only reads the bucket.
func (c *Client) RateLimit(ctx context.Context, key string, limit Limit, cost int) (_ Decision, err error) {
	ctx, span := startSpan(ctx, "rate_limit")
	defer span.end(&err)
	if max(uint64(limit.Rate), uint64(limit.Burst), uint64(cost)) > math.MaxUint32 {
		return Decision{}, invalid("Rate, Burst and cost", "0 to 4294967295", []int{limit.Rate, limit.Burst, cost})
	}
	if err := checkDuration("Period", limit.Period); err != nil {
		return Decision{}, err
	}
	if key, err = c.scope(ctx).Key(key); err != nil {
		return Decision{}, err
	}
	request := &pb.RateLimitRequest{
		Key: strings.Clone(key), Limit: uint32(limit.Rate), PeriodSeconds: seconds(limit.Period),
		Burst: new(uint32(cmp.Or(limit.Burst, limit.Rate))), Cost: new(uint32(cost)),
	}
	call := call{key: key, attempt: &request.Attempt, once: true}
	call.operation = &driver.KeyOperation{Operation: &driver.KeyOperation_RateLimit{RateLimit: request}}
	result, err := c.cluster.run(ctx, &call)
	r := result.GetRateLimit()
	return Decision{r.GetAllowed(), int(r.GetRemaining()), duration(r.GetRetryAfterSeconds()), duration(r.GetResetAfterSeconds())}, err
}

// InvalidateTag removes all entries that were written with the tag. It returns how many the last attempt removed.
func (c *Client) InvalidateTag(ctx context.Context, tag string, options ...InvalidateOption) (removed int, err error) {
	ctx, span := startSpan(ctx, "invalidate_tag")
	defer span.end(&err)
	tag, err = c.scope(ctx).Tag(tag)
	if err := cmp.Or(err, checkText("tag", tag, maxTagBytes)); err != nil {
		return 0, err
	}
	tag = strings.Clone(tag)
	p, err := pattern{tag: tag}.with(options)
	if err != nil {
		return 0, err
	}
	return c.cluster.invalidate(ctx, p, func(ctx context.Context, stub pb.CacheServiceClient) (int, error) {
		response, err := stub.InvalidateTag(ctx, &pb.InvalidateTagRequest{Tag: tag, OverSeconds: seconds(p.over)})
		return int(response.GetRemoved()), err
	})
}

// InvalidatePrefix removes all entries whose keys start with the prefix, which must not be empty. It returns how many
// the last attempt removed.
func (c *Client) InvalidatePrefix(ctx context.Context, prefix string, options ...InvalidateOption) (removed int, err error) {
	ctx, span := startSpan(ctx, "invalidate_prefix")
	defer span.end(&err)
	stored, err := c.scope(ctx).pattern(prefix)
	if err := cmp.Or(err, checkText("prefix", prefix, maxKeyBytes)); err != nil {
		return 0, err
	}
	return c.invalidatePattern(ctx, strings.Clone(stored), options)
}

// InvalidateTenant removes all entries of one of the [Tenants], in every namespace, whatever the context's tenant is.
// It needs the right to invalidate all keys, and returns how many the last attempt removed.
func (c *Client) InvalidateTenant(ctx context.Context, tenant string, options ...InvalidateOption) (removed int, err error) {
	ctx, span := startSpan(ctx, "invalidate_prefix")
	defer span.end(&err)
	stored, err := tenantPattern(tenant)
	if err != nil {
		return 0, err
	}
	return c.invalidatePattern(ctx, stored, options)
}

// invalidatePattern removes the keys with a stored prefix, which a filter may follow.
func (c *Client) invalidatePattern(ctx context.Context, stored string, options []InvalidateOption) (int, error) {
	prefix, filter, _ := strings.Cut(stored, spelling.Filter)
	p, err := pattern{prefix: prefix, filter: filter}.with(options)
	if err != nil {
		return 0, err
	}
	return c.cluster.invalidate(ctx, p, func(ctx context.Context, stub pb.CacheServiceClient) (int, error) {
		response, err := stub.InvalidatePrefix(ctx, &pb.InvalidatePrefixRequest{Prefix: stored, OverSeconds: seconds(p.over)})
		return int(response.GetRemoved()), err
	})
}
