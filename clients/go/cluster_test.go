package cacheservice_test

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	. "cacheservice"
	"cacheservice/cachetest"
	pb "cacheservice/v1"
)

const seed, member = "passthrough:///seed", "passthrough:///member"

// inClusters connects to a fake whose addresses each report their own cluster, and refuse streams for any other.
func inClusters(t *testing.T, clusterAt func(address string) (id, onlyMember string)) fixture {
	config := cachetest.NewServer(t).Config()
	config.Addresses = []string{seed}
	config.DialOptions = append(config.DialOptions, grpc.WithUnaryInterceptor(func(
		_ context.Context, _ string, _, response any, conn *grpc.ClientConn, _ grpc.UnaryInvoker, _ ...grpc.CallOption,
	) error {
		id, address := clusterAt(conn.Target())
		response.(*pb.DescribeResponse).Topology = &pb.Topology{ClusterId: id, RingEpoch: 1, VirtualNodes: 1, Members: []*pb.Member{{
			NodeId: "n1", Address: address, Weight: 1, State: pb.MemberState_MEMBER_STATE_ALIVE, Phase: pb.MemberPhase_MEMBER_PHASE_SERVING,
		}}}
		return nil
	}), grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		id, _ := clusterAt(conn.Target())
		headers, _ := metadata.FromOutgoingContext(ctx)
		if intended := headers.Get("cacheservice-cluster"); len(intended) > 0 && intended[0] != id {
			return nil, status.Error(codes.Unavailable, "another cluster")
		}
		if id == "foreign" {
			t.Error("the client uses a foreign cluster")
		}
		return open(ctx, desc, conn, method, options...)
	}))
	defer synctest.Wait() // For the first topology.
	return newFixture(t, config)
}

func TestClusterThatTakesOverAMembersAddressIsNotFollowed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isReused atomic.Bool
		f := inClusters(t, func(address string) (string, string) {
			if address == member && isReused.Load() {
				return "foreign", member
			}
			return "own", member
		})
		f.equal(f.isMissing(), true) // Its response has another epoch, so the member will be asked for the topology.
		isReused.Store(true)
		time.Sleep(time.Second)
		must(f.cache.Set(f.ctx, f.key, "a"))
	})
}

func TestClusterThatReplacesTheOldOneAtASeedIsFollowed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var id atomic.Value
		id.Store("old")
		f := inClusters(t, func(string) (string, string) { return id.Load().(string), seed })
		id.Store("new")
		f.is(errorOf(f.cache.Set(f.ctx, f.key, "a")), nil)
	})
}

// offline keeps a client from connecting to anything.
var offline = []grpc.DialOption{
	grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return nil, net.ErrClosed }),
}

func TestAddressesThatCannotWorkAreRefused(t *testing.T) {
	for _, address := range []string{"", "localhost", "a:7700,b:7700", "http://localhost:7700", " a:7700"} {
		fixture{T: t}.is(errorOf(New(Config{Addresses: []string{address}, DialOptions: offline})), ErrInvalidArgument)
	}
	for _, address := range []string{"127.0.0.1:1", "[::1]:1", "dns:///127.0.0.1:1", "unix:/missing"} {
		must(New(Config{Addresses: []string{address}, DialOptions: offline})).Close()
	}
}

func TestASlowHandshakeIsNotBegunAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var attempts atomic.Int32
		client, err := New(Config{Addresses: []string{seed}, DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
				attempts.Add(1)
				ours, theirs := net.Pipe()
				go io.Copy(io.Discard, theirs)
				return ours, nil
			}),
		}})
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(19 * time.Second)
		if got := attempts.Load(); got != 1 {
			t.Errorf("%d attempts to connect", got)
		}
		client.Close()
		time.Sleep(time.Minute)
	})
}
