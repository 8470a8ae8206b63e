package cacheservice;

import static cacheservice.Nodes.SECOND;
import static cacheservice.v1.CacheServiceGrpc.*;
import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.CacheServiceException.*;
import cacheservice.Nodes.Kind;
import cacheservice.v1.*;
import io.grpc.*;
import io.opentelemetry.api.OpenTelemetry;
import java.io.File;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.*;

/**
 * A client of a cluster, which one process shares among its threads. See docs/guides/java.md.
 *
 * <p>Calls fail with a {@link CacheServiceException}. Reads and waits also end when the thread is interrupted, or at
 * the deadline of the caller's gRPC context. A write cannot be cancelled, and ends only when it can no longer be
 * executed, so that it never undoes a later one. Futures are completed in the client's own threads, which may block.
 */
public final class CacheClient implements AutoCloseable {
  final Nodes nodes;
  final NearReads near;
  final LocalLoads localLoads;
  final LateLoads lateLoads = new LateLoads();
  final Set<Claim<?>> leases = ConcurrentHashMap.newKeySet();
  final long maxWait;
  final int compressAbove;
  final ErrorKinds errorKinds;
  private final Channel channel;
  private final Runnable endMetrics;

  /** @param addresses of any nodes, as {@code host:port}. A name may stand for many. */
  public static Builder builder(String... addresses) { return builder(List.of(addresses)); }

  public static Builder builder(Collection<String> addresses) { return new Builder(addresses); }

  public static final class Builder {
    private final List<String> addresses;
    private final List<ErrorClassifier> classifiers = new ArrayList<>();
    private ChannelCredentials credentials = InsecureChannelCredentials.create();
    private String token, serverName;
    private Duration timeout = Duration.ofSeconds(2), maxWait = Duration.ofSeconds(60);
    private int maxLoadsInOutage = 16, compressAbove = Integer.MAX_VALUE;
    private NearCache nearCache = NearCache.EXACT_ONLY;
    private OpenTelemetry telemetry;

    private Builder(Collection<String> addresses) { this.addresses = List.copyOf(addresses); }

    /** Turns on TLS, with a {@link TlsChannelCredentials} that may also have a client certificate. */
    public Builder tls(ChannelCredentials credentials) {
      this.credentials = Objects.requireNonNull(credentials);
      return this;
    }

    /** Turns on TLS, and trusts the authorities in a PEM file. */
    public Builder tls(File authorities) {
      try {
        return tls(TlsChannelCredentials.newBuilder().trustManager(authorities).build());
      } catch (IOException error) {
        throw new UncheckedIOException(error);
      }
    }

    /** The name in the nodes' certificates, if they have the setting {@code tls_server_name}. */
    public Builder serverName(String name) {
      serverName = name;
      return this;
    }

    /** The application's token, which needs TLS. White space around it, such as a file's final newline, is ignored. */
    public Builder token(String token) {
      this.token = token == null ? null : token.strip();
      return this;
    }

    /** The limit for a call and its retries, by default 2 seconds. An invalidation gets at least 10. */
    public Builder timeout(Duration timeout) {
      this.timeout = timeout;
      return this;
    }

    /** The limit on the wait for other callers' loads, by default 60 seconds. */
    public Builder maxWait(Duration maxWait) {
      this.maxWait = maxWait;
      return this;
    }

    /** How many loads this client runs at a time while no node responds, by default 16. */
    public Builder maxLoadsInOutage(int limit) {
      maxLoadsInOutage = limit;
      return this;
    }

    /** Compresses values of more than so many bytes. Compressed values are read in any case. */
    public Builder compressAbove(int bytes) {
      compressAbove = bytes;
      return this;
    }

    /** Which copies the client keeps in this process; by default those that namespaces ask for. */
    public Builder nearCache(NearCache nearCache) {
      this.nearCache = Objects.requireNonNull(nearCache);
      return this;
    }

    /** Reports the {@link #nearCacheStats} as {@code cacheservice.client.near_cache.hits}, {@code .copies} and {@code .size}. */
    public Builder metrics(OpenTelemetry telemetry) {
      this.telemetry = Objects.requireNonNull(telemetry);
      return this;
    }

    /** Adds a classifier of loaders' errors. Earlier ones take precedence, and {@link ErrorClassifier#standard} is last. */
    public Builder classifier(ErrorClassifier classifier) {
      classifiers.add(Objects.requireNonNull(classifier));
      return this;
    }

