package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import cacheservice.CacheServiceException.Overloaded;
import cacheservice.Operation.Form;
import cacheservice.driver.v1.DriverServiceGrpc;
import cacheservice.driver.v1.ExchangeRequest;
import cacheservice.driver.v1.ExchangeResponse;
import com.google.common.util.concurrent.MoreExecutors;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.protobuf.StatusProto;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ScheduledExecutorService;
import java.util.function.Predicate;

/**
 * One Exchange stream. A call leaves at once, unless earlier ones of its form are in flight: then
 * it joins the next {@link Batch}. Calls are ended outside the lock, and mostly in the thread of
 * the transport. Times are by {@link System#nanoTime}.
 */
final class Exchange extends ClientCall.Listener<ExchangeResponse> {
  /**
   * A stream stays on its connection when the node asks for a new one, and so would keep a
   * certificate that was replaced.
   */
  static final long MAX_AGE = 10 * SECOND;

  static final long MAX_QUEUED_BYTES = 256 << 20;
  private static final Metadata.Key<String> CLOCK = Nodes.header("cacheservice-clock-ms");

  /** With more, the node would stop reading, and a read could wait behind slow writes. */
  private static final int MAX_IN_FLIGHT = 64;

  /** The node works on one batch while the response to another travels. */
  private static final int MAX_IN_LANE = 2;

  /** The longest that a call waits for the batches before it, which may need a slow node. */
  private static final long MAX_DELAY = 5 * MS;

  private static final long SLOW = 250 * MS;

  /** How many responses are requested at a time. gRPC counts down even from the largest int. */
  private static final int CREDIT = 1_024;

  private static final class Lane {
    final ArrayDeque<KeyCall> queue = new ArrayDeque<>();
    int inFlight;
  }

  private record Sent(Batch batch, Lane lane, long at) {}

  private record WaitingLane(Form form, String namespace) {}

  private final ScheduledExecutorService timer;
  private final long openedAt = System.nanoTime();

  /** By a {@link Form} or a {@link WaitingLane}. */
  private final Map<Object, Lane> lanes = new HashMap<>();

  /** A batch whose calls have expired stays until its response, because the node counts it. */
  private final Map<Long, Sent> inFlight = new LinkedHashMap<>();

  private ClientCall<ExchangeRequest, ExchangeResponse> stream;

  /** Null until the node has responded. */
  private ClockReading clock;

  /** Null while the stream takes calls. */
  private volatile com.google.rpc.Status ending;

  private long lastId;
  private long responses;
  private long queuedBytes;

  /** One timer serves all calls, since one for each would wake a thread for each. */
  private Object nextCheck;

  private long nextCheckAt;

  Exchange(ScheduledExecutorService timer) {
    this.timer = timer;
  }

  void open(Channel channel, Metadata headers) {
    var options = CallOptions.DEFAULT.withExecutor(MoreExecutors.directExecutor());
    Context.ROOT.run(() -> {
      var opened = channel.newCall(DriverServiceGrpc.getExchangeMethod(), options);
      synchronized (this) {
        if (ending != null) {
          return;
        }
        stream = opened;
        opened.start(this, headers);
        opened.request(2 * CREDIT);
      }
    });
  }

  /** Whether another stream should take the place of this one. */
  boolean isSpent(long now) {
    return ending != null || now - openedAt > MAX_AGE;
  }

  synchronized boolean isIdle() {
    return inFlight.isEmpty() && queuedBytes == 0;
  }

  /** Whether the node is late with a response. */
  synchronized boolean isSlow() {
    long now = System.nanoTime();
    if (clock == null) {
      return ending == null && now - openedAt > SLOW;
    }
    return !inFlight.isEmpty() && now - inFlight.values().iterator().next().at > SLOW;
  }

  /** Without {@code flushes}, the call waits for {@link #flush}. */
  void add(KeyCall call, boolean flushes) {
    var namespace = call.waitingNamespace();
    Object name = namespace == null ? call.form() : new WaitingLane(call.form(), namespace);
    int size = Batch.sizeOf(call);
    synchronized (this) {
      if (ending == null && queuedBytes < MAX_QUEUED_BYTES) {
        var lane = lanes.computeIfAbsent(name, _ -> new Lane());
        lane.queue.add(call);
        queuedBytes += size;
        checkBy(call.end);
        if (flushes) {
          send(lane, MAX_IN_LANE, MAX_IN_FLIGHT);
        }
        return;
      }
    }
    call.failed(
        ending != null
            ? CacheServiceException.of(ending)
            : new Overloaded("too many calls wait for the node"),
        false);
  }

  /** Sends all that is queued, as far as the node takes it. */
  synchronized void flush() {
    lanes.values().forEach(lane -> send(lane, MAX_IN_FLIGHT, MAX_IN_FLIGHT));
  }

  private void send(Lane lane, int maxInLane, int maxInFlight) {
    while (clock != null && !lane.queue.isEmpty() && inFlight.size() < maxInFlight) {
      long now = System.nanoTime();
      if (lane.inFlight >= maxInLane) {
        checkBy(now + MAX_DELAY);
        return;
      }
      var batch = new Batch(lane.queue);
      queuedBytes -= batch.bytes;
      lane.inFlight++;
      inFlight.put(++lastId, new Sent(batch, lane, now));
      stream.sendMessage(batch.request(lastId, clock, now));
    }
  }

