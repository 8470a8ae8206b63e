package cacheservice;

import static cacheservice.Nodes.SECOND;
import static cacheservice.v1.CacheServiceGrpc.*;
import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.CacheServiceException.*;
import cacheservice.Nodes.Kind;
import cacheservice.v1.*;
import io.grpc.*;
import java.util.*;
import java.util.concurrent.*;

/** What the views of one {@link CacheClient} share: its state, and its calls on keys and tags as they are stored. */
final class StoredClient {
  final Nodes nodes;
  final NearReads near;
  final LocalLoads localLoads;
  final LateLoads lateLoads = new LateLoads();
  final UncachedCalls uncached;
  final Removals removals = new Removals(this);
  final Set<Claim<?>> leases = ConcurrentHashMap.newKeySet();
  final long maxWait;
  final int compressAbove;
  final ErrorKinds errorKinds;
  final Channel channel;
  private final List<Runnable> endsOfMetrics;

  StoredClient(CacheClient.Builder builder) {
    var headers = new Metadata();
    if (builder.token != null) headers.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER), "Bearer " + builder.token);
    nodes = new Nodes(builder.addresses, builder.credentials, builder.serverName, headers, builder.timeout.toNanos(), builder.nearCache);
    near = new NearReads(nodes);
    channel = ClientInterceptors.intercept(nodes.router, nodes.ownWrites);
    uncached = new UncachedCalls(new UncachedReports(this::report, nodes.executor)::add);
    endsOfMetrics = builder.telemetry == null ? List.of() : List.of(
        NearCacheMetrics.observe(builder.telemetry, builder.addresses.get(0), nodes.holder), UncachedMetrics.observe(builder.telemetry, uncached));
    localLoads = new LocalLoads(builder.maxLoadsInOutage);
    maxWait = builder.maxWait.toNanos();
    compressAbove = builder.compressAbove;
    errorKinds = new ErrorKinds(List.copyOf(builder.classifiers));
  }

  // Loading

  <T> CompletableFuture<Claim<T>> claim(String key, EntryOptions<T> options, Scope scope, Executor callbacks) {
    if (!options.isUnshared && KeyTemplates.isContested(key)) options = options.unshared(Uncached.OTHER_TEMPLATE);
    return new Claiming<>(this, key, options, scope, callbacks).start();
  }

  <T> Cached<T> copyForLoad(String key, EntryOptions<T> options) {
    return options.isUnshared || KeyTemplates.isContested(key) ? null : near.get(key, options.codec, true);
  }

  private CompletableFuture<?> report(cacheservice.driver.v1.ReleaseLeaseRequest request) {
    if (nodes.isDown()) return completedFuture(null);
    return nodes.call(cacheservice.driver.v1.DriverServiceGrpc.getReleaseLeaseMethod(), Kind.PLAIN, nodes.timeout, request);
  }

  // Reading

  <T> CompletableFuture<T> get(String key, ValueCodec<T> codec, Executor callbacks) {
    return near.read(Nodes.checked(key), codec, false).thenCompose(copy ->
        copy != null ? completedFuture(copy.value()) : readValue(key, isInLoader(), callbacks).thenApply(entry -> valueOf(key, entry, codec)));
  }

  <T> CompletableFuture<Optional<Cached<T>>> find(String key, ValueCodec<T> codec, Executor callbacks) {
    return near.read(Nodes.checked(key), codec, false).thenCompose(copy ->
        copy == null ? lookup(key, codec, callbacks) : completedFuture(copy == NearReads.MISS ? Optional.empty() : Optional.of(copy)));
  }

  <T> CompletableFuture<Optional<Cached<T>>> lookup(String key, ValueCodec<T> codec, Executor callbacks) {
    return readValue(key, isInLoader(), callbacks)
        .thenApply(entry -> Optional.ofNullable(Values.decode(key, entry.getOutcome(), entry.getValue(), codec)));
  }

  <T> CompletableFuture<Map<String, T>> getAll(Collection<String> keys, ValueCodec<T> codec, Executor callbacks) {
    var all = keys.stream().map(Nodes::checked).toList();
    return near.ask(all, false).thenCompose(unused -> {
      var found = new LinkedHashMap<String, T>();
      var rest = new ArrayList<String>();
      for (var key : all) {
        var copy = near.get(key, codec, false);
        if (copy == null) rest.add(key);
        if (copy == null || copy.value() != null) found.put(key, copy == null ? null : copy.value()); // Null keeps its place.
      }
      return readInto(found, rest, codec, callbacks).thenApply(count -> found);
    });
  }

  private <T> CompletableFuture<Long> readInto(Map<String, T> found, List<String> keys, ValueCodec<T> codec, Executor callbacks) {
    boolean inLoader = isInLoader();
    return new Batches<String>(key -> 3 * key.length(), batch -> {
      var request = BatchGetRequest.newBuilder().addAllKeys(batch).setInLoader(inLoader).build();
      return read(getBatchGetMethod(), request, callbacks).thenCompose(response -> {
        CompletableFuture<Long> done = completedFuture(0L);
        for (int i = 0; i < batch.size(); i++) { // A row that failed, as for the size of the response, is read alone.
          var key = batch.get(i);
          var row = response.getResults(i);
          done = done.thenCompose(unused -> row.hasError() ? readValue(key, inLoader, callbacks) : completedFuture(row.getResponse())).thenApply(entry -> {
            found.compute(key, (same, old) -> valueOf(key, entry, codec));
            return 0L;
          });
        }
        return done;
      });
    }).inOrder(keys);
  }

  CompletableFuture<GetResponse> read(String key) {
    return read(getGetMethod(), GetRequest.newBuilder().setKey(Nodes.checked(key)).build(), nodes.executor);
  }

  /** The response may have only the outcome and the value. */
  private CompletableFuture<GetResponse> readValue(String key, boolean inLoader, Executor callbacks) {
    return read(ExchangeForm.GET_VALUE, GetRequest.newBuilder().setKey(Nodes.checked(key)).setInLoader(inLoader).build(), callbacks);
  }

  private <Q, R> CompletableFuture<R> read(MethodDescriptor<Q, R> method, Q request, Executor callbacks) {
    if (nodes.isDown()) return CompletableFuture.failedFuture(new Unavailable("no node responds"));
    return nodes.call(method, Kind.PLAIN, Nodes.timeLeft(Context.current(), nodes.timeout), request, callbacks);
  }

  // Writing

  /** A node removes the old value if the new one is too large. It cannot if gRPC has refused the whole message. */
  CompletableFuture<SetResponse> set(SetRequest.Builder request, Executor callbacks) {
    var key = request.getKey();
    localLoads.running.remove(key);
    return nodes.call(getSetMethod(), Kind.WRITE, nodes.timeout, attempt -> request.setAttempt(attempt).build(), response -> List.of(), callbacks)
        .whenComplete((response, error) -> {
          if (error == null && response.getOutcome() == SetOutcome.SET_OUTCOME_STORED && !request.getValue().equals(Reservation.PLACEHOLDER)) uncached.stored(key);
        })
        .exceptionallyCompose(thrown -> {
          var error = (CacheServiceException) Nodes.unwrapped(thrown);
          var retained = nodes.router.topology().getRetainedKeys();
          boolean replaces = !request.getIfAbsent() && retained.getByDefault() == retained.getExceptionsList().contains(namespaceOf(key));
          boolean removes = replaces && error instanceof ResourceExhausted && !error.isFromNode();
          boolean isTooLarge = "value".equals(error.metadata().get("field")) && error.metadata().containsKey("bound");
          if (!request.hasIfVersion() && (removes || replaces && isTooLarge)) uncached.add(key, Uncached.SET_BECAME_DELETION);
          var removed = removes ? delete(DeleteRequest.newBuilder().setKey(key), nodes.timeout, callbacks) : completedFuture(null);
          return removed.handle((response, ignored) -> { throw error; });
        });
  }

  CompletableFuture<Void> setAll(List<SetRequest> requests, Executor callbacks) {
    requests.forEach(request -> localLoads.running.remove(request.getKey()));
    return new Batches<SetRequest>(SetRequest::getSerializedSize, batch -> {
      if (batch.size() == 1) return set(batch.get(0).toBuilder(), callbacks).thenApply(response -> 0L);
      return nodes.call(getBatchSetMethod(), Kind.WRITE, nodes.timeout, attempt -> {
        var request = BatchSetRequest.newBuilder();
        for (var row : batch) {
          request.addRequests(row.toBuilder().setAttempt(attempt.toBuilder().setRequestId(attempt.getRequestId() + request.getRequestsCount())));
        }
        return request.build();
      }, response -> response.getResultsList().stream().filter(SetResult::hasError).map(SetResult::getError).toList(), callbacks)
          .thenApply(response -> {
            batch.forEach(row -> uncached.stored(row.getKey()));
            return 0L;
          });
    }).apart(requests, request -> waitingNamespace(request.getKey())).thenApply(unused -> null);
  }

  CompletableFuture<Boolean> delete(String key, Executor callbacks) {
    localLoads.running.remove(key);
    return delete(DeleteRequest.newBuilder().setKey(Nodes.checked(key)), nodes.timeout, callbacks).thenApply(StoredClient::isDeleted);
  }

  CompletableFuture<DeleteResponse> delete(DeleteRequest.Builder request, long limit, Executor callbacks) {
    return nodes.call(getDeleteMethod(), Kind.WRITE, limit, attempt -> request.setAttempt(attempt).build(), response -> List.of(), callbacks);
  }

  CompletableFuture<Long> deleteAll(Collection<String> keys, Executor callbacks) {
    keys.forEach(localLoads.running::remove);
    return new Batches<String>(key -> 3 * key.length(), batch -> nodes.call(
        getBatchDeleteMethod(), Kind.REMOVAL, nodes.timeout, attempt -> BatchDeleteRequest.newBuilder().addAllKeys(batch).build(),
        response -> response.getResultsList().stream().filter(DeleteResult::hasError).map(DeleteResult::getError).toList(), callbacks)
        .thenApply(response -> response.getResultsList().stream().filter(row -> isDeleted(row.getResponse())).count()))
        .apart(keys, key -> waitingNamespace(Nodes.checked(key)));
  }

  CompletableFuture<Long> invalidateTags(List<String> tags) {
    return invalidate(getInvalidateTagMethod(), InvalidateTagRequest.newBuilder().addAllTags(tags).build()).thenApply(InvalidateTagResponse::getRemoved);
  }

  CompletableFuture<Long> invalidatePattern(String pattern) {
    var request = InvalidatePrefixRequest.newBuilder().setPrefix(Nodes.checked(pattern)).build();
    return invalidate(getInvalidatePrefixMethod(), request).thenApply(InvalidatePrefixResponse::getRemoved);
  }

  private <Q, R> CompletableFuture<R> invalidate(MethodDescriptor<Q, R> method, Q request) {
    localLoads.running.clear();
    return nodes.call(method, Kind.REMOVAL, nodes.isDown() ? nodes.timeout : Math.max(nodes.timeout, 10 * SECOND), request);
  }

  CompletableFuture<Topology> topology() {
    var known = nodes.router.topology();
    if (known.getMembersCount() > 0) return completedFuture(known);
    return nodes.call(ClusterServiceGrpc.getDescribeMethod(), Kind.PLAIN, nodes.timeout, DescribeRequest.getDefaultInstance())
        .thenApply(DescribeResponse::getTopology);
  }

  boolean isAvailable() { return !nodes.isDown(); }

  void close() {
    removals.close();
    endsOfMetrics.forEach(Runnable::run);
    var copiesReleased = nodes.holder.close();
    nodes.unlessDone(copiesReleased, Math.min(nodes.timeout, SECOND / 2), () -> copiesReleased.complete(null));
    leases.forEach(Claim::abandon);
    var released = CompletableFuture.allOf(leases.stream().map(claim -> claim.released).toArray(CompletableFuture[]::new));
    nodes.unlessDone(released, nodes.timeout, () -> released.complete(null));
    if (isAvailable() && !nodes.isClosed()) CompletableFuture.allOf(released, copiesReleased).join();
    nodes.close();
  }

  static String namespaceOf(String key) { return key.substring(0, Math.max(0, key.indexOf(':'))); }

  private String waitingNamespace(String key) { return nodes.holder.isExact(key) ? namespaceOf(key) : null; }

  private boolean isInLoader() { return !Claim.enclosingKeys(this).isEmpty(); }

  private static boolean isDeleted(DeleteResponse response) { return response.getOutcome() == DeleteOutcome.DELETE_OUTCOME_DELETED; }

  private static <T> T valueOf(String key, GetResponse entry, ValueCodec<T> codec) {
    var found = Values.decodeOrMiss(key, entry.getOutcome(), entry.getValue(), codec);
    return found == null ? null : found.value();
  }
}
