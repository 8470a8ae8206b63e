package cacheservice;

import static java.util.concurrent.TimeUnit.*;

import cacheservice.CacheServiceException.*;
import cacheservice.near.Holder;
import cacheservice.v1.*;
import io.grpc.*;
import io.grpc.protobuf.StatusProto;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import io.grpc.stub.StreamObserver;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.*;
import java.util.stream.Collectors;

/** The connections and threads of a client, and its retries. Times are nanoseconds. */
final class Nodes {
  /** What a call needs to be repeated safely. */
  enum Kind {
    /** A read, or the end of a lease, whose token makes it safe. */
    PLAIN,
    /** A read that asks for a lease, each attempt of which may take all the time. */
    WAITING,
    /** A write with a request id. */
    WRITE,
    /** A write without one, so that a successful retry does not stop an earlier attempt. */
    REMOVAL
  }

  static final long MS = 1_000_000, SECOND = 1_000 * MS;
  private static final Metadata.Key<String> DEADLINE = Metadata.Key.of("cacheservice-deadline", Metadata.ASCII_STRING_MARSHALLER);

  final long timeout;
  final PrimaryRouter router;
  final Holder holder;
  final OwnWrites ownWrites;
  /** Gives each callback a virtual thread, since the application's may block. */
  final Executor executor;
  private final ScheduledThreadPoolExecutor timer;
  private final List<ManagedChannel> seeds;
  private final Set<CompletableFuture<?>> pending = ConcurrentHashMap.newKeySet();
  private final Map<String, ClockReading> clocks = new ConcurrentHashMap<>();
  private volatile CompletableFuture<Boolean> probe = CompletableFuture.completedFuture(true);
  private volatile boolean isDown, isClosed;
  private volatile long wakesAt = System.nanoTime();

  Nodes(List<String> addresses, ChannelCredentials credentials, String serverName, Metadata headers, long timeout, NearCache nearCache) {
    this.timeout = timeout;
    var classLoader = Thread.currentThread().getContextClassLoader();
    timer = new ScheduledThreadPoolExecutor(1, Thread.ofPlatform().name("cacheservice-client").daemon().factory(), new ThreadPoolExecutor.DiscardPolicy());
    timer.setRemoveOnCancelPolicy(true);
    var threads = Thread.ofVirtual().name("cacheservice-client").inheritInheritableThreadLocals(false).factory();
    executor = task -> {
      var thread = threads.newThread(task);
      thread.setContextClassLoader(classLoader);
      thread.start();
    };
    Function<String, ManagedChannelBuilder<?>> builder = target -> {
      var channel = Grpc.newChannelBuilder(target, credentials);
      if (serverName != null) channel.overrideAuthority(serverName);
      return channel.executor(executor).proxyDetector(address -> null).intercept(MetadataUtils.newAttachHeadersInterceptor(headers));
    };
    seeds = addresses.stream().map(address -> PrimaryRouter.connect(builder, address)).toList();
    holder = new Holder(nearCache, this::primaryOf, executor, timer);
    ownWrites = new OwnWrites(holder);
    router = new PrimaryRouter(new Seeds(), builder, topology -> holder.follow(topology.getNearCacheKeys()));
  }

  private Holder.Node primaryOf(String key) { return router.primaryOf(key); }

  /** Takes the application's addresses in turn, and prefers those that are connected. */
  private final class Seeds extends Channel {
    final AtomicInteger turn = new AtomicInteger();

    @Override public String authority() { return seeds.get(0).authority(); }