    /** Adds a classifier that returns true for an outage, false for the application's own answer, or null. */
    public Builder isOutage(Function<Throwable, Boolean> predicate) {
      return classifier(error -> {
        var isOutage = predicate.apply(error);
        return isOutage == null ? null : isOutage ? ErrorKind.ERROR_KIND_OUTAGE : ErrorKind.ERROR_KIND_ANSWER;
      });
    }

    /** Connects in the background, so it succeeds even if no node responds. */
    public CacheClient build() {
      if (addresses.isEmpty() || !addresses.stream().allMatch(each -> each.matches("[^\\s,/]+:\\d{1,5}"))) {
        throw new InvalidArgument("addresses must be one or more of host:port, got " + addresses);
      }
      if (token != null && credentials instanceof InsecureChannelCredentials) throw new InvalidArgument("a token needs TLS");
      // gRPC would write such a header to its log instead of sending it.
      if (token != null && !token.matches("[ -~]*")) throw new InvalidArgument("a token must be printable ASCII");
      if (EntryOptions.seconds("timeout", timeout) == 0 || EntryOptions.seconds("maxWait", maxWait) == 0 || maxLoadsInOutage < 1) {
        throw new InvalidArgument("timeout, maxWait and maxLoadsInOutage must be above 0");
      }
      return new CacheClient(this);
    }
  }

