// Package cache is a cacheservice client for high rates of small reads and writes. It batches concurrent calls on
// Exchange streams to the keys' primaries, and fails over to other nodes.
package cache

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/zeebo/xxh3"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "cacheexample/cacheservice/v1"
)

const (
	keysInBatch  = 1_000       // The nodes accept 10,000.
	bytesInBatch = 1 << 20     // A larger value travels alone.
	maxWaiting   = 64          // Batches in a queue.
	streams      = 3           // For each queue. Each has one batch under way, while the next one grows.
	batchTimeout = time.Second // Then the next node is asked.
	maxAnswer    = 33 << 20    // What the nodes send at most in one message by default.
)

var errNoAnswer = status.Error(codes.Unavailable, "no node answered")
var failuresOfNode = []codes.Code{codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Internal}

// Client is safe for concurrent use. Use one in the whole process.
type Client struct {
	Close   context.CancelFunc // Ends all connections. Calls that are under way fail.
	life    context.Context
	options []grpc.DialOption
	ring    atomic.Pointer[ring]
	nodes   map[string]*node // By address. Only watch uses it; calls find their nodes in the ring.
}

type node struct {
	life          context.Context
	end           context.CancelCauseFunc
	connection    *grpc.ClientConn
	reads, writes queue
}

type queue struct {
	mutex   sync.Mutex
	open    *batch // The last of those waiting, which further calls may join.
	waiting chan *batch
}

// batch holds one row per call. It is done once it has a response or an error.
type batch struct {
	context.Context
	finish   context.CancelCauseFunc
	columns  pb.SetColumns // Reads have keys alone.
	bytes    int
	response atomic.Pointer[pb.ExchangeResponse]
}

// ring maps keys to nodes, as cacheservice/ring.py does. It is immutable once in use.
type ring struct {
	addresses []string       // Of all nodes in the ring.
	nodes     []*node        // One for each address.
	owners    map[uint64]int // The index of a node, by the positions of its virtual nodes.
	positions []uint64       // The same positions in order; at least one.
}

// New returns a client that discovers the cluster from seeds (HOST:PORT). It needs transport credentials.
func New(addresses []string, options ...grpc.DialOption) *Client {
	pauses := backoff.Config{BaseDelay: time.Second, MaxDelay: time.Second, Multiplier: 1, Jitter: 0.2} // The default grows to two minutes.
	c := &Client{nodes: map[string]*node{}, options: append([]grpc.DialOption{
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: 5 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxAnswer)),
		grpc.WithInitialWindowSize(maxAnswer), // Spares a PING a batch.
	}, options...)}
	c.life, c.Close = context.WithCancel(context.Background())
	c.follow(&ring{addresses: addresses, positions: []uint64{0}}, nil) // For now, the first one owns all keys.
	go c.watch(c.ring.Load().nodes)
	return c
}

// Get returns the value of the key, and whether there is one.
func (c *Client) Get(ctx context.Context, key string) ([]byte, bool, error) {
	return c.do(ctx, key, func(n *node) (*batch, int) { return n.reads.add(n.life, key, nil, 0) })
}

// Set writes a copy of the value. It expires after ttl, rounded up to milliseconds; 0 is the namespace's default.
func (c *Client) Set(ctx context.Context, key string, value []byte, ttl time.Duration) error {
	if ttl < 0 {
		return status.Errorf(codes.InvalidArgument, "ttl must be at least 0, got %v", ttl)
	}
	value, ttlMs := append([]byte{}, value...), uint64((ttl + time.Millisecond - 1).Milliseconds())
	_, _, err := c.do(ctx, key, func(n *node) (*batch, int) { return n.writes.add(n.life, key, value, ttlMs) })
	return err
}

