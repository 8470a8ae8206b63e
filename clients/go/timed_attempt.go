package cacheservice

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "cacheservice/v1"
)

const clockServesFor = time.Minute // A reading loses 12 ms to the allowance for drift in that time.

// timedAttempt is a unary write without a request id, which expires on the node's clock: an invalidation or a message.
type timedAttempt struct {
	done      chan struct{}    // The other fields may be read once it is closed.
	clocks    map[string]clock // By id: behind a load balancer, each call may reach another node.
	count     int              // The rpc's result.
	err       error
	lostUntil time.Time // When it expires, if it may still be executed.
	unknown   bool      // It may have left a range tombstone on only some nodes.
	applied   bool      // All members have executed it.
}

// run sends the call with the caller's deadline on the node's clock. Without a reading of that, the first call only gets
// one. That is also a dry run, which keeps a client without the right to invalidate from ever needing a repeat.
func (a *timedAttempt) run(caller context.Context, n *node, rpc invalidation) {
	defer close(a.done)
	expires, _ := caller.Deadline()
	ctx, cancel := context.WithDeadline(context.WithoutCancel(caller), expires)
	defer cancel()
	stub := pb.NewCacheServiceClient(n.conn)
	for {
		isDry := len(a.clocks) == 0
		if isDry {
			a.count, a.err = rpc(metadata.AppendToOutgoingContext(caller, "cacheservice-deadline", "unknown"), stub)
		} else {
			a.count, a.err = rpc(metadata.AppendToOutgoingContext(ctx, "cacheservice-deadline", a.deadlines(expires)), stub)
		}
		if a.applied = a.err == nil; a.applied {
			return
		}
		refusal := fromStatus(status.Convert(a.err))
		ms, noReading := strconv.ParseUint(refusal.Metadata["clock_ms"], 10, 63)
		if noReading != nil {
			isInconclusive := isTransient(refusal) || refusal.Code == codes.Internal || refusal.Code == codes.Unknown
			if !isDry && (isInconclusive || status.Code(a.err) == codes.Canceled) {
				a.lostUntil = expires
			}
			outcome := refusal.Metadata["invalidation"]
			mayHaveBegun := !isDry && (isInconclusive || errors.Is(refusal, ErrOverloaded))
			a.applied = outcome == "applied"
			a.unknown = mayHaveBegun && !a.applied && outcome != "refused"
			return
		}
		clocks := make(map[string]clock, len(a.clocks)+1) // Other calls may be reading the old map.
		maps.Copy(clocks, a.clocks)
		clocks[refusal.Metadata["clock_id"]] = clock{ms, time.Now()}
		a.clocks = clocks
		n.clocks.Store(&clocks)
	}
}

func (a *timedAttempt) deadlines(expires time.Time) string {
	deadlines := make([]string, 0, len(a.clocks))
	for id, reading := range a.clocks {
		deadlines = append(deadlines, fmt.Sprintf("%s=%d", id, reading.at(expires)))
	}
	return strings.Join(deadlines, ",")
}

// knownClocks returns the readings of earlier attempts, or nil once one of them is old.
func (n *node) knownClocks() map[string]clock {
	clocks := n.clocks.Load()
	if clocks == nil {
		return nil
	}
	for _, reading := range *clocks {
		if time.Since(reading.received) > clockServesFor {
			return nil
		}
	}
	return *clocks
}
