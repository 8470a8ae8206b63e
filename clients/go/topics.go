package cacheservice

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"iter"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	pb "cacheservice/v1"
)

const maxSeen = 100 // Epochs of a topic whose last position a subscription remembers.

// Publish sends a message to the topic's subscribers, and returns their number. Messages are not kept, and may be as
// large as values. All tenants share a topic.
//
// A message is never sent twice. Publish fails with [ErrOutcomeUnknown] if it may or may not have been sent.
func (c Cache[T]) Publish(ctx context.Context, topic string, value T) (subscribers int, err error) {
	ctx, span := startSpan(ctx, "publish")
	defer span.end(&err)
	data, err := c.encode(value)
	if err := cmp.Or(checkText("topic", topic, maxKeyBytes), err); err != nil {
		return 0, err
	}
	return c.client.cluster.publish(ctx, &pb.PublishRequest{Topic: strings.Clone(topic), Value: data})
}

// publish tries another node only after an attempt that was certainly not executed.
func (c *cluster) publish(caller context.Context, request *pb.PublishRequest) (subscribers int, err error) {
	ctx, cancel := context.WithTimeout(caller, c.timeout)
	defer cancel()
	if err := cmp.Or(c.outageError(), c.abandoned.wait(limit{caller: ctx})); err != nil {
		return 0, err
	}
	defer c.abandoned.leave(c.abandoned.enter(caller))
	var unknown error
	// The node gets half of the time. Later writes need the rest, since they wait until a lost attempt has expired.
	err = c.unary(ctx, request.Topic, c.timeout/4, func(ctx context.Context, n *node) error {
		var reached peer.Peer // It stays empty if no connection took the last call.
		attempt := &timedAttempt{done: make(chan struct{}), clocks: n.knownClocks()}
		go attempt.run(ctx, n, func(ctx context.Context, _ pb.CacheServiceClient) (int, error) {
			reached = peer.Peer{}
			response, err := pb.NewTopicServiceClient(n.conn).Publish(ctx, request, grpc.Peer(&reached))
			return int(response.GetSubscribers()), err
		})
		mayBeSent := func() bool {
			return reached.Addr != nil && !attempt.lostUntil.IsZero() && !isRefusal(fromStatus(status.Convert(attempt.err)))
		}
		if !await(ctx, attempt.done) {
			unknown = ctx.Err()
			n.observeError(caller, status.FromContextError(unknown).Err())
		} else if mayBeSent() {
			unknown = fromStatus(status.Convert(attempt.err))
			n.observeError(caller, attempt.err)
		} else {
			subscribers = attempt.count
			return attempt.err
		}
		c.abandoned.add(func() {
			if <-attempt.done; mayBeSent() {
				sleep(c.life, time.Until(attempt.lostUntil))
			}
		})
		return nil
	})
	if unknown != nil {
		return 0, fmt.Errorf("%w: %w", ErrOutcomeUnknown, unknown)
	}
	return subscribers, err
}

// isRefusal reports whether a node has said that it could not pass a call on.
func isRefusal(err *Error) bool { return isCutOff(err) || isResend(err) }

// A TopicGap says that a subscription has lost messages: it was too slow or disconnected, the topic's primary failed, or
// a message could not be decoded. Reload any state that you derive from them. The subscription goes on.
type TopicGap struct {
	Lost int // 0 if their number is unknown, and possibly zero.
}

func (g *TopicGap) Error() string {
	if g.Lost == 0 {
		return "cacheservice: messages may have been lost"
	}
	return fmt.Sprintf("cacheservice: %d messages were lost", g.Lost)
}

// A Subscription receives a topic's messages in their order, each at most once. It resumes by itself after a failure.
// It is safe for concurrent use.
type Subscription[T any] struct {
	values Cache[T]
	topic  string
	life   context.Context // Its cause says why the subscription has ended.
	end    context.CancelCauseFunc
	events chan *pb.SubscribeResponse
	seen   []*pb.TopicPosition // The last of each epoch, the latest epoch last.
}

var errUnsubscribed = fmt.Errorf("cacheservice: the subscription is closed%.0w", ErrClosed)