  /** Takes no more calls. The node ends the stream when it has answered those in flight. */
  void retire() {
    ClientCall<?, ?> unopened;
    synchronized (this) {
      if (ending != null) {
        return;
      }
      ending = unavailable("the stream has ended");
      if (clock != null) {
        lanes.values().forEach(lane -> send(lane, Integer.MAX_VALUE, Integer.MAX_VALUE));
        stream.halfClose();
        return;
      }
      unopened = stream;
    }
    if (unopened != null) {
      unopened.cancel("the node has not responded", null);
    } else {
      onClose(Status.UNAVAILABLE.withDescription("the stream has ended"), new Metadata());
    }
  }

  /** Lets other nodes have the calls that this one cannot execute later. */
  void abandon() {

    take(_ -> true, call -> !call.kind.isWrite(), unavailable("the node hangs"), null);
  }

  @Override
  public void onHeaders(Metadata headers) {
    synchronized (this) {
      if (!headers.containsKey(CLOCK) || ending != null) {
        return;
      }
      clock = new ClockReading(Long.parseLong(headers.get(CLOCK)), System.nanoTime());
      flush();
    }
  }

  @Override
  public void onMessage(ExchangeResponse response) {
    Sent sent;
    synchronized (this) {
      if (++responses % CREDIT == 0) {
        stream.request(CREDIT);
      }
      var flat = response.getFlat();
      long clockMs = response.hasFlat() ? flat.getClockMs() : response.getClockMs();
      long now = System.nanoTime();
      if (clockMs > clock.at(now)) {
        clock = new ClockReading(clockMs, now);
      }
      sent = inFlight.remove(response.hasFlat() ? flat.getBatchId() : response.getBatchId());
      if (sent == null) {
        return;
      }
      sent.lane.inFlight--;
      if (inFlight.size() == MAX_IN_FLIGHT - 1) {
        flush();
      } else {
        send(sent.lane, MAX_IN_LANE, MAX_IN_FLIGHT);
      }
    }
    // The token may become valid again, for a new stream.
    if (response.getRefused().getCode() == Status.Code.UNAUTHENTICATED.value()) {
      retire();
    }
    sent.batch.receive(response);
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    var lost =
        unavailable(
            status.isOk()
                ? "the node is stopping"
                : Objects.toString(status.getDescription(), status.getCode().name()));
    var reported = StatusProto.fromStatusAndTrailers(status, trailers);
    List<Batch> unanswered;
    synchronized (this) {
      ending = clock == null && !status.isOk() ? reported : lost;
      unanswered = inFlight.values().stream().map(Sent::batch).toList();
      inFlight.clear();
    }
    // A message above the node's limit ends the stream unread. If any was, the largest was.
    var tooLarge =
        unanswered.stream()
            .max(Comparator.comparingLong(batch -> batch.bytes))
            .filter(batch ->
                status.getCode() == Status.Code.RESOURCE_EXHAUSTED && batch.bytes > Batch.MAX_BYTES)
            .orElse(null);
    for (var batch : unanswered) {
      // A stream that ends with OK has not executed them.
      batch.fail(batch == tooLarge ? reported : lost, batch != tooLarge && !status.isOk());
    }
    take(_ -> true, _ -> true, ending, status.getCause());
  }

  private void checkBy(long time) {
    if (nextCheck != null && time - nextCheckAt >= 0) {
      return;
    }
    var due = nextCheck = new Object();
    nextCheckAt = time;
    timer.schedule(() -> check(due), time - System.nanoTime(), NANOSECONDS);
  }

  private void check(Object due) {
    synchronized (this) {
      if (due != nextCheck) {
        return;
      }
      nextCheck = null;
    }
    long now = System.nanoTime();
    Predicate<KeyCall> hasExpired =
        call -> {
          if (call.end - now > 0) {
            checkBy(call.end);
          }
          return call.end - now <= 0;
        };
    take(
        hasExpired,
        hasExpired,
        statusOf(Status.Code.DEADLINE_EXCEEDED, "the node did not respond in time"),
        null);
    flush();
  }

  /** Fails the attempts that are queued or in flight, and pass the test for those. */
  private void take(
      Predicate<KeyCall> ifQueued,
      Predicate<KeyCall> ifSent,
      com.google.rpc.Status status,
      Throwable cause) {
    var queued = new ArrayList<KeyCall>();
    var sent = new ArrayList<KeyCall>();
    synchronized (this) {
      lanes
          .values()
          .forEach(lane -> lane.queue.removeIf(call -> ifQueued.test(call) && queued.add(call)));
      queued.forEach(call -> queuedBytes -= Batch.sizeOf(call));
      inFlight.values().forEach(each -> each.batch.giveUp(ifSent, sent));
    }
    queued.forEach(call ->
        call.failed(
            (CacheServiceException) CacheServiceException.of(status).initCause(cause), false));
    sent.forEach(call -> call.failed(CacheServiceException.of(status), true));
  }

  private static com.google.rpc.Status unavailable(String message) {
    return statusOf(Status.Code.UNAVAILABLE, message);
  }

  static com.google.rpc.Status statusOf(Status.Code code, String message) {
    return com.google.rpc.Status.newBuilder().setCode(code.value()).setMessage(message).build();
  }
}