  private CacheClient(Builder builder) {
    var headers = new Metadata();
    if (builder.token != null) headers.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER), "Bearer " + builder.token);
    nodes = new Nodes(builder.addresses, builder.credentials, builder.serverName, headers, builder.timeout.toNanos(), builder.nearCache);
    near = new NearReads(nodes);
    channel = ClientInterceptors.intercept(nodes.router, nodes.ownWrites);
    endMetrics = builder.telemetry == null ? () -> {} : NearCacheMetrics.observe(builder.telemetry, builder.addresses.get(0), nodes.holder);
    localLoads = new LocalLoads(builder.maxLoadsInOutage);
    maxWait = builder.maxWait.toNanos();
    compressAbove = builder.compressAbove;
    errorKinds = new ErrorKinds(List.copyOf(builder.classifiers));
  }

  // Loading

  /**
   * Returns the cached value, or else runs the loader in this thread while all other callers of the key wait. It also
   * runs the loader if no node responds. Null stands for a row that does not exist.
   *
   * @throws E the loader's own error, unless an old value replaces it
   * @throws LoadFailed if the load is refused
   */
  public <T, E extends Exception> T getOrLoad(String key, EntryOptions<T> options, ValueLoader<T, E> loader) throws E {
    var copy = copyForLoad(key, options);
    if (copy != null) return copy.value();
    var claim = claim(key, options);
    if (!claim.mustLoad()) return claim.value();
    var context = claim.context();
    var previous = context.attach();
    try (claim) {
      T value;
      try {
        value = loader.load();
      } catch (Exception error) {
        return claim.fail(error).join().orElseThrow(() -> CacheClient.<E>asThrown(error)).value();
      }
      claim.fill(value).join();
      return value;
    } finally {
      context.detach(previous);
    }
  }

  /** Calls the loader in one of the client's threads. Cancelling the result ends a wait, but no load that has begun. */
  public <T> CompletableFuture<T> getOrLoadAsync(String key, EntryOptions<T> options, Callable<? extends CompletionStage<T>> loader) {
    var copy = copyForLoad(key, options);
    if (copy != null) return completedFuture(copy.value());
    var context = Context.current();
    var claimed = claimAsync(key, options);
    var result = inContext(context, claimed.thenComposeAsync(claim -> {
      if (!claim.mustLoad()) return completedFuture(claim.value());
      CompletionStage<T> load;
      try {
        load = Objects.requireNonNull(claim.context().call(loader), "the loader has returned no future");
      } catch (Throwable error) {
        load = CompletableFuture.failedFuture(error);
      }
      return load.handle((value, error) -> error == null
          ? claim.fill(value).thenApply(unused -> value)
          : claim.fail(error).thenCompose(old -> old.isPresent() ? completedFuture(old.get().value()) : CompletableFuture.<T>failedFuture(error)))
          .thenCompose(next -> next);
    }, nodes.executor));
    result.whenComplete((value, error) -> claimed.cancel(false));
    return result;
  }

  /** The first half of {@link #getOrLoad}, for a framework that runs the loader itself. */
  public <T> Claim<T> claim(String key, EntryOptions<T> options) { return await(claimAsync(key, options)); }

  /** If you stop waiting, cancel this very future, so that a lease that arrives later is released. */
  public <T> CompletableFuture<Claim<T>> claimAsync(String key, EntryOptions<T> options) {
    if (!KeyTemplates.isContested(key)) return new Claiming<>(this, key, options).start();
    // Nobody shares this load, but it needs a permit of the same origin.
    return new Claiming<>(this, key + "#" + UUID.randomUUID(), options.unless(value -> true)).start();
  }

  private <T> Cached<T> copyForLoad(String key, EntryOptions<T> options) {
    return KeyTemplates.isContested(key) ? null : near.get(key, options.codec, true);
  }

  // Reading

  /** Returns null for a miss, a cached absence or an undecodable value. */
  public <T> T get(String key, ValueCodec<T> codec) {
    var copy = near.get(key, codec, false);
    return copy != null ? copy.value() : await(getAsync(key, codec));
  }

  public <T> CompletableFuture<T> getAsync(String key, ValueCodec<T> codec) {
    return inContext(Context.current(), near.read(Nodes.checked(key), codec, false).thenCompose(copy ->
        copy != null ? completedFuture(copy.value()) : read(key, isInLoader()).thenApply(entry -> valueOf(key, entry, codec))));
  }

  /** Like {@link #lookup}, but the near cache may serve it. */
  public <T> Optional<Cached<T>> find(String key, ValueCodec<T> codec) { return await(findAsync(key, codec)); }

  public <T> CompletableFuture<Optional<Cached<T>>> findAsync(String key, ValueCodec<T> codec) {
    return inContext(Context.current(), near.read(Nodes.checked(key), codec, false).thenCompose(copy ->
        copy == null ? lookupAsync(key, codec) : completedFuture(copy == NearReads.MISS ? Optional.empty() : Optional.of(copy))));
  }

  /** Always asks a node. Is empty for a miss, and fails with {@link UndecodableValue} for a value that the codec refuses. */
  public <T> Optional<Cached<T>> lookup(String key, ValueCodec<T> codec) { return await(lookupAsync(key, codec)); }

  public <T> CompletableFuture<Optional<Cached<T>>> lookupAsync(String key, ValueCodec<T> codec) {
    return inContext(Context.current(), read(key, isInLoader())
        .thenApply(entry -> Optional.ofNullable(Values.decode(key, entry.getOutcome(), entry.getValue(), codec))));
  }

  /** Returns the keys that have a value. */
  public <T> Map<String, T> getAll(Collection<String> keys, ValueCodec<T> codec) { return await(getAllAsync(keys, codec)); }

  public <T> CompletableFuture<Map<String, T>> getAllAsync(Collection<String> keys, ValueCodec<T> codec) {
    var all = keys.stream().map(Nodes::checked).toList();
    return inContext(Context.current(), near.ask(all, false).thenCompose(unused -> {
      var found = new LinkedHashMap<String, T>();
      var rest = new ArrayList<String>();
      for (var key : all) {
        var copy = near.get(key, codec, false);
        if (copy == null) rest.add(key);
        if (copy == null || copy.value() != null) found.put(key, copy == null ? null : copy.value()); // Null keeps its place.
      }
      return readInto(found, rest, codec).thenApply(count -> found);
    }));
  }

  private <T> CompletableFuture<Long> readInto(Map<String, T> found, List<String> keys, ValueCodec<T> codec) {
    boolean inLoader = isInLoader();
    return new Batches<String>(key -> 3 * key.length(), batch -> {
      var request = BatchGetRequest.newBuilder().addAllKeys(batch).setInLoader(inLoader).build();
      return read(getBatchGetMethod(), request).thenCompose(response -> {
        CompletableFuture<Long> done = completedFuture(0L);
        for (int i = 0; i < batch.size(); i++) { // A row that failed, as for the size of the response, is read alone.
          var key = batch.get(i);
          var row = response.getResults(i);
          done = done.thenCompose(unused -> row.hasError() ? read(key, inLoader) : completedFuture(row.getResponse())).thenApply(entry -> {
            found.compute(key, (same, old) -> valueOf(key, entry, codec));
            return 0L;
          });
        }
        return done;
      });
    }).inOrder(keys);
  }

  // Writing

  /** Stores a value, or with null an absence, and returns the entry's version. */
  public <T> long set(String key, T value, EntryOptions<T> options) { return join(setAsync(key, value, options)); }

  public <T> CompletableFuture<Long> setAsync(String key, T value, EntryOptions<T> options) {
    return written(set(options.request(key, value, compressAbove)).thenApply(SetResponse::getVersion));
  }

  /** Returns whether it has stored the value. */
  public <T> boolean setIfAbsent(String key, T value, EntryOptions<T> options) { return join(setIfAbsentAsync(key, value, options)); }

  public <T> CompletableFuture<Boolean> setIfAbsentAsync(String key, T value, EntryOptions<T> options) {
    var response = set(options.request(key, value, compressAbove).setIfAbsent(true));
    return written(response.thenApply(each -> each.getOutcome() == SetOutcome.SET_OUTCOME_STORED));
  }

  /** Call it before the origin is read or changed, to store the value later unless the key has changed meanwhile. */
  public CompletableFuture<Reservation> reserveAsync(String key) { return Reservation.take(this, key); }

  /** Is not atomic: after an error, some of the values may have been stored. */
  public <T> void setAll(Map<String, T> values, EntryOptions<T> options) { join(setAllAsync(values, options)); }

  public <T> CompletableFuture<Void> setAllAsync(Map<String, T> values, EntryOptions<T> options) {
    var requests = values.entrySet().stream().map(each -> options.request(each.getKey(), each.getValue(), compressAbove).build()).toList();
    values.keySet().forEach(localLoads.running::remove);
    return written(new Batches<SetRequest>(SetRequest::getSerializedSize, batch -> {
      if (batch.size() == 1) return set(batch.get(0).toBuilder()).thenApply(response -> 0L);
      return nodes.call(getBatchSetMethod(), Kind.WRITE, nodes.timeout, attempt -> {
        var request = BatchSetRequest.newBuilder();
        for (var row : batch) {
          request.addRequests(row.toBuilder().setAttempt(attempt.toBuilder().setRequestId(attempt.getRequestId() + request.getRequestsCount())));
        }
        return request.build();
      }, response -> response.getResultsList().stream().filter(SetResult::hasError).map(SetResult::getError).toList()).thenApply(response -> 0L);
    }).apart(requests, request -> waitingNamespace(request.getKey())).thenApply(unused -> null));
  }

  /** Returns whether there was an entry. A load that is running will not be stored. */
  public boolean delete(String key) { return join(deleteAsync(key)); }

  public CompletableFuture<Boolean> deleteAsync(String key) {
    localLoads.running.remove(key);
    return written(delete(DeleteRequest.newBuilder().setKey(Nodes.checked(key)), nodes.timeout).thenApply(CacheClient::isDeleted));
  }

  /** Returns the number of deleted entries, which may be too low after a retry. */
  public long deleteAll(Collection<String> keys) { return join(deleteAllAsync(keys)); }

  public CompletableFuture<Long> deleteAllAsync(Collection<String> keys) {
    keys.forEach(localLoads.running::remove);
    return written(new Batches<String>(key -> 3 * key.length(), batch -> nodes.call(
        getBatchDeleteMethod(), Kind.REMOVAL, nodes.timeout, attempt -> BatchDeleteRequest.newBuilder().addAllKeys(batch).build(),
        response -> response.getResultsList().stream().filter(DeleteResult::hasError).map(DeleteResult::getError).toList())
        .thenApply(response -> response.getResultsList().stream().filter(row -> isDeleted(row.getResponse())).count()))
        .apart(keys, key -> waitingNamespace(Nodes.checked(key))));
  }

  /** Removes the entries with any of up to 1,000 tags on all nodes, and returns their number. */
  public long invalidateTag(String... tags) { return join(invalidateTagAsync(tags)); }

  public CompletableFuture<Long> invalidateTagAsync(String... tags) {
    var request = InvalidateTagRequest.newBuilder().addAllTags(List.of(tags)).build();
    return written(invalidate(getInvalidateTagMethod(), request).thenApply(InvalidateTagResponse::getRemoved));
  }

  /** Removes the entries whose keys begin with the prefix on all nodes, and returns their number. */
  public long invalidatePrefix(String prefix) { return join(invalidatePrefixAsync(prefix)); }

  public CompletableFuture<Long> invalidatePrefixAsync(String prefix) {
    var request = InvalidatePrefixRequest.newBuilder().setPrefix(Nodes.checked(prefix)).build();
    return written(invalidate(getInvalidatePrefixMethod(), request).thenApply(InvalidatePrefixResponse::getRemoved));
  }

  /** False while no node responds. Reads then fail at once, and loads run without waiting for the cache. */
  public boolean isAvailable() { return !nodes.isDown(); }

  public NearCache.Stats nearCacheStats() { return nodes.holder.stats(); }

  /** The routed channel, for generated stubs of the calls that this class lacks. The client's retries do not apply to it. */
  public Channel channel() { return channel; }

  /** Releases the leases that are still held, for at most the timeout. Calls in progress fail. */
  @Override public void close() {
    endMetrics.run();
    var copiesReleased = nodes.holder.close();
    nodes.unlessDone(copiesReleased, Math.min(nodes.timeout, SECOND / 2), () -> copiesReleased.complete(null));
    leases.forEach(Claim::abandon);
    var released = CompletableFuture.allOf(leases.stream().map(claim -> claim.released).toArray(CompletableFuture[]::new));
    nodes.unlessDone(released, nodes.timeout, () -> released.complete(null));
    if (isAvailable() && !nodes.executor.isShutdown()) CompletableFuture.allOf(released, copiesReleased).join();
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

  CompletableFuture<GetResponse> read(String key, boolean inLoader) {
    return read(getGetMethod(), GetRequest.newBuilder().setKey(Nodes.checked(key)).setInLoader(inLoader).build());
  }

  private <Q, R> CompletableFuture<R> read(MethodDescriptor<Q, R> method, Q request) {
    if (nodes.isDown()) return CompletableFuture.failedFuture(new Unavailable("no node responds"));
    return nodes.call(method, Kind.PLAIN, Nodes.timeLeft(Context.current(), nodes.timeout), request);
  }

  /** A node removes the old value if the new one is too large. It cannot if gRPC has refused the whole message. */
  CompletableFuture<SetResponse> set(SetRequest.Builder request) {
    var key = request.getKey();
    localLoads.running.remove(key);
    return nodes.call(getSetMethod(), Kind.WRITE, nodes.timeout, attempt -> request.setAttempt(attempt).build(), response -> List.of())
        .exceptionallyCompose(error -> {
          var retained = nodes.router.topology().getRetainedKeys();
          boolean removes = error instanceof ResourceExhausted refusal && !refusal.isFromNode() && !request.getIfAbsent()
              && retained.getByDefault() == retained.getExceptionsList().contains(namespaceOf(key));
          var removed = removes ? delete(DeleteRequest.newBuilder().setKey(key), nodes.timeout) : completedFuture(null);
          return removed.handle((response, ignored) -> { throw (CacheServiceException) error; });
        });
  }

  CompletableFuture<DeleteResponse> delete(DeleteRequest.Builder request, long limit) {
    return nodes.call(getDeleteMethod(), Kind.WRITE, limit, attempt -> request.setAttempt(attempt).build(), response -> List.of());
  }

  private <Q, R> CompletableFuture<R> invalidate(MethodDescriptor<Q, R> method, Q request) {
    localLoads.running.clear();
    return nodes.call(method, Kind.REMOVAL, nodes.isDown() ? nodes.timeout : Math.max(nodes.timeout, 10 * SECOND), request);
  }

  private static <T> CompletableFuture<T> written(CompletableFuture<T> write) {
    return completing(Context.current(), write, new CompletableFuture<>() {
      @Override public boolean cancel(boolean mayInterrupt) { return false; }
    });
  }

  /** What the caller chains to the result runs in its context, so that a loader's next load is still a nested one. */
  private static <T> CompletableFuture<T> inContext(Context context, CompletableFuture<T> source) {
    return completing(context, source, new CompletableFuture<>());
  }

  private static <T> CompletableFuture<T> completing(Context context, CompletableFuture<T> source, CompletableFuture<T> result) {
    source.whenComplete((value, error) -> context.run(() -> {
      if (error == null) result.complete(value);
      else result.completeExceptionally(Nodes.unwrapped(error));
    }));
    return result;
  }

  private static <T> T await(CompletableFuture<T> future) {
    try {
      future.get();
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
      future.completeExceptionally(new Cancelled("the thread was interrupted"));
    } catch (ExecutionException thrownBelow) {
      // join unwraps it.
    }
    return join(future);
  }

  private static <T> T join(CompletableFuture<T> future) {
    try {
      return future.join();
    } catch (CompletionException error) {
      if (error.getCause() instanceof CacheServiceException cause) throw (CacheServiceException) cause.fillInStackTrace();
      throw error;
    }
  }

  @SuppressWarnings("unchecked")
  private static <E extends Exception> E asThrown(Exception error) { return (E) error; }
}