// Subscribe subscribes to a topic until [Subscription.Close]; the context limits only this call. Every message that is
// published after it returns is delivered, or reported as a [TopicGap].
func (c Cache[T]) Subscribe(ctx context.Context, topic string) (_ *Subscription[T], err error) {
	ctx, span := startSpan(ctx, "subscribe")
	defer span.end(&err)
	if err := checkText("topic", topic, maxKeyBytes); err != nil {
		return nil, err
	}
	s := &Subscription[T]{values: c, topic: strings.Clone(topic), events: make(chan *pb.SubscribeResponse)}
	s.life, s.end = context.WithCancelCause(c.client.cluster.life)
	stream, err := s.open(ctx)
	if err != nil {
		s.end(err)
		return nil, err
	}
	go s.follow(stream)
	return s, nil
}

// Receive waits for the next message. It returns a [*TopicGap] in place of lost ones, and [ErrClosed] once the
// subscription or its client is closed. If the context ends, it consumes nothing.
func (s *Subscription[T]) Receive(ctx context.Context) (value T, err error) {
	if s.life.Err() == nil && ctx.Err() == nil {
		select {
		case event := <-s.events:
			if gap := event.GetGap(); gap != nil {
				return value, &TopicGap{int(gap.Lost)}
			}
			if value, err = s.values.decode(event.GetValue()); err != nil {
				return value, &TopicGap{1}
			}
			return value, nil
		case <-ctx.Done():
		case <-s.life.Done():
		}
	}
	if err = context.Cause(s.life); err == context.Canceled {
		return value, ErrClosed
	}
	return value, cmp.Or(err, ctx.Err())
}

// Messages yields the results of [Subscription.Receive]. It goes on after a [*TopicGap], and ends after any other error.
// It ends without one when the subscription is closed.
func (s *Subscription[T]) Messages(ctx context.Context) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		for {
			value, err := s.Receive(ctx)
			_, isGap := err.(*TopicGap)
			if err == errUnsubscribed || !yield(value, err) || err != nil && !isGap {
				return
			}
		}
	}
}

// Close ends the subscription, and the calls that wait for its messages. The error is always nil.
func (s *Subscription[T]) Close() error {
	s.end(errUnsubscribed)
	return nil
}

// topicStream is a call of Subscribe that has had its first response.
type topicStream struct {
	pb.TopicService_SubscribeClient
	first  *pb.SubscribeResponse
	cancel context.CancelFunc
}

// open subscribes at a random node, which spreads the work: the topic's primary sends each message once to each node.
func (s *Subscription[T]) open(ctx context.Context) (stream topicStream, err error) {
	c, request := s.values.client.cluster, &pb.SubscribeRequest{Topic: s.topic, Seen: slices.Clone(s.seen)}
	err = c.unary(ctx, strconv.Itoa(rand.Int()), 0, func(attempt context.Context, n *node) (err error) {
		life, cancel := context.WithCancel(traceContextOf(ctx).outgoing(n.outgoing(s.life)))
		keep := context.AfterFunc(attempt, cancel)
		if stream.TopicService_SubscribeClient, err = pb.NewTopicServiceClient(n.conn).Subscribe(life, request); err == nil {
			stream.first, err = stream.Recv()
		}
		if stream.cancel = cancel; !keep() {
			err = status.FromContextError(attempt.Err()).Err()
		}
		if err != nil {
			cancel()
		}
		if err == io.EOF {
			return status.Errorf(codes.Unavailable, "%s has ended the subscription", n.address)
		}
		return err
	})
	return stream, err
}

// follow passes messages and gaps on, and subscribes again whenever a stream ends.
func (s *Subscription[T]) follow(stream topicStream) {
	for {
		var err error
		for event := stream.first; err == nil; event, err = stream.Recv() {
			s.seen = slices.DeleteFunc(s.seen, func(p *pb.TopicPosition) bool { return p.Epoch == event.Position.GetEpoch() })
			s.seen = append(s.seen[max(0, len(s.seen)+1-maxSeen):], event.Position)
			if event.Event != nil && event.GetHeartbeat() == nil && !send(s.life, s.events, event) {
				break
			}
		}
		stream.cancel()
		for round := 0; ; round++ {
			if !sleep(s.life, 8*backoff(round)) {
				return
			}
			if stream, err = s.open(s.life); err == nil {
				break
			} else if !isOutage(err) {
				s.end(err)
			}
		}
	}
}