    @Override public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
      var ready = seeds.stream().filter(seed -> seed.getState(true) == ConnectivityState.READY).toList();
      var chosen = ready.isEmpty() ? seeds : ready;
      return chosen.get(Math.floorMod(turn.getAndIncrement(), chosen.size())).newCall(method, options);
    }
  }

  /** Protobuf would write a lone surrogate as "?", so that different keys would become one. */
  static String checked(String key) {
    for (int i = 0, point; i < key.length(); i += Character.charCount(point)) {
      point = key.codePointAt(i);
      if (Character.getType(point) == Character.SURROGATE) throw new InvalidArgument("key must be valid Unicode, got a lone surrogate");
    }
    return key;
  }

  static Throwable unwrapped(Throwable error) {
    return error instanceof CompletionException && error.getCause() != null ? error.getCause() : error;
  }

  /** The time until the deadline of the caller's gRPC context, or {@code limit} if that is less. */
  static long timeLeft(Context context, long limit) {
    return context.getDeadline() == null ? limit : Math.min(limit, context.getDeadline().timeRemaining(NANOSECONDS));
  }

  /** Has the values of {@code context}, but only a deadline of its own. */
  Context.CancellableContext detached(Context context, long limit) { return context.fork().withDeadlineAfter(limit, NANOSECONDS, timer); }

  /** Returns a future that fails if the client is closed first. */
  <T> CompletableFuture<T> newFuture() {
    var future = new CompletableFuture<T>();
    pending.add(future);
    future.whenComplete((result, error) -> pending.remove(future));
    if (isClosed) future.completeExceptionally(new Unavailable("the client is closed"));
    return future;
  }

  /** Runs a task after a delay, unless {@code future} is done by then. */
  void unlessDone(CompletableFuture<?> future, long delay, Runnable task) {
    if (future.isDone()) return;
    keepAsleep(delay);
    Runnable guarded = () -> { if (!future.isDone()) task.run(); };
    var scheduled = timer.schedule(() -> executor.execute(guarded), delay, NANOSECONDS);
    future.whenComplete((result, error) -> scheduled.cancel(false));
  }

  /** Blocks one of the client's own threads. Returns false as soon as the client is closed. */
  boolean sleep(long delay) {
    var woken = this.<Boolean>newFuture();
    unlessDone(woken, delay, () -> woken.complete(true));
    return woken.exceptionally(_ -> false).join();
  }

  /** The timer's thread is woken for each task that comes first in its queue. So one that is never cancelled stays ahead of them. */
  private void keepAsleep(long delay) {
    long now = System.nanoTime(), left = wakesAt - now;
    if (left > 0 && left <= delay) return;
    long ahead = Math.min(delay, SECOND);
    wakesAt = now + ahead;
    timer.schedule(() -> {}, ahead, NANOSECONDS);
  }

  /** Whether the latest probe found no node. Probes then continue in the background. */
  boolean isDown() { return isDown; }

  /** Finds out whether any node responds within the timeout. Callers share a probe. */
  synchronized CompletableFuture<Boolean> probe() {
    if (!probe.isDone() || isClosed) return probe;
    var result = probe = new CompletableFuture<>();
    var channels = new ArrayList<Channel>(router.someMembers());
    channels.addAll(seeds);
    seeds.forEach(ManagedChannel::resetConnectBackoff); // It grows to two minutes.
    var left = new AtomicInteger(channels.size());
    for (var channel : channels) {
      var options = CallOptions.DEFAULT.withDeadlineAfter(timeout, NANOSECONDS);
      send(channel, ClusterServiceGrpc.getDescribeMethod(), options, DescribeRequest.getDefaultInstance(), (response, error) -> {
        boolean responds = !(error instanceof Unavailable || error instanceof DeadlineExceeded);
        if (result.isDone() || !responds && left.decrementAndGet() > 0) return;
        if (isDown && responds) Log.LOGGER.info("the cache responds again");
        if (!isDown && !responds && !isClosed) Log.LOGGER.warning("no node responds: " + error.getMessage());
        isDown = !responds;
        result.complete(responds);
        if (!responds) timer.schedule(() -> isDown ? probe() : null, 250, MILLISECONDS);
      });
    }
    return result;
  }

  <Q, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Kind kind, long limit, Q request) {
    return call(method, kind, limit, request, executor);
  }

  <Q, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Kind kind, long limit, Q request, Executor callbacks) {
    return call(method, kind, limit, attempt -> request, response -> List.of(), callbacks);
  }

  /**
   * @param rowErrors the errors within a response, for which the whole call is repeated or fails
   * @param callbacks handles the responses: {@link #executor}, or a {@link CallerThread}
   */
  <Q, R> CompletableFuture<R> call(
      MethodDescriptor<Q, R> method, Kind kind, long limit, Function<Attempt, Q> request, Function<R, List<com.google.rpc.Status>> rowErrors,
      Executor callbacks) {
    var call = new Call<>(method, kind, limit, request, rowErrors, callbacks);
    if (!call.result.isDone()) call.attempt();
    return call.result;
  }

  /** No attempt is in the caller's context: a cancelled one could leave a lease behind, or be executed late. */
  private static <Q, R> void send(
      Channel channel, MethodDescriptor<Q, R> method, CallOptions options, Q request, BiConsumer<R, CacheServiceException> then) {
    Context.ROOT.run(() -> ClientCalls.asyncUnaryCall(channel.newCall(method, options), request, new StreamObserver<R>() {
      R response;

      @Override public void onNext(R value) { response = value; }
      @Override public void onCompleted() { then.accept(response, null); }

      @Override public void onError(Throwable error) {
        var status = StatusProto.fromStatusAndTrailers(Status.fromThrowable(error), Status.trailersFromThrowable(error));
        then.accept(null, (CacheServiceException) CacheServiceException.of(status).initCause(error.getCause()));
      }
    }));
  }

  /** The attempts of one call, by "Retries" and "Order of writes" in clients/conformance/PROTOCOL.md. */
  private final class Call<Q, R> extends ClientStreamTracer.Factory {
    final CompletableFuture<R> result = newFuture();
    final long id = ThreadLocalRandom.current().nextLong(1, 1L << 61), start = System.nanoTime(), limit;
    final MethodDescriptor<Q, R> method;
    final Kind kind;
    final boolean isWrite;
    final Function<Attempt, Q> request;
    final Function<R, List<com.google.rpc.Status>> rowErrors;
    final Executor callbacks;
    /** These are counted from {@code start}. Until {@code inDoubtUntil}, a node may execute an attempt that was lost. */
    long retryUntil, inDoubtUntil;
    int attempts, unanswered;
    boolean mayBeExecuted;
    CacheServiceException lastOfNode;
    Q lastRequest;
    /** Whether the attempt has left as a unary call, or on an {@link Exchange} stream. */
    volatile boolean wasSent, wasStreamed;

    Call(MethodDescriptor<Q, R> method, Kind kind, long limit, Function<Attempt, Q> request, Function<R, List<com.google.rpc.Status>> rowErrors,
        Executor callbacks) {
      this.callbacks = callbacks;
      this.method = method;
      this.kind = kind;
      this.limit = retryUntil = limit;
      this.request = request;
      this.rowErrors = rowErrors;
      isWrite = kind == Kind.WRITE || kind == Kind.REMOVAL;
    }

    long elapsed() { return System.nanoTime() - start; }

    @Override public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata headers) {
      return new ClientStreamTracer() {
        @Override public void streamCreated(Attributes transport, Metadata headers) { wasSent = true; }
      };
    }

    void attempt() {
      long now = elapsed(), end = kind == Kind.WAITING ? limit : Math.min(limit, now + Math.min(limit / 2, 10 * SECOND));
      var attempt = Attempt.newBuilder().setRequestId(id).setTimeoutSeconds(Math.max(1, (end - now) / MS) / 1e3);
      if (mayBeExecuted) attempt.setRetryWindowSeconds((end / MS + 1) / 1e3);
      Channel channel = router;
      var deadlines = isWrite ? onEachClock(start + end) : "";
      if (isWrite) {
        var headers = new Metadata();
        headers.put(DEADLINE, deadlines.isEmpty() ? "unknown" : deadlines);
        channel = ClientInterceptors.intercept(router, MetadataUtils.newAttachHeadersInterceptor(headers));
      }
      wasSent = wasStreamed = false;
      attempts++;
      var options = CallOptions.DEFAULT.withDeadlineAfter(end - now, NANOSECONDS).withStreamTracerFactory(this).withExecutor(callbacks);
      if (attempts == 1) options = options.withOption(Exchange.PERMISSION, new Exchange.Permission(start + end, isSent -> wasStreamed = isSent));
      lastRequest = request.apply(attempt.build());
      ownWrites.note(method, lastRequest, false);
      send(channel, method, options, lastRequest, (response, error) -> {
        if (error == null) {
          if (!isDown) probe.complete(true); // Otherwise a probe from before a restart could still fail, and calls with it.
          var rows = rowErrors.apply(response).stream().map(CacheServiceException::of).toList();
          error = rows.stream().filter(Nodes::isTransient).findFirst().orElse(rows.isEmpty() ? null : rows.get(0));
          if (error == null) {
            finish(kind == Kind.WRITE ? 0 : inDoubtUntil, () -> result.complete(response));
            return;
          }
        }
        boolean isLost = isWrite && (wasStreamed || wasSent && !deadlines.isEmpty()) && (error instanceof Unavailable || error instanceof DeadlineExceeded);
        if (isLost && !error.metadata().containsKey("resend") || response != null) mayBeExecuted = isWrite;
        if (isLost && !error.isFromNode()) inDoubtUntil = end;
        if (kind == Kind.WAITING && elapsed() - now > timeout) { // It has waited for a load, so earlier failures are past.
          retryUntil = limit;
          unanswered = 0;
          lastOfNode = null;
        }
        // A node's own deadline for the key's primary is no end of the wait.
        boolean isEarly = kind == Kind.WAITING && error instanceof DeadlineExceeded && error.isFromNode() && limit - elapsed() > Math.max(timeout, limit / 2);
        retry(isEarly ? new Unavailable(error.getMessage()) : error);
      });
    }

    void retry(CacheServiceException error) {
      boolean hasClock = error.metadata().containsKey("clock_id");
      if (hasClock) clocks.put(error.metadata().get("clock_id"), new ClockReading(Long.parseLong(error.metadata().get("clock_ms")), System.nanoTime()));
      else if (isWrite && error instanceof DeadlineExceeded) clocks.clear(); // A reading that came late shortens every attempt.
      if (error.isFromNode() && !hasClock) lastOfNode = error;
      if (!error.isFromNode()) unanswered++;
      retryUntil = Math.min(retryUntil, kind == Kind.WAITING ? elapsed() + timeout : limit);
      long pause = attempts < 8 && (hasClock || attempts == 1) ? 0 : Math.min(200, 5L << Math.min(attempts, 6)) * MS;
      if (error instanceof Overloaded) pause = (long) (error.retryAfter(100).toNanos() * (1 + Math.random() / 2));
      boolean isOver = kind == Kind.WAITING && error instanceof DeadlineExceeded || elapsed() + pause >= retryUntil;
      if ((hasClock || isTransient(error)) && !isOver && unanswered < 5 + seeds.size()) {
        if (!wasSent && !wasStreamed) seeds.forEach(ManagedChannel::resetConnectBackoff);
        unlessDone(result, pause, this::attempt);
        return;
      }
      if (!error.isFromNode() && isTransient(error)) probe();
      var reported = reported(hasClock ? new DeadlineExceeded("the write did not reach a node in time") : error);
      finish(inDoubtUntil, () -> result.completeExceptionally(reported));
    }

    CacheServiceException reported(CacheServiceException error) {
      if (!isTransient(error)) return error;
      var text = error.getMessage() + (lastOfNode == null || lastOfNode == error ? "" : "; before that: " + lastOfNode.getMessage());
      if (mayBeExecuted) return (CacheServiceException) new OutcomeUnknown("the write may have been executed: " + text).initCause(error);
      if (error instanceof DeadlineExceeded && lastOfNode != null && !error.isFromNode()) return lastOfNode;
      return error;
    }

    /** A write ends only when none of its attempts can be executed any more, so the caller's next one comes after it. */
    void finish(long notBefore, Runnable completion) {
      Runnable end = () -> {
        ownWrites.note(method, lastRequest, true);
        completion.run();
      };
      if (notBefore > elapsed()) unlessDone(result, notBefore - elapsed(), end);
      else end.run();
    }
  }

  static boolean isTransient(Throwable error) {
    return error instanceof Unavailable || error instanceof DeadlineExceeded || error instanceof Overloaded;
  }

  /** The deadline on the clock of each node that has told its time. */
  private String onEachClock(long deadline) {
    clocks.values().removeIf(reading -> deadline - reading.receivedAt() > 300 * SECOND);
    return clocks.entrySet().stream()
        .sorted(Comparator.comparingLong(each -> deadline - each.getValue().receivedAt()))
        .limit(100)
        .map(each -> each.getKey() + "=" + each.getValue().at(deadline))
        .collect(Collectors.joining(","));
  }

  boolean isClosed() { return isClosed; }

  void close() {
    isClosed = true;
    pending.forEach(future -> future.completeExceptionally(new Unavailable("the client is closed")));
    router.close();
    seeds.forEach(ManagedChannel::shutdownNow);
    timer.shutdownNow();
  }
}
