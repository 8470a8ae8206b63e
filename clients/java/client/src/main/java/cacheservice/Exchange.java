package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import cacheservice.driver.v1.DriverServiceGrpc;
import cacheservice.driver.v1.ExchangeRequest;
import cacheservice.driver.v1.ExchangeResponse;
import cacheservice.v1.CacheServiceGrpc;
import com.google.common.util.concurrent.MoreExecutors;
import com.google.protobuf.InvalidProtocolBufferException;
import io.grpc.*;
import io.grpc.protobuf.StatusProto;
import java.util.*;
import java.util.concurrent.Executor;
import java.util.concurrent.ScheduledExecutorService;
import java.util.function.Consumer;

/**
 * One Exchange stream to a member. It carries calls in place of unary ones, since a message costs far less than a call.
 * It has no queue: what it cannot take at once stays a unary call. Times are by {@link System#nanoTime}.
 */
final class Exchange extends ClientCall.Listener<ExchangeResponse> {
  /**
   * Allows a call with a deadline and an executor to travel on a stream.
   *
   * @param expiresAt when a node must no longer execute a write
   * @param onSent gets true when the call leaves, and false if it then turns out not to have been executed
   */
  record Permission(long expiresAt, Consumer<Boolean> onSent) {}

  static final CallOptions.Key<Permission> PERMISSION = CallOptions.Key.create("cacheservice-exchange");
  private static final Metadata.Key<String> CLOCK = Metadata.Key.of("cacheservice-clock-ms", Metadata.ASCII_STRING_MARSHALLER);
  /** With more, the node would stop reading, and a read could wait behind slow writes. */
  private static final int MAX_IN_FLIGHT = 64;
  /** How many responses are requested from gRPC at a time. It counts them down even from {@code Integer.MAX_VALUE}. */
  private static final int CREDIT = 1_024;
  /** A stream stays on its connection when the node asks for a new one, and so would keep a certificate that was replaced. */
  static final long MAX_AGE = 10 * SECOND;

  private final Channel channel;
  private final ClientCall<ExchangeRequest, ExchangeResponse> stream;
  private final ScheduledExecutorService timer;
  /** By batch id. A call that has expired stays until its response, because the node still counts it. */
  private final Map<Long, Call<?, ?>> inFlight = new HashMap<>();
  private final long openedAt = System.nanoTime();
  private int taken;
  private long lastId, responses, endedAt;
  /** Null until the stream is open. */
  private ClockReading clock;
  /** When the deadlines are checked next, if at all. A timer for each call would wake a thread for each. */
  private Deadline nextCheck;
  private boolean hasEnded;

  Exchange(Channel channel, Metadata headers, ScheduledExecutorService timer) {
    this.channel = channel;
    this.timer = timer;
    stream = channel.newCall(DriverServiceGrpc.getExchangeMethod(), CallOptions.DEFAULT.withExecutor(MoreExecutors.directExecutor()));
    stream.start(this, headers);
    stream.request(2 * CREDIT);
  }

  /** Whether another stream should take the place of this one. */
  synchronized boolean isSpent(long now) { return hasEnded ? now - endedAt > SECOND : now - openedAt > MAX_AGE; }

