package cacheservice;

import static cacheservice.Nodes.SECOND;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import cacheservice.CacheServiceException.Cancelled;
import cacheservice.CacheServiceException.Unavailable;
import cacheservice.driver.v1.DeleteCause;
import cacheservice.driver.v1.DeleteRequest;
import cacheservice.driver.v1.GetRequest;
import cacheservice.driver.v1.GetResponse;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.ReleaseLeaseRequest;
import cacheservice.driver.v1.SetRequest;
import cacheservice.driver.v1.SetResponse;
import cacheservice.v1.CacheServiceGrpc;
import cacheservice.v1.ClusterServiceGrpc;
import cacheservice.v1.DeleteOutcome;
import cacheservice.v1.DescribeRequest;
import cacheservice.v1.DescribeResponse;
import cacheservice.v1.InvalidatePrefixRequest;
import cacheservice.v1.InvalidatePrefixResponse;
import cacheservice.v1.InvalidateTagRequest;
import cacheservice.v1.InvalidateTagResponse;
import cacheservice.v1.SetOutcome;
import cacheservice.v1.Topology;
import io.grpc.Channel;
import io.grpc.ClientInterceptors;
import io.grpc.Context;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.Semaphore;
import java.util.function.Function;
import java.util.stream.Stream;

/**
 * What the views of one {@link CacheClient} share: its state, and its calls on names as they are
 * stored.
 */
final class StoredClient {
  /** How many of a call's keys, and of their bytes, are in flight at a time. */
  private static final int MAX_ROWS = 10_000;

  private static final int MAX_BYTES = 8 << 20;

  final Nodes nodes;
  final NearReads near;
  final LocalLoads localLoads;
  final Origins origins = new Origins();
  final LateLoads lateLoads = new LateLoads();
  final UncachedCalls uncached;
  final Removals removals = new Removals(this);
  final Pops pops;
  final Set<Claim<?>> leases = ConcurrentHashMap.newKeySet();
  final Set<DistributedLock> locks = ConcurrentHashMap.newKeySet();

  /** These bound the refreshes, and the repeated releases of locks, that run in the background. */
  final Semaphore refreshes = new Semaphore(64);

  final Semaphore releases = new Semaphore(1_000);
  final long maxWait;
  final int compressAbove;
  final ErrorKinds errorKinds;
  final Channel channel;
  private final long invalidationTimeout;
  private final List<Runnable> endsOfMetrics;

  StoredClient(CacheClient.Builder builder) {
    nodes = new Nodes(builder);
    WarmUp.loadMessages();
    near = new NearReads(nodes);
    pops = new Pops(nodes);
    channel = ClientInterceptors.intercept(nodes.router, new OwnWrites(nodes.holder));
    uncached = new UncachedCalls(new UncachedReports(this::report, nodes.executor)::add);
    endsOfMetrics =
        builder.telemetry == null
            ? List.of()
            : List.of(
                NearCacheMetrics.observe(builder.telemetry, builder.addresses.get(0), nodes.holder),
                UncachedMetrics.observe(builder.telemetry, uncached));
    localLoads = new LocalLoads(builder.maxLoadsInOutage);
    maxWait = builder.maxWait.toNanos();
    invalidationTimeout =
        builder.invalidationTimeout != null
            ? builder.invalidationTimeout.toNanos()
            : Math.max(nodes.timeout, 10 * SECOND);
    compressAbove = builder.compressAbove;
    errorKinds = new ErrorKinds(List.copyOf(builder.classifiers));
  }

  /**
   * Makes a call of several steps, whose responses this thread handles, and waits until it is
   * interrupted.
   */
  <T> T await(Function<Executor, CompletableFuture<T>> call) {
    return block(call, true);
  }

  /** Like {@link #await}, but an interrupt does not end the wait. */
  <T> T join(Function<Executor, CompletableFuture<T>> call) {
    return block(call, false);
  }

