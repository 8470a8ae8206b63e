package cacheservice

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"cacheservice/internal/near"
	"cacheservice/internal/ring"
	"cacheservice/internal/uncached"
	pb "cacheservice/v1"
)

const (
	refreshPause = 250 * time.Millisecond // Between requests for the topology.
	probePause   = time.Second            // Between probes of a node. A node that has failed is avoided for as long.
	sharePause   = 2 * time.Second        // Between requests for the origins and their clients.
	askTimeout   = time.Second            // For a node's response in the search for a majority.
)

// cluster routes calls to nodes, and follows the topology.
type cluster struct {
	life         context.Context
	seeds        []string
	dial         []grpc.DialOption
	timeout      time.Duration
	log          *slog.Logger
	view         atomic.Pointer[view]
	outdated     chan *node // Requests a new topology from this node.
	shareAskedAt atomic.Pointer[time.Time]
	limits       limits
	abandoned    abandoned
	repeats      sync.Map // By pattern, a function that waits for the running repeat.
	loads        *loads
	pops         pops
	near         *near.Cache
	releases     releases
	uncached     *uncached.Calls
	reports      uncached.Reports

	described     context.Context // Ends when a node has first responded to a request for the topology.
	markDescribed context.CancelFunc
}

// view is an immutable snapshot of the topology.
type view struct {
	id    string // Of the cluster; empty until a node has responded.
	ring  ring.Ring
	epoch uint64
	nodes []*node // The ring's members in their order, then the seeds and the members that are said to be dead.

	protected      *pb.KeySet // Nil if unknown.
	exact          *pb.KeySet // The keys whose writes may wait for near caches.
	origins        []*pb.OriginSettings
	loadingClients uint32
	lacksMajority  bool // The topology is from a node without a majority.
}

// node is the connection to one address.
type node struct {
	cluster   *cluster
	address   string
	conn      *grpc.ClientConn
	life      context.Context
	close     context.CancelFunc
	clusterID atomic.Value                     // A string. Unset unless this is a member: a load balancer may lead to another cluster.
	avoided   atomic.Bool                      // A call has failed, and no probe has succeeded since.
	down      atomic.Bool                      // The last probe has failed too.
	silent    atomic.Bool                      // It has failed by a timeout, so a call would have to wait for one too.
	clocks    atomic.Pointer[map[string]clock] // By id, the readings from unary calls.
	queues    [batchKinds]queue
	lanes     lanes
}

// pick returns the key's primary, or else the next node that works and has not been tried. Any node serves any key.
func (c *cluster) pick(key string, tried []*node) *node {
	v := c.view.Load()
	usable := func(n *node) bool { return !n.avoided.Load() && !slices.Contains(tried, n) }
	if i := slices.IndexFunc(v.nodes, usable); i >= 0 {
		if i < len(v.ring.Members)-1 { // There is a choice among members.
			i = max(i, v.ring.Find(key, func(member int) bool { return usable(v.nodes[member]) }))
		}
		return v.nodes[i]
	}
	// Take turns, but give a node that is avoided, and may be frozen, one turn for every four of the others.
	cost := func(n *node) int {
		turns := 1
		for _, each := range tried {
			if each == n {
				turns++
			}
		}
		switch {
		case n.down.Load():
			return 16 * turns
		case n.avoided.Load():
			return 4 * turns
		}
		return turns
	}
	return slices.MinFunc(v.nodes, func(a, b *node) int { return cost(a) - cost(b) })
}

// isDown reports whether all nodes have failed their probes.
func (c *cluster) isDown() bool {
	return !slices.ContainsFunc(c.view.Load().nodes, func(n *node) bool { return !n.down.Load() })
}

// outageError returns an error if all nodes are down, and a call would wait for one of them. The probes end that state.
func (c *cluster) outageError() error {
	if !c.isDown() || c.life.Err() != nil {
		return nil
	}
	for _, n := range c.view.Load().nodes {
		if n.silent.Load() {
			return kind(codes.Unavailable, "", fmt.Sprintf("all nodes are down: %s did not respond within %v", n.address, c.timeout))
		}
	}
	return nil
}

func (c *cluster) refreshFrom(n *node) {
	select {
	case c.outdated <- n:
	default:
	}
}

// refreshIfDue learns what no ring epoch reports: the client's share of each origin, and the ring if only stubs are used.
func (c *cluster) refreshIfDue(n *node) {
	pause := sharePause
	if !c.view.Load().hasLimit() {
		pause *= 5 // Nodes get a limit only by a restart.
	}
	if last := c.shareAskedAt.Load(); last == nil || time.Since(*last) >= pause {
		c.shareAskedAt.Store(new(time.Now()))
		c.refreshFrom(n)
	}
}

