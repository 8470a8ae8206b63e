package near

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// These tests decide when each message arrives. clients/conformance/test_near_cache.py has real nodes.

const key, exactLease = "exact:1", 147 * time.Millisecond

// fixture is a cache with a node that responds when the test says so.
type fixture struct {
	*testing.T
	*Cache
	grpc.ClientStream
	life      context.Context
	requests  chan *driver.HoldRequest
	responses chan *driver.HoldResponse
	failures  chan error
	opened    atomic.Int32
}

func newFixture(t *testing.T, maxBytes int) *fixture {
	f := &fixture{
		T: t, life: t.Context(),
		requests: make(chan *driver.HoldRequest, 100), responses: make(chan *driver.HoldResponse), failures: make(chan error, 1),
	}
	f.Cache = New(Config{
		Prefixes: []string{"asked:"}, MaxBytes: maxBytes, Timeout: time.Minute,
		Primary: func(string) Node { return f }, Logger: slog.New(slog.DiscardHandler),
	})
	f.Follow(&pb.KeySet{Exceptions: []string{"exact"}})
	t.Cleanup(f.Close)
	f.get("exact:connect")
	f.get("exact:connect")
	f.sent()
	return f
}

func simulate(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) { test(newFixture(t, 0)) })
}

func (f *fixture) Hold() (driver.DriverService_HoldClient, error) { f.opened.Add(1); return f, nil }
func (f *fixture) Send(message *driver.HoldRequest) error         { f.requests <- message; return nil }
func (f *fixture) CloseSend() error                               { return nil }
func (f *fixture) Context() context.Context                       { return f.life }

func (f *fixture) Recv() (*driver.HoldResponse, error) {
	select {
	case response := <-f.responses:
		return response, nil
	case err := <-f.failures:
		return nil, err
	case <-f.life.Done():
		return nil, io.EOF
	}
}

func (f *fixture) Sleep(d time.Duration) {
	select {
	case <-time.After(d):
	case <-f.life.Done():
	}
}

func (f *fixture) equal(got, want any) {
	if f.Helper(); got != want {
		f.Fatalf("got %#v, want %#v", got, want)
	}
}

// get returns the value of a copy, or "" for a read that takes the ordinary way.
func (f *fixture) get(key string) string {
	if held := f.Read(f.life, key, false); held != nil {
		return held.Value
	}
	return ""
}

// begin starts a read, and returns it with the request that it has caused, if any.
func (f *fixture) begin(key string) (<-chan string, *driver.HoldRequest) {
	result := make(chan string, 1)
	go func() { result <- f.get(key) }()
	return result, f.sent()
}

func (f *fixture) sent() *driver.HoldRequest {
	synctest.Wait()
	select {
	case request := <-f.requests:
		return request
	default:
		return nil
	}
}

func (f *fixture) respond(response *driver.HoldResponse) {
	f.responses <- response
	synctest.Wait()
}

func grant(request *driver.HoldRequest, value string) *driver.HoldResponse {
	response := &driver.HoldResponse{RequestId: request.RequestId, LeaseMs: 2_000, ExactLeaseMs: 150}
	for _, read := range request.Reads {
		found := &driver.GetResponse{Outcome: pb.GetOutcome_GET_OUTCOME_HIT, Value: []byte(value)}
		result := &driver.KeyResult{Result: &driver.KeyResult_Get{Get: found}}
		response.Copies = append(response.Copies, &driver.Copy{Result: result, Exact: strings.HasPrefix(read.GetGet().Key, "exact:")})
	}
	return response
}

// repeat makes the first read of a key, and begins the second.
func (f *fixture) repeat(key string) (<-chan string, *driver.HoldRequest) {
	f.equal(f.get(key), "")
	return f.begin(key)
}

func (f *fixture) hold(key, value string) {
	read, request := f.repeat(key)
	f.respond(grant(request, value))
	f.equal(<-read, value)
}

func (f *fixture) isServed(key string) bool { return f.serve(key, false) != nil }