// do adds a call to a batch for the key's primary, and retries on other nodes until one responds. Both reads and
// writes are idempotent.
func (c *Client) do(ctx context.Context, key string, join func(*node) (*batch, int)) (value []byte, found bool, err error) {
	if !utf8.ValidString(key) {
		return nil, false, status.Error(codes.InvalidArgument, "key must be UTF-8")
	}
	r, err := c.ring.Load(), cmp.Or(ctx.Err(), errNoAnswer)
	for turn := 0; turn < len(r.nodes) && slices.Contains(failuresOfNode, status.Code(err)); turn++ {
		value, found, err = r.nodes[(r.owner(key)+turn)%len(r.nodes)].ask(ctx, join)
	}
	return value, found, err
}

func (n *node) ask(ctx context.Context, join func(*node) (*batch, int)) ([]byte, bool, error) {
	b, row := join(n)
	select {
	case <-b.Done():
	case <-ctx.Done():
		return nil, false, ctx.Err()
	}
	response := b.response.Load()
	if response == nil {
		return nil, false, context.Cause(b)
	}
	if at := slices.IndexFunc(response.Errors, func(e *pb.ExchangeError) bool { return int(e.Index) == row }); at >= 0 {
		for _, detail := range status.FromProto(response.Errors[at].Status).Details() {
			if info, _ := detail.(*errdetails.ErrorInfo); info.GetReason() == "ANSWER_TOO_LARGE" && len(b.columns.Keys) > 1 {
				return n.ask(ctx, join) // The values of other callers have filled the answer.
			}
		}
		return nil, false, status.ErrorProto(response.Errors[at].Status)
	}
	if read := response.GetGet(); read != nil {
		outcome := read.Outcomes[row]
		return read.Values[row], outcome == pb.GetOutcome_GET_OUTCOME_HIT || outcome == pb.GetOutcome_GET_OUTCOME_STALE, nil
	}
	return nil, false, status.ErrorProto(response.Refused)
}

func newRing(view *pb.Topology) *ring {
	made := &ring{owners: map[uint64]int{}}
	for _, member := range view.GetMembers() {
		isThere := member.State == pb.MemberState_MEMBER_STATE_ALIVE || member.State == pb.MemberState_MEMBER_STATE_WARMING ||
			member.State == pb.MemberState_MEMBER_STATE_SUSPECT
		hasKeys := member.Phase == pb.MemberPhase_MEMBER_PHASE_WARMING || member.Phase == pb.MemberPhase_MEMBER_PHASE_SERVING
		if isThere && hasKeys {
			for number := range cmp.Or(member.VirtualNodes, view.VirtualNodes) * member.Weight {
				made.owners[xxh3.HashString(fmt.Sprintf("%s#%d", member.NodeId, number))] = len(made.addresses)
			}
			made.addresses = append(made.addresses, member.Address)
		}
	}
	made.positions = slices.Sorted(maps.Keys(made.owners))
	return made
}

// owner returns the index of the node that has the first position after that of the key.
func (r *ring) owner(key string) int {
	_, rest, _ := strings.Cut(key, "{")
	if tag, _, closed := strings.Cut(rest, "}"); closed && tag != "" {
		key = tag // Keys with the same hash tag, in {...}, have the same owner.
	}
	next, _ := slices.BinarySearch(r.positions, xxh3.HashString(key)+1)
	return r.owners[r.positions[next%len(r.positions)]]
}

// follow switches to a new ring. After a grace period, it disconnects from removed nodes other than the seeds.
func (c *Client) follow(next *ring, seeds []*node) {
	for _, address := range next.addresses {
		if c.nodes[address] == nil {
			c.nodes[address] = c.connect(address)
		}
		next.nodes = append(next.nodes, c.nodes[address])
	}
	c.ring.Store(next)
	for address, n := range c.nodes {
		if !slices.Contains(next.nodes, n) && !slices.Contains(seeds, n) {
			delete(c.nodes, address)
			time.AfterFunc(batchTimeout, func() { n.end(errNoAnswer) })
		}
	}
}

func (c *Client) connect(address string) *node {
	connection, err := grpc.NewClient(address, c.options...)
	n := &node{connection: connection}
	n.reads.waiting, n.writes.waiting = make(chan *batch, maxWaiting), make(chan *batch, maxWaiting)
	if n.life, n.end = context.WithCancelCause(c.life); err != nil {
		n.end(err) // All its calls fail with this.
		return n
	}
	context.AfterFunc(n.life, func() { connection.Close() })
	for range streams {
		go n.serve(&n.reads)
		go n.serve(&n.writes)
	}
	return n
}