// awaitTopology gives a new client the time to learn the topology, which may arrive after its first lease. If that
// takes too long, later callers do not wait.
func (c *cluster) awaitTopology(ctx context.Context) {
	if c.described.Err() == nil && !c.isDown() {
		patient, cancel := context.WithTimeout(ctx, c.patience(ctx))
		defer cancel()
		if !await(patient, c.described.Done()) && ctx.Err() == nil {
			c.markDescribed()
		}
	}
}

// followTopology serves refreshFrom until the client is closed. While the view lacks a majority, it searches for one.
// Under a limit it asks even while the client is idle: once an outage has begun, it is too late to learn its share.
func (c *cluster) followTopology() {
	var source *node // Of the view, unless the last request has failed.
	var idle <-chan time.Time
	nextSearch := time.After(0)
	for {
		var search <-chan time.Time
		if c.view.Load().lacksMajority {
			search = nextSearch
		}
		select {
		case <-c.life.Done():
			return
		case <-search:
			if topology := c.findMajority(); topology != nil {
				if err := c.adopt(topology); err != nil {
					c.log.Debug("cacheservice: could not follow the majority", "error", err)
				}
			}
			nextSearch = time.After(probePause)
		case <-idle:
			if source == nil || source.avoided.Load() {
				source = c.pick(fmt.Sprint(rand.Int()), nil)
			}
			c.refreshFrom(source)
		case n := <-c.outdated:
			topology, err := n.describe()
			if err == nil {
				err = c.adopt(c.preferMajority(topology))
			}
			if !isTransient(err) {
				c.markDescribed()
			}
			if source = n; err != nil {
				source = nil
				c.log.Debug("cacheservice: could not refresh the topology", "address", n.address, "error", err)
			}
			sleep(c.life, refreshPause)
			if c.view.Load().hasLimit() {
				idle = time.After(sharePause)
			}
		}
	}
}

// preferMajority returns the topology to adopt. The client leaves a majority only if none of its nodes responds.
func (c *cluster) preferMajority(offered *pb.Topology) *pb.Topology {
	if v := c.view.Load(); offered.GetLacksMajority() && !v.lacksMajority && offered.ClusterId == v.id {
		return cmp.Or(c.findMajority(), offered)
	}
	return offered
}

// findMajority asks all nodes, dead ones included, and returns the first topology with a majority, or nil.
func (c *cluster) findMajority() *pb.Topology {
	v := c.view.Load()
	ctx, cancel := context.WithTimeout(c.life, askTimeout)
	defer cancel()
	topologies := make(chan *pb.Topology, len(v.nodes))
	for _, n := range v.nodes {
		go func() {
			response, _ := pb.NewClusterServiceClient(n.conn).Describe(n.outgoing(ctx), &pb.DescribeRequest{})
			topologies <- response.GetTopology()
		}()
	}
	for range v.nodes {
		if topology := <-topologies; topology != nil && topology.ClusterId == v.id && !topology.LacksMajority {
			return topology
		}
	}
	return nil
}

// adopt switches to a topology. With nil, it connects to the seeds.
func (c *cluster) adopt(topology *pb.Topology) error {
	old := c.view.Load()
	next := &view{id: topology.GetClusterId(), ring: old.ring.Update(topology), epoch: topology.GetRingEpoch()}
	if topology != nil && len(next.ring.Members) == 0 {
		return errNotReady
	}
	next.protected, next.lacksMajority = topology.GetProtectedKeys(), topology.GetLacksMajority()
	next.exact = topology.GetNearCacheKeys()
	// A node that is the primary of no loaded key has counted no client.
	next.origins, next.loadingClients = topology.GetOrigins(), cmp.Or(topology.GetLoadingClients(), old.loadingClients)
	var addresses []string
	for _, member := range next.ring.Members {
		addresses = append(addresses, member.Address)
	}
	addresses = append(addresses, c.seeds...)
	for _, member := range topology.GetMembers() {
		if member.State == pb.MemberState_MEMBER_STATE_DEAD { // It may be serving behind a partition.
			addresses = append(addresses, member.Address)
		}
	}
	known := map[string]*node{}
	for _, n := range old.nodes {
		known[n.address] = n
	}
	defer func() {
		for _, n := range known {
			if !slices.Contains(c.view.Load().nodes, n) {
				time.AfterFunc(c.timeout, n.close) // Calls in flight may finish.
			}
		}
	}()
	for i, address := range addresses {
		if known[address] == nil {
			n, err := c.connect(address)
			if err != nil {
				return err
			}
			known[address] = n
		}
		if i < len(next.ring.Members) || !slices.Contains(c.seeds, address) {
			known[address].clusterID.Store(url.PathEscape(topology.ClusterId))
		}
		next.nodes = append(next.nodes, known[address])
	}
	c.view.Store(next)
	c.near.Follow(next.exact)
	return nil
}

