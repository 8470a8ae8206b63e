package cacheservice;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import cacheservice.CacheServiceException.DeadlineExceeded;
import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.CacheServiceException.Overloaded;
import cacheservice.CacheServiceException.Unavailable;
import cacheservice.driver.v1.KeyResult;
import cacheservice.near.Holder;
import cacheservice.v1.ClusterServiceGrpc;
import cacheservice.v1.DescribeRequest;
import cacheservice.v1.Topology;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Grpc;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.stub.MetadataUtils;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import java.util.stream.Stream;

/** The connections and threads of a client. Times are nanoseconds. */
final class Nodes {
  static final long MS = 1_000_000;
  static final long SECOND = 1_000 * MS;

  final long timeout;
  final Tracing tracing;
  final PrimaryRouter router;
  final Holder holder;
  final NodeClocks clocks = new NodeClocks();
  final Doubts doubts = new Doubts(this);

  /** The waits for loads that are on a node. Each is complete when it has ended. */
  final Map<LeasedRead.Place, CompletableFuture<Void>> waits = new ConcurrentHashMap<>();

  /** The application's addresses, in a random order. */
  final List<Route> seeds;

  /** Gives each callback a virtual thread, since the application's may block. */
  final Executor executor;

  private final ScheduledThreadPoolExecutor timer;
  private final Set<CompletableFuture<?>> pending = ConcurrentHashMap.newKeySet();
  private volatile CompletableFuture<Boolean> probe = completedFuture(true);
  private volatile boolean isDown;
  private volatile boolean isClosed;
  private volatile long wakesAt = System.nanoTime();

  Nodes(CacheClient.Builder options) {
    timeout = options.timeout.toNanos();
    tracing = options.tracing;
    var classLoader = Thread.currentThread().getContextClassLoader();
    var timerThread =
        Thread.ofPlatform()
            .name("cacheservice-client")
            .daemon()
            .inheritInheritableThreadLocals(false);
    timer =
        new ScheduledThreadPoolExecutor(
            1, timerThread.factory(), new ThreadPoolExecutor.DiscardPolicy());
    timer.setRemoveOnCancelPolicy(true);
    var threads =
        Thread.ofVirtual()
            .name("cacheservice-client")
            .inheritInheritableThreadLocals(false)
            .factory();
    executor =
        task -> {
          var thread = threads.newThread(task);
          thread.setContextClassLoader(classLoader);
          thread.start();
        };
    var builder = channelBuilder(options);
    var routes = new ArrayList<Route>();
    options.addresses.forEach(
        address -> routes.add(new Route(PrimaryRouter.connect(builder, address), timer)));
    Collections.shuffle(routes);
    seeds = List.copyOf(routes);
    holder = new Holder(options.nearCache, this::primaryOf, executor, timer);
    router = new PrimaryRouter(new Seeds(), builder, this::follow);
  }

  private Function<String, ManagedChannelBuilder<?>> channelBuilder(CacheClient.Builder options) {
    var headers = new Metadata();
    headers.put(header("cacheservice-client"), UUID.randomUUID().toString());
    if (options.token != null) {
      headers.put(header("authorization"), "Bearer " + options.token);
    }
    var credentials = options.credentials;
    var serverName = options.serverName;
    return target -> {
      var channel = Grpc.newChannelBuilder(target, credentials);
      if (serverName != null) {
        channel.overrideAuthority(serverName);
      }
      return channel
          .executor(executor)
          .proxyDetector(_ -> null)
          .intercept(MetadataUtils.newAttachHeadersInterceptor(headers));
    };
  }

  static Metadata.Key<String> header(String name) {
    return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
  }

  private void follow(Topology topology) {
    holder.follow(topology.getNearCacheKeys());
    seeds.forEach(Route::retireOldStream);
  }

  private Holder.Node primaryOf(String key) {
    return router.primaryOf(key);
  }

  /** Takes the application's addresses in turn, and prefers those that are connected. */
  private final class Seeds extends Channel {
    final AtomicInteger turn = new AtomicInteger();

    @Override
    public String authority() {
      return seeds.getFirst().channel().authority();
    }