  private <T> T block(Function<Executor, CompletableFuture<T>> call, boolean isInterruptible) {
    var thread = new CallerThread(nodes.executor);
    try {
      var future = call.apply(thread);
      thread.runUntil(
          future,
          () -> {
            if (isInterruptible) {
              future.completeExceptionally(new Cancelled("the thread was interrupted"));
            }
          });
      return Blocking.join(future);
    } finally {
      thread.leave();
    }
  }

  <T> Cached<T> copyForLoad(String key, EntryOptions<T> options) {
    return options.isUnshared || options.isCollection ? null : near.get(key, options.codec, true);
  }

  private CompletableFuture<?> report(ReleaseLeaseRequest request) {
    return nodes.isDown()
        ? completedFuture(null)
        : completedFuture(request).thenCompose(_ -> nodes.call(Operation.of(request)));
  }

  // Reading

  <T> T get(String key, ValueCodec<T> codec) {
    if (!nodes.holder.covers(key)) {
      return valueOf(
          key, Blocking.await(read(Operation.value(key, isInLoader()), Call.DIRECT)), codec);
    }
    var copy = near.get(key, codec, false);
    return copy != null ? copy.value() : await(thread -> get(key, codec, thread));
  }

  <T> CompletableFuture<T> get(String key, ValueCodec<T> codec, Executor callbacks) {
    var read = Operation.value(key, isInLoader());
    return near.read(key, codec, false)
        .thenCompose(copy ->
            copy != null
                ? completedFuture(copy.value())
                : read(read, callbacks).thenApply(result -> valueOf(key, result, codec)));
  }

  <T> CompletableFuture<Optional<Cached<T>>> find(
      String key, ValueCodec<T> codec, Executor callbacks) {
    return near.read(Nodes.checked(key), codec, false)
        .thenCompose(copy ->
            copy == null
                ? lookup(key, codec, callbacks)
                : completedFuture(copy == NearReads.MISS ? Optional.empty() : Optional.of(copy)));
  }

  <T> CompletableFuture<Optional<Cached<T>>> lookup(
      String key, ValueCodec<T> codec, Executor callbacks) {
    return read(Operation.value(key, isInLoader()), callbacks)
        .thenApply(result ->
            Optional.ofNullable(
                Values.decode(
                    key, result.getGet().getOutcome(), result.getGet().getValue(), codec)));
  }

  <T> CompletableFuture<Map<String, T>> getAll(
      List<String> keys, ValueCodec<T> codec, Executor callbacks) {
    boolean inLoader = isInLoader();
    keys.forEach(Nodes::checked);
    return near.ask(keys, false)
        .thenCompose(_ -> {
          var found = LinkedHashMap.<String, T>newLinkedHashMap(keys.size());
          var reads = new ArrayList<Operation>();
          for (var key : keys) {
            var copy = near.get(key, codec, false);
            if (copy == null) {
              reads.add(Operation.value(key, inLoader));
            }
            if (copy == null || copy.value() != null) {
              found.put(key, copy == null ? null : copy.value());
            } // Null keeps its place.
          }
          if (nodes.isDown() && !reads.isEmpty()) {
            throw new Unavailable("no node responds");
          }
          return executeAll(
                  reads, Nodes.timeLeft(Context.current(), nodes.timeout), call -> call, callbacks)
              .thenApply(results -> {
                for (int i = 0; i < reads.size(); i++) {
                  var result = results.get(i);
                  found.compute(reads.get(i).key(), (key, _) -> valueOf(key, result, codec));
                }
                return found;
              });
        });
  }

  /** The result has the whole entry, with its version. */
  CompletableFuture<GetResponse> readEntry(String key, Executor callbacks) {
    return read(
            Operation.of(GetRequest.newBuilder().setKey(key).setInLoader(isInLoader()).build()),
            callbacks)
        .thenApply(KeyResult::getGet);
  }

  CompletableFuture<KeyResult> read(Operation read, Executor callbacks) {
    if (nodes.isDown()) {
      return CompletableFuture.failedFuture(new Unavailable("no node responds"));
    }
    return nodes.call(read, Nodes.timeLeft(Context.current(), nodes.timeout), callbacks);
  }