func TestALeaseCountsFromItsRequest(t *testing.T) {
	simulate(t, func(f *fixture) {
		read, request := f.repeat(key)
		time.Sleep(40 * time.Millisecond)
		f.respond(grant(request, "1"))
		f.equal(<-read, "1")
		time.Sleep(exactLease - 40*time.Millisecond - 1)
		f.equal(f.isServed(key), true)
		time.Sleep(1)
		f.equal(f.isServed(key), false)
	})
}

func TestEitherClockEndsALease(t *testing.T) {
	for name, each := range map[string]struct {
		now  moment
		want time.Duration
	}{
		"the machine was suspended":   {moment{11, 90}, 70},
		"the wall clock was set back": {moment{15, 0}, 5},
		"the clocks were replaced":    {moment{9, 19}, forever},
	} {
		if got := each.now.since(moment{10, 20}); got != each.want {
			t.Errorf("%s: got %v, want %v", name, got, each.want)
		}
	}
}

func TestABusyClientRenewsAheadOnceAndAnIdleOneSendsOnlyItsHits(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.hold(key, "1")
		time.Sleep(exactLease * 6 / 10)
		f.equal(f.get(key)+f.get(key), "11")
		renewal := f.sent()
		f.equal(len(renewal.Reads), 0)
		f.respond(grant(renewal, ""))
		time.Sleep(time.Hour)
		report := f.sent()
		f.equal(fmt.Sprintf("%d %d %s %d", report.RequestId, len(report.Uses), report.Uses[0].Key, report.Uses[0].Reads), "0 1 exact:1 2")
		f.equal(f.sent() == nil, true)
	})
}

func TestARenewalDoesNotCoverACopyThatItsResponseRecalls(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.hold(key, "1")
		time.Sleep(exactLease)
		read, renewal := f.begin(key)
		response := grant(renewal, "")
		response.Recall = &driver.Recall{Number: 7, Keys: []string{key}}
		f.respond(response)
		f.equal(<-read, "")
		f.equal(f.sent().Confirmed, uint64(7))
	})
}

func TestARecallCanEndTheLeasesOrTakeAllCopies(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.hold(key, "1")
		f.respond(&driver.HoldResponse{Recall: &driver.Recall{Number: 1, EndsLeases: true}})
		f.equal(f.isServed(key), false)
		f.equal(f.Stats().Copies, 1)
		f.respond(&driver.HoldResponse{Recall: &driver.Recall{Number: 2, All: true}})
		f.equal(f.Stats(), Stats{})
	})
}

func TestACopyThatAnOwnWriteHasOvertakenIsNotKept(t *testing.T) {
	simulate(t, func(f *fixture) {
		read, request := f.repeat("asked:1")
		f.Written("asked:1")
		f.respond(grant(request, "old"))
		f.equal(<-read, "")
		f.equal(f.Stats().Copies, 0)
	})
}

func TestALeaseThatAnOwnInvalidationHasOvertakenIsNotTaken(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.hold("asked:1", "old")
		read, request := f.repeat("asked:2")
		f.Invalidated()
		f.respond(grant(request, "old"))
		f.equal(<-read, "")
		f.equal(f.isServed("asked:1"), false)
	})
}

func TestACopyThatIsNotExactNeedsTheOption(t *testing.T) {
	simulate(t, func(f *fixture) {
		read, request := f.repeat(key)
		response := grant(request, "1")
		response.Copies[0].Exact = false
		f.respond(response)
		f.equal(<-read, "")
	})
}

func TestAKeyWhoseCopyHasNotPaidIsLeftAlone(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.hold(key, "1")
		f.Written(key)
		for range ordinaryReads {
			f.get(key)
		}
		f.equal(f.sent() == nil, true)
		_, request := f.begin(key)
		f.equal(len(request.Reads), 1)
	})
}

func TestReadsShareARequestAndDoNotWaitLongForASilentNode(t *testing.T) {
	simulate(t, func(f *fixture) {
		began := time.Now()
		first, _ := f.repeat(key)
		second, request := f.begin(key)
		f.equal(request == nil, true)
		f.equal(<-first+<-second+f.get(key), "")
		f.equal(time.Since(began), maxWait)
	})
}

