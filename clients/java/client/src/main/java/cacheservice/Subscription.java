package cacheservice;

import static cacheservice.Nodes.SECOND;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import cacheservice.CacheServiceException.DeadlineExceeded;
import cacheservice.CacheServiceException.ResourceExhausted;
import cacheservice.v1.SubscribeRequest;
import cacheservice.v1.SubscribeResponse;
import cacheservice.v1.TopicPosition;
import cacheservice.v1.TopicServiceGrpc;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.Status;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.Objects;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/**
 * The messages of a topic from its subscription on. Each is delivered once, or reported as a gap.
 * It resumes by itself on another node. An iteration waits for each event, and ends when it is
 * closed.
 *
 * {@snippet :
 * try (var prices = cache.subscribe("prices", ValueCodec.text())) {
 *   for (var event : prices) {
 *     switch (event) {
 *       case TopicEvent.Message<String>(var price) -> show(price);
 *       case TopicEvent.Gap<String> _ -> reload();
 *     }
 *   }
 * }
 * }
 */
public final class Subscription<T> implements Iterable<TopicEvent<T>>, AutoCloseable {
  private static final int MAX_EPOCHS = 100;

  /** How many responses, and how many of their bytes, it reads ahead. The node keeps the rest. */
  private static final int MAX_AHEAD = 256;

  private static final int MAX_AHEAD_BYTES = 1 << 20;

  private final Nodes nodes;
  private final String topic;
  private final ValueCodec<T> codec;
  private final CompletableFuture<Void> closed;

  /** The last position in each epoch, the latest last. The monitor guards all further fields. */
  private final LinkedHashMap<Long, TopicPosition> seen = new LinkedHashMap<>();

  private final Queue<SubscribeResponse> events = new ArrayDeque<>();
  private long bytes;
  private Feed feed;
  private CacheServiceException failure;

  Subscription(Nodes nodes, String topic, ValueCodec<T> codec) {
    this.nodes = nodes;
    this.topic = Operation.checkName("topic", topic);
    this.codec = Objects.requireNonNull(codec);
    closed = nodes.newFuture();
    closed.whenCompleteAsync((_, _) -> end(), nodes.executor);
    try {
      subscribe();
    } catch (RuntimeException error) {
      close();
      throw error;
    }
  }

  /**
   * Waits for the next event, and returns null once the subscription or the client is closed. A
   * wait that ends with the thread's interrupt or gRPC context consumes nothing.
   */
  public TopicEvent<T> receive() {
    return receive(Duration.ofSeconds(Long.MAX_VALUE));
  }

  /** Like {@link #receive()}, but throws {@link DeadlineExceeded} after the timeout. */
  public TopicEvent<T> receive(Duration timeout) {
    var response = take(Blocking.nanos("timeout", timeout));
    if (response == null) {
      return null;
    }
    if (response.hasGap()) {
      return new TopicEvent.Gap<>(response.getGap().getLost());
    }
    T value = Values.valueOrNull(topic, response.getValue(), codec);
    return value == null ? new TopicEvent.Gap<>(1) : new TopicEvent.Message<>(value);
  }

  private SubscribeResponse take(long limit) {
    var context = Context.current();
    Context.CancellationListener listener = _ -> wake();
    context.addListener(listener, nodes.executor);
    try {
      return takeBy(System.nanoTime() + limit);
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
      throw Blocking.whyCallerLeft();
    } finally {
      context.removeListener(listener);
    }
  }

  private synchronized SubscribeResponse takeBy(long deadline) throws InterruptedException {
    while (!closed.isDone()) {
      Blocking.requireCaller();
      if (events.poll() instanceof SubscribeResponse response) {
        bytes -= response.getValue().size();
        readAhead();
        return response;
      }
      if (failure != null) {
        throw failure;
      }
      long left = deadline - System.nanoTime();
      if (left <= 0) {
        throw new DeadlineExceeded("no message has arrived in the topic " + Log.quoted(topic));
      }
      NANOSECONDS.timedWait(this, left);
    }
    return null;
  }

  private synchronized void wake() {
    notifyAll();
  }