  /**
   * Fails with the first error. After one that is only of some rows, the other parts are still
   * sent.
   */
  private CompletableFuture<List<KeyResult>> executeAll(
      List<Operation> rows,
      long limit,
      Function<KeyCall, CompletableFuture<KeyResult>> then,
      Executor callbacks) {
    var results = new ArrayList<CompletableFuture<KeyResult>>(rows.size());
    CompletableFuture<Void> done = completedFuture(null);
    for (var part : partsOf(rows)) {
      var before = done;
      done =
          before
              .handle((_, error) -> {
                if (Nodes.isTransient(Nodes.unwrapped(error))) {
                  return before;
                }
                var calls = KeyCall.beginAll(nodes, part, limit).stream().map(then).toList();
                results.addAll(calls);
                var all =
                    CompletableFuture.allOf(calls.toArray(CompletableFuture<?>[]::new))
                        .whenCompleteAsync((_, _) -> {}, callbacks);
                return CompletableFuture.allOf(before, all);
              })
              .thenCompose(next -> next);
    }
    return done.thenApply(_ -> results.stream().map(CompletableFuture::join).toList());
  }

  private static List<List<Operation>> partsOf(List<Operation> rows) {
    var parts = new ArrayList<List<Operation>>();
    long bytes = 0;
    for (int from = 0, to = 1; to <= rows.size(); to++) {
      bytes += rows.get(to - 1).message().getSerializedSize();
      if (to == rows.size() || to - from == MAX_ROWS || bytes >= MAX_BYTES) {
        parts.add(rows.subList(from, to));
        from = to;
        bytes = 0;
      }
    }
    return parts;
  }

  // Writing

  CompletableFuture<KeyResult> write(Operation write, Executor callbacks) {
    localLoads.forget(write.key());
    return nodes.call(write, nodes.timeout, callbacks);
  }

  CompletableFuture<SetResponse> set(SetRequest.Builder request, Executor callbacks) {
    var set = request.build();
    return afterSet(set, write(Operation.of(set), callbacks), callbacks)
        .thenApply(KeyResult::getSet);
  }

  /**
   * A node removes the old value if the new one is too large. It cannot if it has not read the
   * message.
   */
  private CompletableFuture<KeyResult> afterSet(
      SetRequest set, CompletableFuture<KeyResult> call, Executor callbacks) {
    var key = set.getKey();
    return call.thenApply(
            result -> {
              if (result.getSet().getOutcome() == SetOutcome.SET_OUTCOME_STORED
                  && !set.getValue().equals(Reservation.PLACEHOLDER)) {
                uncached.stored(key);
              }
              return result;
            })
        .exceptionallyCompose(thrown -> {
          if (!(Nodes.unwrapped(thrown) instanceof CacheServiceException error)
              || !error.isTooLarge()
              || set.getConditionCase() != SetRequest.ConditionCase.CONDITION_NOT_SET) {
            return CompletableFuture.failedFuture(thrown);
          }
          var retained = nodes.router.topology().getRetainedKeys();
          if (retained.getByDefault() == retained.getExceptionsList().contains(namespaceOf(key))) {
            uncached.add(key, Uncached.SET_BECAME_DELETION);
          }
          if (error.isFromNode()) {
            throw error;
          }
          var removal =
              DeleteRequest.newBuilder()
                  .setKey(key)
                  .setCause(DeleteCause.DELETE_CAUSE_TOO_LARGE)
                  .build();
          return write(Operation.of(removal), callbacks)
              .handle((_, _) -> {
                throw error;
              });
        });
  }

  CompletableFuture<Void> setAll(List<SetRequest> requests, Executor callbacks) {
    requests.forEach(request -> localLoads.forget(request.getKey()));
    var writes = requests.stream().map(Operation::of).toList();
    return executeAll(
            writes,
            nodes.timeout,
            call -> afterSet(call.operation.message().getSet(), call, Call.DIRECT),
            callbacks)
        .thenApply(_ -> null);
  }

  CompletableFuture<Boolean> delete(String key, Executor callbacks) {
    return write(deletionOf(key), callbacks).thenApply(StoredClient::isDeleted);
  }