    @Override
    public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
      var ready = seeds.stream().filter(Route::isConnected).toList();
      var chosen = ready.isEmpty() ? seeds : ready;
      return chosen
          .get(Math.floorMod(turn.getAndIncrement(), chosen.size()))
          .channel()
          .newCall(method, options);
    }
  }

  /** The key's primary, then the members after it, and then the application's addresses. */
  Route routeTo(String key, List<Route> tried) {
    Route route = router.routeTo(key, tried);
    if (route != null) {
      return route;
    }
    for (var seed : seeds) {
      if (tried.contains(seed)) {
        continue;
      }
      if (seed.isConnected()) {
        return seed;
      }
      if (route == null) {
        route = seed;
      }
    }
    return route != null ? route : routeTo(key, List.of());
  }

  /** Protobuf would write a lone surrogate as "?", so that different keys would become one. */
  static String checked(String text) {
    for (int i = 0; i < text.length(); i++) {
      if (Character.isSurrogate(text.charAt(i))
          && !Character.isSupplementaryCodePoint(text.codePointAt(i++))) {
        throw new InvalidArgument("a name must be valid Unicode, got a lone surrogate");
      }
    }
    return text;
  }

  static Throwable unwrapped(Throwable error) {
    return error instanceof CompletionException && error.getCause() != null
        ? error.getCause()
        : error;
  }

  static boolean isTransient(Throwable error) {
    return error instanceof Unavailable
        || error instanceof DeadlineExceeded
        || error instanceof Overloaded;
  }

  /** The time until the deadline of the caller's gRPC context, or {@code limit} if that is less. */
  static long timeLeft(Context context, long limit) {
    return context.getDeadline() == null
        ? limit
        : Math.min(limit, context.getDeadline().timeRemaining(NANOSECONDS));
  }

  /** A pause that doubles with each round, up to {@code longest}, and is random by half. */
  static long backoff(int round, long longest) {
    long pause = Math.min(longest, 20 * MS << Math.min(round, 20));
    return ThreadLocalRandom.current().nextLong(pause / 2, pause);
  }

  /** Has the values of {@code context}, but only a deadline of its own. */
  Context.CancellableContext detached(Context context, long limit) {
    return context.fork().withDeadlineAfter(limit, NANOSECONDS, timer);
  }

  /** Returns a future that fails if the client is closed first. */
  <T> CompletableFuture<T> newFuture() {
    return track(new CompletableFuture<>());
  }

  <T> CompletableFuture<T> track(CompletableFuture<T> future) {
    if (pending.add(future)) {
      future.whenComplete((_, _) -> pending.remove(future));
    }
    if (isClosed) {
      future.completeExceptionally(new Unavailable("the client is closed"));
    }
    return future;
  }

  /** Runs a task after a delay, unless {@code future} is done by then. */
  void unlessDone(CompletableFuture<?> future, long delay, Runnable task) {
    schedule(
        future,
        delay,
        () ->
            executor.execute(() -> {
              if (!future.isDone()) {
                task.run();
              }
            }));
  }

  /**
   * Like {@link #unlessDone} for a task that never blocks. Busy virtual threads cannot delay it.
   */
  void schedule(CompletableFuture<?> future, long delay, Runnable task) {
    if (future.isDone()) {
      return;
    }
    keepAsleep(delay);
    var scheduled =
        timer.schedule(
            () -> {
              if (!future.isDone()) {
                task.run();
              }
            },
            delay,
            NANOSECONDS);
    future.whenComplete((_, _) -> scheduled.cancel(false));
  }

  /** Blocks, even if the thread is interrupted. Returns false as soon as the client is closed. */
  boolean sleep(long delay) {
    var woken = this.<Boolean>newFuture();
    schedule(woken, delay, () -> woken.complete(true));
    return woken.exceptionally(_ -> false).join();
  }

  /**
   * The timer's thread is woken for each task that comes first in its queue. So one that is never
   * cancelled stays ahead of them.
   */
  private void keepAsleep(long delay) {
    long now = System.nanoTime();
    long left = wakesAt - now;
    if (left > 0 && left <= delay || delay <= 0) {
      return;
    }
    long ahead = Math.min(delay, SECOND);
    wakesAt = now + ahead;
    timer.schedule(() -> {}, ahead, NANOSECONDS);
  }

  /** Whether the latest probe found no node. Probes then continue in the background. */
  boolean isDown() {
    return isDown;
  }

  /** Otherwise a probe from before a restart could still fail, and calls with it. */
  void responded() {
    if (!isDown && !probe.isDone()) {
      probe.complete(true);
    }
  }

  /** Ends gRPC's pause between attempts to connect, which grows to two minutes. */
  void reconnect() {
    seeds.forEach(seed -> seed.channel().resetConnectBackoff());
  }

  /** Finds out whether any node responds within the timeout. Callers share a probe. */
  CompletableFuture<Boolean> probe() {
    CompletableFuture<Boolean> result;
    synchronized (this) {
      if (!probe.isDone() || isClosed) {
        return probe;
      }
      result = probe = new CompletableFuture<>();
    }
    var routes = Stream.concat(router.someMembers().stream(), seeds.stream()).toList();
    reconnect();
    var left = new AtomicInteger(routes.size());
    long end = System.nanoTime() + timeout;
    Context.ROOT.run(() ->
        routes.forEach(route ->
            UnaryCall.send(
                    route.channel(),
                    ClusterServiceGrpc.getDescribeMethod(),
                    DescribeRequest.getDefaultInstance(),
                    end,
                    new Metadata())
                .thenAcceptAsync(
                    reply -> {
                      boolean responds =
                          !(reply.error() instanceof Unavailable
                              || reply.error() instanceof DeadlineExceeded);
                      if (!result.isDone() && (responds || left.decrementAndGet() == 0)) {
                        endProbe(result, responds ? null : reply.error());
                      }
                    },
                    executor)));
    return result;
  }

  private void endProbe(CompletableFuture<Boolean> result, CacheServiceException error) {
    if (isDown && error == null) {
      Log.LOGGER.info("the cache responds again");
    }
    if (!isDown && error != null && !isClosed) {
      Log.LOGGER.warning("no node responds: " + error.getMessage());
    }
    isDown = error != null;
    result.complete(error == null);
    if (error != null) {
      timer.schedule(() -> isDown ? probe() : null, 250, MILLISECONDS);
    }
  }

  /** Has the client's timeout, and is completed in a thread of the transport. */
  CompletableFuture<KeyResult> call(Operation operation) {
    return call(operation, timeout, Call.DIRECT);
  }

  CompletableFuture<KeyResult> call(Operation operation, long limit, Executor callbacks) {
    return new KeyCall(this, operation, limit, callbacks).begin();
  }

  <Q, R> CompletableFuture<R> call(
      MethodDescriptor<Q, R> method, Q request, Call.Kind kind, long limit, Executor callbacks) {
    return new UnaryCall<>(this, method, () -> request, kind, limit, Context.ROOT, callbacks)
        .begin();
  }

  boolean isClosed() {
    return isClosed;
  }

  void close() {
    isClosed = true;
    pending.forEach(
        future -> future.completeExceptionally(new Unavailable("the client is closed")));
    router.close();
    seeds.forEach(seed -> seed.channel().shutdownNow());
    timer.shutdownNow();
  }
}
