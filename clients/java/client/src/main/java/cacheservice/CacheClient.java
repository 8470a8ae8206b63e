package cacheservice;

import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.CacheServiceException.*;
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
 * executed, so that it never undoes a later one. Futures are completed in the client's virtual threads, which may block.
 */
public final class CacheClient implements AutoCloseable {
  final StoredClient stored;
  /** Null if names are stored as they are. Otherwise each call takes its {@link #scope} once, as it enters. */
  private final Tenants tenants;

  /** @param addresses of any nodes, as {@code host:port}. A name may stand for many. */
  public static Builder builder(String... addresses) { return builder(List.of(addresses)); }

  public static Builder builder(Collection<String> addresses) { return new Builder(addresses); }

  public static final class Builder {
    final List<String> addresses;
    final List<ErrorClassifier> classifiers = new ArrayList<>();
    ChannelCredentials credentials = InsecureChannelCredentials.create();
    String token, serverName;
    Duration timeout = Duration.ofSeconds(2), maxWait = Duration.ofSeconds(60);
    int maxLoadsInOutage = 16, compressAbove = Integer.MAX_VALUE;
    NearCache nearCache = NearCache.EXACT_ONLY;
    OpenTelemetry telemetry;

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

    /** Reports the {@link #nearCacheStats} as {@code cacheservice.client.near_cache.hits}, {@code .copies} and {@code .size}, and the counter {@code cacheservice.client.uncached}. */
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
      return new CacheClient(new StoredClient(this), null);
    }
  }

  private CacheClient(StoredClient stored, Tenants tenants) {
    this.stored = stored;
    this.tenants = tenants;
  }

  // Tenants

  /**
   * Returns a view in which each tenant has keys and tags of its own. Without a current tenant, a read misses, a load runs
   * uncached, and a write or an invalidation throws {@link InvalidArgument}, unless its name is shared. All views have
   * the same connections, so closing one closes all.
   */
  public CacheClient withTenants(Tenants tenants) { return new CacheClient(stored, Objects.requireNonNull(tenants)); }

  /** Returns a view whose calls are all for this tenant, as a job needs. */
  public CacheClient forTenant(Object tenant) { return withTenants(tenants == null ? Tenants.of(() -> tenant) : tenants.fixedTo(tenant)); }

  /** Returns a view that takes keys and tags as they are stored, and so reaches those of all tenants. */
  public CacheClient withoutTenants() { return tenants == null ? this : new CacheClient(stored, null); }

  public Optional<Tenants> tenants() { return Optional.ofNullable(tenants); }

  /** How the names of the current tenant are stored. */
  public Scope scope() { return tenants == null ? Scope.PLAIN : tenants.scope(); }

  /** Removes all entries of a tenant, in every namespace, and returns their number. It needs the right to invalidate all keys. */
  public long invalidateTenant(Object tenant) { return join(invalidateTenantAsync(tenant)); }

  public CompletableFuture<Long> invalidateTenantAsync(Object tenant) {
    return written(scope(), stored.invalidatePattern(forTenant(tenant).scope().everything()));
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
    var scope = scope();
    var copy = copyForLoad(scope, key, options);
    if (copy != null) return copy.value();
    var claim = await(thread -> claim(scope, key, options, thread));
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
      join(thread -> claim.fill(value, thread));
      return value;
    } finally {
      context.detach(previous);
    }
  }

  /** Calls the loader in one of the client's threads. Cancelling the result ends a wait, but no load that has begun. */
  public <T> CompletableFuture<T> getOrLoadAsync(String key, EntryOptions<T> options, Callable<? extends CompletionStage<T>> loader) {
    var scope = scope();
    var copy = copyForLoad(scope, key, options);
    if (copy != null) return completedFuture(copy.value());
    var claimed = claim(scope, key, options, workers());
    var result = inContext(scope, claimed.thenComposeAsync(claim -> {
      if (!claim.mustLoad()) return completedFuture(claim.value());
      return begin(scope, key, claim, loader).handle((value, error) -> error == null
          ? claim.fill(value).thenApply(unused -> value)
          : claim.fail(error).thenCompose(old -> old.isPresent() ? completedFuture(old.get().value()) : CompletableFuture.<T>failedFuture(error)))
          .thenCompose(next -> next);
    }, stored.nodes.executor));
    result.whenComplete((value, error) -> claimed.cancel(false));
    return result;
  }

  private static <T> CompletionStage<T> begin(Scope scope, String key, Claim<T> claim, Callable<? extends CompletionStage<T>> loader) {
    var begun = new CompletableFuture<CompletionStage<T>>();
    claim.context().run(() -> scope.run(() -> {
      try {
        if (!scope.isShared(key)) scope.requireCurrent();
        begun.complete(Objects.requireNonNull(loader.call(), "the loader has returned no future"));
      } catch (Throwable error) {
        begun.complete(CompletableFuture.failedFuture(error));
      }
    }));
    return begun.join();
  }

  /** The first half of {@link #getOrLoad}, for a framework that runs the loader itself. */
  public <T> Claim<T> claim(String key, EntryOptions<T> options) { return await(thread -> claim(scope(), key, options, thread)); }

  /** If you stop waiting, cancel this very future, so that a lease that arrives later is released. */
  public <T> CompletableFuture<Claim<T>> claimAsync(String key, EntryOptions<T> options) { return claim(scope(), key, options, workers()); }

  private <T> CompletableFuture<Claim<T>> claim(Scope scope, String key, EntryOptions<T> options, Executor callbacks) {
    if (!scope.has(key)) return stored.claim(key, options.tags().unshared(Uncached.NO_TENANT), scope, callbacks);
    return stored.claim(scope.key(key), scope.options(key, options), scope, callbacks);
  }

  private <T> Cached<T> copyForLoad(Scope scope, String key, EntryOptions<T> options) {
    return scope.has(key) ? stored.copyForLoad(scope.key(key), options) : null;
  }

  // Reading

  /** Returns null for a miss, a cached absence or an undecodable value. */
  public <T> T get(String key, ValueCodec<T> codec) {
    var scope = scope();
    if (!isReadable(scope, key)) return null;
    var own = scope.key(key);
    var copy = stored.near.get(own, codec, false);
    return copy != null ? copy.value() : await(thread -> inContext(scope, stored.get(own, codec, thread)));
  }

  public <T> CompletableFuture<T> getAsync(String key, ValueCodec<T> codec) { return read(key, null, own -> stored.get(own, codec, workers())); }

  /** Like {@link #lookup}, but the near cache may serve it. */
  public <T> Optional<Cached<T>> find(String key, ValueCodec<T> codec) {
    return await(thread -> read(key, Optional.empty(), own -> stored.find(own, codec, thread)));
  }

  public <T> CompletableFuture<Optional<Cached<T>>> findAsync(String key, ValueCodec<T> codec) {
    return read(key, Optional.empty(), own -> stored.find(own, codec, workers()));
  }

  /** Always asks a node. Is empty for a miss, and fails with {@link UndecodableValue} for a value that the codec refuses. */
  public <T> Optional<Cached<T>> lookup(String key, ValueCodec<T> codec) {
    return await(thread -> read(key, Optional.empty(), own -> stored.lookup(own, codec, thread)));
  }

  public <T> CompletableFuture<Optional<Cached<T>>> lookupAsync(String key, ValueCodec<T> codec) {
    return read(key, Optional.empty(), own -> stored.lookup(own, codec, workers()));
  }

  /** Returns the keys that have a value. */
  public <T> Map<String, T> getAll(Collection<String> keys, ValueCodec<T> codec) { return await(thread -> getAll(keys, codec, thread)); }

  public <T> CompletableFuture<Map<String, T>> getAllAsync(Collection<String> keys, ValueCodec<T> codec) { return getAll(keys, codec, workers()); }

  private <T> CompletableFuture<Map<String, T>> getAll(Collection<String> keys, ValueCodec<T> codec, Executor callbacks) {
    var scope = scope();
    var found = stored.getAll(keys.stream().filter(key -> isReadable(scope, key)).map(scope::key).toList(), codec, callbacks);
    return inContext(scope, tenants == null ? found : found.thenApply(values -> {
      var named = new LinkedHashMap<String, T>();
      values.forEach((key, value) -> named.put(Scope.callerKey(key), value));
      return named;
    }));
  }

  private <R> CompletableFuture<R> read(String key, R miss, Function<String, CompletableFuture<R>> call) {
    var scope = scope();
    return isReadable(scope, key) ? inContext(scope, call.apply(scope.key(key))) : completedFuture(miss);
  }

  private boolean isReadable(Scope scope, String key) {
    if (scope.has(key)) return true;
    countUncached(key, Uncached.NO_TENANT);
    return false;
  }

  // Writing

  /** Stores a value, or with null an absence, and returns the entry's version. */
  public <T> long set(String key, T value, EntryOptions<T> options) { return join(thread -> set(key, value, options, thread)); }

  public <T> CompletableFuture<Long> setAsync(String key, T value, EntryOptions<T> options) { return set(key, value, options, workers()); }

  private <T> CompletableFuture<Long> set(String key, T value, EntryOptions<T> options, Executor callbacks) {
    return write(scope -> stored.set(entry(scope, key, value, options), callbacks).thenApply(SetResponse::getVersion));
  }

  /** Returns whether it has stored the value. */
  public <T> boolean setIfAbsent(String key, T value, EntryOptions<T> options) { return join(thread -> setIfAbsent(key, value, options, thread)); }

  public <T> CompletableFuture<Boolean> setIfAbsentAsync(String key, T value, EntryOptions<T> options) { return setIfAbsent(key, value, options, workers()); }

  private <T> CompletableFuture<Boolean> setIfAbsent(String key, T value, EntryOptions<T> options, Executor callbacks) {
    return write(scope -> stored.set(entry(scope, key, value, options).setIfAbsent(true), callbacks)
        .thenApply(response -> response.getOutcome() == SetOutcome.SET_OUTCOME_STORED));
  }

  /** Call it before the origin is read or changed, to store the value later unless the key has changed meanwhile. */
  public CompletableFuture<Reservation> reserveAsync(String key) { return reserveAsync(key, null); }

  /** For a value that may show rows from an earlier time. The reservation is lost if the key has changed since then. */
  public CompletableFuture<Reservation> reserveAsync(String key, ReadTime since) {
    var scope = scope();
    return inContext(scope, Reservation.take(stored, scope, scope.key(key), since));
  }

  /** Is not atomic: after an error, some of the values may have been stored. */
  public <T> void setAll(Map<String, T> values, EntryOptions<T> options) { join(thread -> setAll(values, options, thread)); }

  public <T> CompletableFuture<Void> setAllAsync(Map<String, T> values, EntryOptions<T> options) { return setAll(values, options, workers()); }

  private <T> CompletableFuture<Void> setAll(Map<String, T> values, EntryOptions<T> options, Executor callbacks) {
    return write(scope -> stored.setAll(values.entrySet().stream().map(each -> entry(scope, each.getKey(), each.getValue(), options).build()).toList(), callbacks));
  }

  /** Returns whether there was an entry. A load that is running will not be stored. */
  public boolean delete(String key) { return join(thread -> delete(key, thread)); }

  public CompletableFuture<Boolean> deleteAsync(String key) { return delete(key, workers()); }

  private CompletableFuture<Boolean> delete(String key, Executor callbacks) { return write(scope -> stored.delete(scope.key(key), callbacks)); }

  /** Returns the number of deleted entries, which may be too low after a retry. */
  public long deleteAll(Collection<String> keys) { return join(thread -> deleteAll(keys, thread)); }

  public CompletableFuture<Long> deleteAllAsync(Collection<String> keys) { return deleteAll(keys, workers()); }

  private CompletableFuture<Long> deleteAll(Collection<String> keys, Executor callbacks) {
    return write(scope -> stored.deleteAll(keys.stream().map(scope::key).toList(), callbacks));
  }

  /** Removes the entries with any of up to 1,000 tags on all nodes, and returns their number. */
  public long invalidateTag(String... tags) { return join(invalidateTagAsync(tags)); }

  public CompletableFuture<Long> invalidateTagAsync(String... tags) { return write(scope -> stored.invalidateTags(Arrays.stream(tags).map(scope::tag).toList())); }

  /** Removes the entries whose keys begin with the prefix on all nodes, and returns their number. */
  public long invalidatePrefix(String prefix) { return join(invalidatePrefixAsync(prefix)); }

  public CompletableFuture<Long> invalidatePrefixAsync(String prefix) { return write(scope -> stored.invalidatePattern(scope.pattern(prefix))); }

  private <T> SetRequest.Builder entry(Scope scope, String key, T value, EntryOptions<T> options) {
    return scope.options(key, options).request(scope.key(key), value, stored.compressAbove);
  }

  private <R> CompletableFuture<R> write(Function<Scope, CompletableFuture<R>> call) {
    var scope = scope();
    return written(scope, call.apply(scope));
  }

  /** False while no node responds. Reads then fail at once, and loads run without waiting for the cache. */
  public boolean isAvailable() { return stored.isAvailable(); }

  /** The queue in which an integration leaves the removals that have failed. All views have the same. */
  public Removals removals() { return stored.removals; }

  /** Lets an integration report a call that has left nothing in the cache. Pass the key as it is stored, if it has a tenant. */
  public void countUncached(String key, Uncached reason) { stored.uncached.add(key, reason); }

  /** Calls the observer once for each namespace and reason that has uncached calls, now or later. It must not block. */
  public void observeUncached(Consumer<Uncached.Count> observer) { stored.uncached.observe(observer); }

  public NearCache.Stats nearCacheStats() { return stored.nodes.holder.stats(); }

  /**
   * The routed channel, for generated stubs of the calls that this class lacks. The client's retries do not apply to it.
   *
   * @throws IllegalStateException in a view with tenants, since the calls of stubs would not be kept apart
   */
  public Channel channel() {
    if (tenants == null) return stored.channel;
    throw new IllegalStateException("stubs know no tenants: create them on withoutTenants().channel(), and give them keys from scope().key(key)");
  }

  /** Makes a last attempt at the {@link #removals}, and releases the leases that are still held. Calls in progress fail. */
  @Override public void close() { stored.close(); }

  private static <T> CompletableFuture<T> written(Scope scope, CompletableFuture<T> write) {
    return completing(scope, write, new CompletableFuture<>() {
      @Override public boolean cancel(boolean mayInterrupt) { return false; }
    });
  }

  /** What the caller chains to the result runs for its tenant and in its context, so that a loader's next load is still a nested one. */
  private static <T> CompletableFuture<T> inContext(Scope scope, CompletableFuture<T> source) {
    return completing(scope, source, new CompletableFuture<>());
  }

  private static <T> CompletableFuture<T> completing(Scope scope, CompletableFuture<T> source, CompletableFuture<T> result) {
    var context = Context.current();
    source.whenComplete((value, error) -> context.run(() -> scope.run(() -> {
      if (error == null) result.complete(value);
      else result.completeExceptionally(Nodes.unwrapped(error));
    })));
    return result;
  }

  private Executor workers() { return stored.nodes.executor; }

  /** Makes a call whose responses this thread handles, and waits for it until the thread is interrupted. */
  private <T> T await(Function<Executor, CompletableFuture<T>> call) { return block(call, true); }

  /** Like {@link #await}, but an interrupt does not end the wait. */
  private <T> T join(Function<Executor, CompletableFuture<T>> call) { return block(call, false); }

  private <T> T block(Function<Executor, CompletableFuture<T>> call, boolean isInterruptible) {
    var thread = new CallerThread(workers());
    try {
      var future = call.apply(thread);
      thread.runUntil(future, () -> { if (isInterruptible) future.completeExceptionally(new Cancelled("the thread was interrupted")); });
      return join(future);
    } finally {
      thread.leave();
    }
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