  /** Deletes one version of an entry, although the application has not asked for that. */
  CompletableFuture<KeyResult> discard(String key, long version, DeleteCause cause, long limit) {
    return nodes.call(
        Operation.of(
            DeleteRequest.newBuilder().setKey(key).setIfVersion(version).setCause(cause).build()),
        limit,
        nodes.executor);
  }

  CompletableFuture<Long> deleteAll(List<String> keys, Executor callbacks) {
    keys.forEach(localLoads::forget);
    return executeAll(
            keys.stream().distinct().map(StoredClient::deletionOf).toList(),
            nodes.timeout,
            call -> call,
            callbacks)
        .thenApply(results -> results.stream().filter(StoredClient::isDeleted).count());
  }

  private static Operation deletionOf(String key) {
    return Operation.of(DeleteRequest.newBuilder().setKey(key).build());
  }

  CompletableFuture<Long> invalidateTags(List<String> tags, double overSeconds, Executor thread) {
    var request =
        InvalidateTagRequest.newBuilder().addAllTags(tags).setOverSeconds(overSeconds).build();
    return invalidate(
            new Invalidation<>(nodes, CacheServiceGrpc.getInvalidateTagMethod(), request, ""),
            thread)
        .thenApply(InvalidateTagResponse::getRemoved);
  }

  CompletableFuture<Long> invalidatePattern(String pattern, double overSeconds, Executor thread) {
    var request =
        InvalidatePrefixRequest.newBuilder()
            .setPrefix(Nodes.checked(pattern))
            .setOverSeconds(overSeconds)
            .build();
    var invalidation =
        new Invalidation<>(
            nodes, CacheServiceGrpc.getInvalidatePrefixMethod(), request, Scope.prefixOf(pattern));
    return invalidate(invalidation, thread).thenApply(InvalidatePrefixResponse::getRemoved);
  }

  /** It blocks the {@code thread}. */
  private <R> CompletableFuture<R> invalidate(Invalidation<?, R> invalidation, Executor thread) {
    localLoads.running.clear();
    return CompletableFuture.supplyAsync(
        () -> invalidation.run(nodes.isDown() ? nodes.timeout : invalidationTimeout), thread);
  }

  CompletableFuture<Topology> topology() {
    var known = nodes.router.topology();
    if (known.getMembersCount() > 0) {
      return completedFuture(known);
    }
    return nodes
        .call(
            ClusterServiceGrpc.getDescribeMethod(),
            DescribeRequest.getDefaultInstance(),
            Call.Kind.PLAIN,
            nodes.timeout,
            nodes.executor)
        .thenApply(DescribeResponse::getTopology);
  }

  boolean isAvailable() {
    return !nodes.isDown();
  }

  void close() {
    final var popsSettled = pops.close();
    removals.close();
    endsOfMetrics.forEach(Runnable::run);
    locks.forEach(DistributedLock::lose);
    var copiesReleased =
        nodes
            .holder
            .close()
            .completeOnTimeout(null, Math.min(nodes.timeout, SECOND / 2), NANOSECONDS);
    leases.forEach(Claim::abandon);
    var unsettled =
        Stream.concat(leases.stream().map(claim -> claim.released), Stream.of(popsSettled))
            .toArray(CompletableFuture<?>[]::new);
    var settled =
        CompletableFuture.allOf(unsettled).completeOnTimeout(null, nodes.timeout, NANOSECONDS);
    if (isAvailable() && !nodes.isClosed()) {
      CompletableFuture.allOf(settled, copiesReleased).join();
    }
    nodes.close();
  }

  static String namespaceOf(String key) {
    return key.substring(0, Math.max(0, key.indexOf(':')));
  }

  boolean isInLoader() {
    return !Claim.enclosing(this, Context.current()).isEmpty();
  }

  static boolean isDeleted(KeyResult result) {
    return result.getDelete().getOutcome() == DeleteOutcome.DELETE_OUTCOME_DELETED;
  }

  private static <T> T valueOf(String key, KeyResult result, ValueCodec<T> codec) {
    var found =
        Values.decodeOrMiss(key, result.getGet().getOutcome(), result.getGet().getValue(), codec);
    return found == null ? null : found.value();
  }
}
