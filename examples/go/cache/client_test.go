package cache

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	pb "cacheexample/cacheservice/v1"
)

// fake simulates all nodes. A key is its own value, and a response has room for one value.
type fake struct {
	pb.UnimplementedCacheServiceServer
	pb.UnimplementedClusterServiceServer
	members          chan string // The address of the only member, whenever it changes.
	streams, batches atomic.Int32
	isShared         atomic.Bool // Whether a batch had the keys of several calls.
	isDown           atomic.Bool
}

func (f *fake) Exchange(stream pb.CacheService_ExchangeServer) error {
	f.streams.Add(1)
	defer f.streams.Add(-1)
	full, _ := status.New(codes.ResourceExhausted, "").WithDetails(&errdetails.ErrorInfo{Reason: "ANSWER_TOO_LARGE"})
	for {
		request, err := stream.Recv()
		if err != nil {
			return err
		}
		f.batches.Add(1)
		keys := request.GetGet().GetKeys()
		switch keys[0] {
		case "secret":
			return status.Error(codes.Unauthenticated, "")
		case "drains":
			return nil
		case "frozen":
			continue
		case "slow":
			time.Sleep(time.Duration(request.TimeoutMs+1) * time.Millisecond)
		}
		read := &pb.GetResultColumns{Outcomes: []pb.GetOutcome{pb.GetOutcome_GET_OUTCOME_HIT}, Values: [][]byte{[]byte(keys[0])}}
		response := &pb.ExchangeResponse{Batch: &pb.ExchangeResponse_Get{Get: read}}
		for row := 1; row < len(keys); row++ {
			f.isShared.Store(true)
			response.Errors = append(response.Errors, &pb.ExchangeError{Index: uint32(row), Status: full.Proto()})
		}
		if err := stream.Send(response); err != nil || keys[0] == "last" {
			return err
		}
	}
}

func (f *fake) WatchTopology(_ *pb.WatchTopologyRequest, stream pb.ClusterService_WatchTopologyServer) error {
	for {
		select {
		case address := <-f.members:
			_ = stream.Send(&pb.WatchTopologyResponse{Topology: viewOf(address)})
		case <-stream.Context().Done():
			return nil
		}
	}
}

// viewOf returns a cluster of members whose ids are their addresses.
func viewOf(addresses ...string) *pb.Topology {
	view := &pb.Topology{VirtualNodes: 4}
	for _, address := range addresses {
		view.Members = append(view.Members, &pb.Member{
			NodeId: address, Address: address, Weight: 1,
			State: pb.MemberState_MEMBER_STATE_ALIVE, Phase: pb.MemberPhase_MEMBER_PHASE_SERVING,
		})
	}
	return view
}

// simulate runs a test in virtual time, where sleeping takes none.
func simulate(t *testing.T, name string, f *fake, test func(*testing.T, *Client, *fake), options ...grpc.DialOption) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			f.members = make(chan string)
			listener, server := bufconn.Listen(1<<20), grpc.NewServer()
			pb.RegisterCacheServiceServer(server, f)
			pb.RegisterClusterServiceServer(server, f)
			go server.Serve(listener)
			dial := grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
				if f.isDown.Load() {
					return nil, net.ErrClosed
				}
				return listener.Dial()
			})
			c := New([]string{"passthrough:///seed"}, append(options, dial, grpc.WithTransportCredentials(insecure.NewCredentials()))...)
			defer time.Sleep(time.Minute) // Any goroutine that is left then fails the test.
			defer server.Stop()
			defer c.Close()
			test(t, c, f)
		})
	})
}

func expect(t *testing.T, c *Client, key string, code codes.Code) {
	value, _, err := c.Get(t.Context(), key)
	if status.Code(err) != code || err == nil && string(value) != key {
		t.Errorf("%s: got %q and %v, expected %v", key, value, err, code)
	}
}

// The owners are those that cacheservice/ring.py computes.
func TestRing(t *testing.T) {
	r := newRing(viewOf("a", "b", "c"))
	for key, owner := range map[string]string{
		"k0": "b", "k1": "a", "k2": "c", "k3": "c", "k4": "c", "k5": "a", "k6": "b", "k7": "c",
		"a#0": "a", "b#1": "c", "c#2": "a", // At the very position of a virtual node.
		"x{k1}": "a", "x{k2}y": "c", "{}k1": "b",
	} {
		if got := r.addresses[r.owner(key)]; got != owner {
			t.Errorf("%s: got %s, expected %s", key, got, owner)
		}
	}
}

func TestClient(t *testing.T) {
	for key, code := range map[string]codes.Code{
		"secret": codes.Unauthenticated, "drains": codes.Unavailable, "frozen": codes.Unavailable, "last": codes.OK, "slow": codes.OK,
	} {
		simulate(t, "a batch has its own status, and spares the next: "+key, &fake{}, func(t *testing.T, c *Client, _ *fake) {
			for range 2 * streams {
				expect(t, c, key, code)
				expect(t, c, "next", codes.OK)
			}
		})
	}
	simulate(t, "values that did not fit are read again", &fake{}, func(t *testing.T, c *Client, f *fake) {
		for range streams + 2 { // The last two share a batch.
			go expect(t, c, "slow", codes.OK)
			synctest.Wait()
		}
		if time.Sleep(time.Minute); !f.isShared.Load() {
			t.Error("no calls shared a batch")
		}
	})
	simulate(t, "a batch that cannot be sent says why", &fake{}, func(t *testing.T, c *Client, _ *fake) {
		expect(t, c, string(make([]byte, 200)), codes.ResourceExhausted)
		expect(t, c, "next", codes.OK)
	}, grpc.WithDefaultCallOptions(grpc.MaxCallSendMsgSize(100)))
	simulate(t, "a cancelled call is not sent", &fake{}, func(t *testing.T, c *Client, f *fake) {
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, _, err := c.Get(ctx, "key")
		if synctest.Wait(); err != context.Canceled || f.batches.Load() != 0 {
			t.Errorf("got %v after %d batches", err, f.batches.Load())
		}
	})
	simulate(t, "nodes are given up when they leave, and may return", &fake{}, func(t *testing.T, c *Client, f *fake) {
		for _, name := range []string{"a", "b", "a"} {
			f.members <- "passthrough:///" + name
			if time.Sleep(2 * batchTimeout); f.streams.Load() != 0 {
				t.Error("a stream to the previous node is open")
			}
			expect(t, c, "key", codes.OK)
		}
	})
	down := &fake{}
	down.isDown.Store(true)
	simulate(t, "calls succeed soon after a long outage", down, func(t *testing.T, c *Client, f *fake) {
		time.Sleep(10 * time.Minute)
		expect(t, c, "key", codes.Unavailable)
		f.isDown.Store(false)
		time.Sleep(2 * batchTimeout)
		expect(t, c, "key", codes.OK)
	})
}