func (c *cluster) connect(address string) (*node, error) {
	conn, err := grpc.NewClient(address, c.dial...)
	if err != nil {
		return nil, err
	}
	n := &node{cluster: c, address: address, conn: conn}
	n.life, n.close = context.WithCancel(c.life)
	context.AfterFunc(n.life, func() { conn.Close() })
	return n, nil
}

// outgoing adds the header with which a node of another cluster refuses calls, if it has taken over the address.
func (n *node) outgoing(ctx context.Context) context.Context {
	if id, ok := n.clusterID.Load().(string); ok {
		return metadata.AppendToOutgoingContext(ctx, "cacheservice-cluster", id)
	}
	return ctx
}

func (n *node) describe() (*pb.Topology, error) {
	ctx, cancel := context.WithTimeout(n.outgoing(n.life), n.cluster.timeout)
	defer cancel()
	response, err := pb.NewClusterServiceClient(n.conn).Describe(ctx, &pb.DescribeRequest{})
	if err != nil {
		return nil, fromStatus(status.Convert(err))
	}
	if !n.mayBelongTo(response.Topology.GetClusterId()) {
		return nil, errOtherCluster
	}
	// The node counts each stream as a client, so this client has the shares of all its streams.
	if own := uint32(n.queues[leasedGetColumns].open.Load()); own > 1 && response.Topology != nil {
		response.Topology.LoadingClients = (response.Topology.LoadingClients + own - 1) / own
	}
	return response.Topology, nil
}

// mayBelongTo reports whether the client follows this node into a cluster. Only a seed can introduce a new one, once
// the old one is gone. Otherwise, another cluster has reused the address.
func (n *node) mayBelongTo(clusterID string) bool {
	v := n.cluster.view.Load()
	survives := func(member *node) bool { return member != n && !member.down.Load() }
	return clusterID == v.id ||
		slices.Contains(n.cluster.seeds, n.address) && !slices.ContainsFunc(v.nodes[:len(v.ring.Members)], survives)
}

// avoid sends calls to other nodes until this one has responded to a probe.
func (n *node) avoid() {
	if n.avoided.Swap(true) {
		return
	}
	go func() {
		for {
			topology, err := n.describe()
			down := isTransient(err)
			n.silent.Store(errors.Is(err, context.DeadlineExceeded))
			if wasDown := n.down.Swap(down); down && !wasDown && n.life.Err() == nil {
				n.cluster.log.Warn("cacheservice: node is unreachable", "address", n.address, "error", err)
			}
			if err == nil && topology.GetClusterId() != n.cluster.view.Load().id {
				n.cluster.refreshFrom(n)
			}
			if !sleep(n.life, probePause) || !down {
				n.avoided.Store(false)
				return
			}
			n.cluster.refreshFrom(n.cluster.pick("", nil)) // A new address does not change the ring's epoch.
		}
	}()
}

// Invoke implements [grpc.ClientConnInterface].
func (c *cluster) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	key := method
	if keyed, ok := request.(interface{ GetKey() string }); ok {
		key = keyed.GetKey()
	}
	c.outdate(method, request)
	defer c.outdate(method, request)
	n := c.pick(key, nil)
	err := n.conn.Invoke(n.outgoing(ctx), method, request, response, options...)
	if err == nil && !n.avoided.Load() {
		c.refreshIfDue(n)
	}
	n.observeError(ctx, err)
	return err
}

// NewStream implements [grpc.ClientConnInterface].
func (c *cluster) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	n := c.pick(method, nil)
	stream, err := n.conn.NewStream(n.outgoing(ctx), desc, method, options...)
	n.observeError(ctx, err)
	return stream, err
}

func (n *node) observeEpoch(epoch uint64) {
	if epoch != n.cluster.view.Load().epoch && !n.avoided.Load() {
		n.cluster.refreshFrom(n)
	}
}

// observeError avoids the node if it is to blame for the error of a stub.
func (n *node) observeError(ctx context.Context, err error) {
	if err != nil && ctx.Err() != context.Canceled {
		if e := fromStatus(status.Convert(err)); isCutOff(e) || isTransient(e) && e.Reason == "" {
			n.avoid()
		}
	}
}

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool { return limit{caller: ctx}.sleep(d) }