  @Override
  public Iterator<TopicEvent<T>> iterator() {
    return Stream.generate(this::receive).takeWhile(Objects::nonNull).iterator();
  }

  /** Ends the subscription, and any wait for an event. */
  @Override
  public void close() {
    closed.complete(null);
  }

  private synchronized void end() {
    if (feed != null) {
      feed.cancel();
    }
    events.clear();
    notifyAll();
  }

  /** A random node spreads the subscribers: the primary sends each message once to each node. */
  private void subscribe() {
    var routes = new ArrayList<>(nodes.router.someMembers());
    routes.addAll(nodes.seeds);
    routes.addAll(nodes.seeds); // A load balancer may pick another node the next time.
    long deadline = System.nanoTime() + nodes.timeout;
    while (true) {
      var attempt = new Feed(routes.removeFirst());
      long left = deadline - System.nanoTime();
      nodes.schedule(
          attempt.begun,
          routes.isEmpty() ? left : left / 2,
          () ->
              attempt.begun.completeExceptionally(
                  new DeadlineExceeded("no node has responded in time")));
      try {
        Blocking.awaitInContext(attempt.begun);
        return;
      } catch (CacheServiceException error) {
        attempt.cancel();
        if (!mayResume(error) || routes.isEmpty() || closed.isDone()) {
          throw error;
        }
        Blocking.requireCaller();
      }
    }
  }

  private void resume() {
    for (int round = 0; !closed.isDone(); round++) {
      try {
        subscribe();
        return;
      } catch (CacheServiceException error) {
        if (!mayResume(error)) {
          fail(error);
          return;
        }
      }
      nodes.reconnect();
      nodes.sleep(Nodes.backoff(round, SECOND));
    }
  }

  private synchronized void fail(CacheServiceException error) {
    failure = error;
    notifyAll();
  }

  private static boolean mayResume(CacheServiceException error) {
    return Nodes.isTransient(error) || error instanceof ResourceExhausted;
  }

  private void readAhead() {
    if (feed == null || feed.isReading || events.size() >= MAX_AHEAD || bytes >= MAX_AHEAD_BYTES) {
      return;
    }
    feed.isReading = true;
    feed.call.request(1);
  }

  /** One stream of the subscription. */
  private final class Feed extends ClientCall.Listener<SubscribeResponse> {
    final CompletableFuture<Void> begun = nodes.newFuture();
    final ClientCall<SubscribeRequest, SubscribeResponse> call;
    boolean isReading = true;

    Feed(Route route) {
      var previous = Context.ROOT.attach();
      try {
        call = route.channel().newCall(TopicServiceGrpc.getSubscribeMethod(), CallOptions.DEFAULT);
      } finally {
        Context.ROOT.detach(previous);
      }
      synchronized (Subscription.this) {
        call.start(this, route.headers());
        call.request(1);
        call.sendMessage(
            SubscribeRequest.newBuilder().setTopic(topic).addAllSeen(seen.values()).build());
        call.halfClose();
      }
    }

    void cancel() {
      synchronized (Subscription.this) {
        call.cancel("the subscription has ended", null);
      }
    }

    @Override
    public void onMessage(SubscribeResponse response) {
      synchronized (Subscription.this) {
        if (begun.complete(null)) {
          feed = this;
        }
        if (feed != this || closed.isDone()) {
          cancel();
          return;
        }
        seen.putLast(response.getPosition().getEpoch(), response.getPosition());
        if (seen.size() > MAX_EPOCHS) {
          seen.pollFirstEntry();
        }
        if (response.hasValue() || response.hasGap()) {
          events.add(response);
          bytes += response.getValue().size();
          Subscription.this.notifyAll();
        }
        isReading = false;
        readAhead();
      }
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      var ending =
          status.isOk()
              ? Status.UNAVAILABLE.withDescription("the node has ended the subscription")
              : status;
      if (begun.completeExceptionally(CacheServiceException.of(ending, trailers))) {
        return;
      }
      synchronized (Subscription.this) {
        if (feed != this) {
          return;
        }
        feed = null;
      }
      nodes.unlessDone(closed, Nodes.backoff(0, SECOND), Subscription.this::resume);
    }
  }
}