  /** Returns null if the stream cannot take the call. Otherwise the call must be started and half-closed. */
  <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, Q request, CallOptions options, Permission permission) {
    var form = ExchangeForm.of(method, request);
    synchronized (this) {
      if (form == null || clock == null || hasEnded || taken == MAX_IN_FLIGHT) return null;
      taken++;
    }
    return new Call<>(form, options.getDeadline(), options.getExecutor(), permission);
  }

  /** Takes no more calls. The node ends the stream when it has answered those in flight. */
  synchronized void retire() {
    if (hasEnded) return;
    end();
    stream.halfClose();
  }

  private void end() {
    hasEnded = true;
    endedAt = System.nanoTime();
  }

  @Override public synchronized void onHeaders(Metadata headers) {
    if (headers.containsKey(CLOCK)) clock = new ClockReading(Long.parseLong(headers.get(CLOCK)), System.nanoTime());
  }

  @Override public void onMessage(ExchangeResponse response) {
    Call<?, ?> call;
    synchronized (this) {
      if (++responses % CREDIT == 0) stream.request(CREDIT);
      var reading = new ClockReading(response.hasFlat() ? response.getFlat().getClockMs() : response.getClockMs(), System.nanoTime());
      if (reading.clockMs() > clock.at(reading.receivedAt())) clock = reading;
      call = inFlight.remove(response.hasFlat() ? response.getFlat().getBatchId() : response.getBatchId());
      if (call == null) return;
      taken--;
      // The token may become valid again, for a new stream.
      if (response.getRefused().getCode() == Status.Code.UNAUTHENTICATED.value()) retire();
    }
    call.receive(response);
  }

  @Override public void onClose(Status status, Metadata trailers) {
    List<Call<?, ?>> unanswered;
    synchronized (this) {
      end();
      unanswered = List.copyOf(inFlight.values());
      inFlight.clear();
    }
    // A stream that ends with OK has not executed them.
    var failure = Status.UNAVAILABLE.withDescription(status.isOk() ? "the node is stopping" : status.getDescription()).withCause(status.getCause());
    unanswered.forEach(call -> call.fail(failure, !status.isOk()));
  }

  /** Returns false if the stream has ended. */
  private synchronized boolean send(Call<?, ?> call) {
    if (hasEnded) return false;
    int timeoutMs = (int) Math.max(1, call.deadline.timeRemaining(NANOSECONDS) / MS);
    inFlight.put(++lastId, call);
    call.permission.onSent.accept(true);
    checkBy(call.deadline);
    stream.sendMessage(call.form.request(lastId, timeoutMs, clock.at(call.permission.expiresAt)));
    return true;
  }

  private void checkBy(Deadline deadline) {
    if (nextCheck != null && !deadline.isBefore(nextCheck)) return;
    nextCheck = deadline;
    deadline.runOnExpiration(() -> check(deadline), timer);
  }

  private void check(Deadline due) {
    var late = new ArrayList<Call<?, ?>>();
    synchronized (this) {
      if (due != nextCheck) return;
      nextCheck = null;
      for (var call : inFlight.values()) {
        if (call.deadline.isExpired()) late.add(call);
        else checkBy(call.deadline);
      }
    }
    late.forEach(call -> call.fail(Status.DEADLINE_EXCEEDED.withDescription("the node did not respond in time"), true));
  }

  /** Looks like a unary call to its listener. */
  private final class Call<Q, R> extends ClientCall<Q, R> {
    final ExchangeForm<R> form;
    final Deadline deadline;
    final Executor executor;
    final Permission permission;
    /** Null once the call has ended. */
    Listener<R> listener;

    Call(ExchangeForm<R> form, Deadline deadline, Executor executor, Permission permission) {
      this.form = form;
      this.deadline = deadline;
      this.executor = executor;
      this.permission = permission;
    }

    @Override public synchronized void start(Listener<R> listener, Metadata headers) { this.listener = listener; }
    @Override public void request(int messages) {}
    @Override public void sendMessage(Q request) {}
    @Override public void halfClose() { if (!send(this)) fail(Status.UNAVAILABLE.withDescription("the stream has ended"), false); }
    @Override public void cancel(String message, Throwable cause) { fail(Status.CANCELLED.withDescription(message).withCause(cause), true); }

    void fail(Status status, boolean mayBeExecuted) { finish(mayBeExecuted, listener -> listener.onClose(status, new Metadata())); }

    void receive(ExchangeResponse response) {
      boolean isAwaited = finish(!response.hasRefused(), listener -> {
        try {
          if (response.hasRefused()) throw StatusProto.toStatusException(response.getRefused());
          listener.onMessage(form.response(response));
        } catch (StatusException error) {
          listener.onClose(error.getStatus(), error.getTrailers());
          return;
        } catch (InvalidProtocolBufferException | IndexOutOfBoundsException error) {
          listener.onClose(Status.INTERNAL.withDescription("the response is malformed").withCause(error), new Metadata());
          return;
        }
        listener.onClose(Status.OK, new Metadata());
      });
      var release = isAwaited ? null : form.unwantedLease(response);
      if (release != null) Context.ROOT.run(() -> CacheServiceGrpc.newFutureStub(channel).withDeadlineAfter(10 * SECOND, NANOSECONDS).releaseLease(release));
    }

    /** Returns false if the call has ended before. */
    private boolean finish(boolean mayBeExecuted, Consumer<Listener<R>> report) {
      Listener<R> waiting;
      synchronized (this) {
        waiting = listener;
        listener = null;
      }
      if (waiting == null) return false;
      if (!mayBeExecuted) permission.onSent.accept(false);
      executor.execute(Context.ROOT.wrap(() -> report.accept(waiting)));
      return true;
    }
  }
}