// watch keeps the ring up to date from any reachable node.
func (c *Client) watch(seeds []*node) {
	for ; c.life.Err() == nil; time.Sleep(batchTimeout / 10) {
		for _, n := range slices.Concat(seeds, c.ring.Load().nodes) {
			if n.life.Err() == nil {
				ctx, cancel := context.WithTimeout(n.life, 10*time.Second) // The node may be frozen.
				views, err := pb.NewClusterServiceClient(n.connection).WatchTopology(ctx, &pb.WatchTopologyRequest{})
				for view := new(pb.WatchTopologyResponse); err == nil; {
					view, err = views.Recv()
					if next := newRing(view.GetTopology()); len(next.positions) > 0 {
						c.follow(next, seeds)
					}
				}
				cancel()
			}
		}
	}
}

// add returns the batch that a call has joined, and its row there. The value of a read is nil.
func (q *queue) add(life context.Context, key string, value []byte, ttlMs uint64) (*batch, int) {
	q.mutex.Lock()
	defer q.mutex.Unlock()
	b, size := q.open, len(key)+len(value)
	if b == nil || len(b.columns.Keys) == keysInBatch || b.bytes+size > bytesInBatch {
		b = &batch{}
		b.Context, b.finish = context.WithCancelCause(life)
		select {
		case q.waiting <- b:
			q.open = b
		default:
			b.finish(status.Errorf(codes.Unavailable, "%d batches are waiting for a node", maxWaiting))
		}
	}
	b.bytes += size
	if b.columns.Keys = append(b.columns.Keys, key); value != nil {
		b.columns.Values, b.columns.TtlMs = append(b.columns.Values, value), append(b.columns.TtlMs, ttlMs)
	}
	return b, len(b.columns.Keys) - 1
}

// take waits for a batch and closes it to further calls. It returns nil once the node is removed.
func (q *queue) take(life context.Context) (b *batch) {
	select {
	case b = <-q.waiting:
		runtime.Gosched() // Callers that have just been answered may ask again.
	case <-life.Done():
	}
	q.mutex.Lock()
	defer q.mutex.Unlock()
	if q.open == b {
		q.open = nil
	}
	return b
}

// serve sends the queued batches, and reopens failed streams, until the node is removed.
func (n *node) serve(q *queue) {
	for b := q.take(n.life); b != nil; {
		ctx, cancel := context.WithCancel(n.life)
		patience := time.AfterFunc(batchTimeout, cancel)
		stream, err := pb.NewCacheServiceClient(n.connection).Exchange(ctx)
		for first := b; b != nil; patience.Reset(batchTimeout) {
			if err == nil {
				err = b.send(stream)
			}
			isLate := !patience.Stop()
			if err != nil && !isLate && b != first {
				break // The stream may have ended while it was idle, so the batch gets a new one.
			}
			if isLate || err == io.EOF { // A node that drains ends its streams with OK.
				err = errNoAnswer
			}
			b.finish(err)
			if b = q.take(n.life); err != nil {
				break
			}
		}
		cancel()
	}
}

// send gives the node less time than the client waits, so that one slow key does not fail the others.
func (b *batch) send(stream pb.CacheService_ExchangeClient) error {
	request := &pb.ExchangeRequest{TimeoutMs: uint32(batchTimeout.Milliseconds() * 9 / 10)}
	if request.Batch = (&pb.ExchangeRequest_Set{Set: &b.columns}); b.columns.Values == nil {
		request.Batch = &pb.ExchangeRequest_Get{Get: &pb.GetColumns{Keys: b.columns.Keys, ValuesOnly: true}}
	}
	_ = stream.Send(request) // If it fails, the stream ends, and Recv tells why.
	response, err := stream.Recv()
	b.response.Store(response)
	return err
}