func TestANodeThatRefusesALeaseIsLeftAlone(t *testing.T) {
	simulate(t, func(f *fixture) {
		_, request := f.repeat(key)
		f.respond(&driver.HoldResponse{RequestId: request.RequestId, LeaseMs: 2_000})
		_, request = f.begin(key)
		f.equal(request == nil, true)
		time.Sleep(refusalPause)
		_, request = f.begin(key)
		f.equal(len(request.Reads), 1)
	})
}

func TestAStreamThatFailsTakesItsCopiesAndIsOpenedAgainLater(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.hold(key, "1")
		f.failures <- status.Error(codes.Unavailable, "")
		synctest.Wait()
		f.equal(f.Stats(), Stats{})
		for i, wait := range []time.Duration{failurePause - 1, 1} {
			time.Sleep(wait)
			synctest.Wait()
			f.equal(f.get(key)+f.get(key), "")
			synctest.Wait()
			f.equal(int(f.opened.Load()), 1+i)
		}
	})
}

func TestTheLeastRecentlyUsedCopyMakesRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = copyOverhead + len(key) + 1
		f := newFixture(t, 2*size)
		f.hold("exact:1", "1")
		f.hold("exact:2", "2")
		f.get("exact:1")
		f.hold("exact:3", "3")
		f.equal(f.Stats(), Stats{Hits: 1, Copies: 2, Bytes: 2 * size})
		f.equal(f.isServed("exact:2"), false)
		read, request := f.repeat("exact:4")
		f.respond(grant(request, strings.Repeat("x", 2*size)))
		f.equal(<-read, "")
		f.equal(f.Stats().Copies, 2)
		f.find("exact:3").KeepDecoded(3, 8)
		f.equal(f.Stats(), Stats{Hits: 1, Copies: 1, Bytes: size + 8})
	})
}

func TestClientsShareTheirLimitButNoCopies(t *testing.T) {
	simulate(t, func(f *fixture) {
		other, large := newFixture(f.T, 0), strings.Repeat("x", processBytes/2)
		f.hold(key, large)
		other.hold(key, large)
		f.equal(f.Stats(), Stats{})
		f.equal(other.Stats().Copies, 1)
	})
}

// A node changes its keys and recalls them, as readers race with it. Once a recall is confirmed, no read may be old.
func TestNoReadIsOlderThanAConfirmedRecall(t *testing.T) {
	simulate(t, func(f *fixture) {
		const keys, changes = 4, 300
		var acknowledged [keys]atomic.Int64
		var isOver atomic.Bool
		var readers sync.WaitGroup
		for range 3 {
			readers.Go(func() {
				for i := 0; !isOver.Load(); i++ {
					least := acknowledged[i%keys].Load()
					if got, err := strconv.ParseInt(f.get(fmt.Sprint("exact:", i%keys)), 10, 64); err == nil && got < least {
						f.Errorf("read %d after %d", got, least)
					}
					if i%20 == 0 {
						time.Sleep(time.Millisecond)
					}
				}
			})
		}
		serve := func(request *driver.HoldRequest, number uint64) {
			if request.RequestId != 0 {
				f.responses <- grant(request, fmt.Sprint(number))
			}
		}
		random := rand.New(rand.NewPCG(1, 2))
		for number := uint64(1); number <= changes; number++ {
			for until, isDue := time.After(time.Duration(random.IntN(4))*time.Millisecond), false; !isDue; {
				select {
				case request := <-f.requests:
					serve(request, number-1)
				case <-until:
					isDue = true
				}
			}
			i := random.IntN(keys)
			f.responses <- &driver.HoldResponse{Recall: &driver.Recall{Number: number, Keys: []string{fmt.Sprint("exact:", i)}}}
			for isConfirmed := false; !isConfirmed; {
				request := <-f.requests
				serve(request, number)
				isConfirmed = request.Confirmed == number
			}
			acknowledged[i].Store(int64(number))
		}
		isOver.Store(true)
		readers.Wait()
		f.equal(f.Stats().Hits > changes, true)
	})
}
