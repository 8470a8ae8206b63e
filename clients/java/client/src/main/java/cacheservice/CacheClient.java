package cacheservice;

import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.CacheServiceException.*;
import cacheservice.driver.v1.DeleteRequest;
import cacheservice.driver.v1.KeyOperation;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.SetRequest;
import cacheservice.driver.v1.SetResponse;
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
import java.util.stream.Gatherers;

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
    Duration timeout = Duration.ofSeconds(2), maxWait = Duration.ofSeconds(60), invalidationTimeout;
    int maxLoadsInOutage = 16, compressAbove = Integer.MAX_VALUE;
    NearCache nearCache = NearCache.EXACT_ONLY;
    OpenTelemetry telemetry;
    Tracing tracing = new Tracing();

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

    /** The limit for a call and its retries, by default 2 seconds. */
    public Builder timeout(Duration timeout) {
      this.timeout = timeout;
      return this;
    }

    /** The limit for an invalidation by tag, prefix or tenant. By default it is the timeout, but at least 10 seconds. */
    public Builder invalidationTimeout(Duration timeout) {
      if (EntryOptions.seconds("invalidationTimeout", timeout) == 0) throw new InvalidArgument("invalidationTimeout must be above 0");
      invalidationTimeout = timeout;
      return this;
    }

    /** The limit on the wait for other callers' loads, by default 60 seconds. */
    public Builder maxWait(Duration maxWait) {
      this.maxWait = maxWait;
      return this;
    }

    /** How many loads this client runs at a time while no node responds, by default 16. It also keeps to its share of each origin's limit. */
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

    /** Gives each call within a sampled span one of its own, which the nodes continue. No span has a key. */
    public Builder tracing(OpenTelemetry telemetry) {
      tracing = OpenTelemetryTracing.of(telemetry);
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
  public long invalidateTenant(Object tenant) { return join("invalidate_tenant", (_, thread) -> invalidateTenant(tenant, thread)); }

  public CompletableFuture<Long> invalidateTenantAsync(Object tenant) { return write("invalidate_tenant", (_, threads) -> invalidateTenant(tenant, threads)); }

  private CompletableFuture<Long> invalidateTenant(Object tenant, Executor thread) { return stored.invalidatePattern(forTenant(tenant).scope().everything(), 0, thread); }

  // Loading

  /**
   * Returns the cached value, or else runs the loader in this thread while all other callers of the key wait. It also
   * runs the loader if no node responds. Null stands for a row that does not exist.
   *
   * @throws E the loader's own error, unless an old value replaces it
   * @throws LoadFailed if the load is refused
   */
  public <T, E extends Exception> T getOrLoad(String key, EntryOptions<T> options, ValueLoader<T, E> loader) throws E {
    return tracing().trace("get_or_load", () -> loads().getOrLoad(key, options, loader));
  }

  /** Calls the loader in one of the client's threads. Cancelling the result ends a wait, but no load that has begun. */
  public <T> CompletableFuture<T> getOrLoadAsync(String key, EntryOptions<T> options, Callable<? extends CompletionStage<T>> loader) {
    return tracing().traceAsync("get_or_load", () -> loads().getOrLoadAsync(key, options, loader));
  }

  /**
   * Like {@link #getOrLoad} for many keys. The loader gets up to 10,000 missing ones at a time, and runs again only for keys whose loads
   * by other callers leave no value. Returns the keys that have a value.
   */
  public <T, E extends Exception> Map<String, T> getOrLoadMany(Collection<String> keys, EntryOptions<T> options, ManyLoader<T, E> loader) throws E {
    return tracing().trace("get_or_load_many", () -> {
      var loads = loads();
      var found = new LinkedHashMap<String, T>();
      for (var part : keys.stream().distinct().gather(Gatherers.windowFixed(10_000)).toList()) {
        var values = new ManyLoad<>(loads, part, options, loader).run();
        part.forEach(key -> found.computeIfAbsent(key, values::get));
      }
      return found;
    });
  }

  /** The first half of {@link #getOrLoad}, for a framework that runs the loader itself. */
  public <T> Claim<T> claim(String key, EntryOptions<T> options) {
    return tracing().trace("get_or_load", () -> stored.await(thread -> loads().claim(key, options, thread)));
  }

  /** If you stop waiting, cancel this very future, so that a lease that arrives later is released. */
  public <T> CompletableFuture<Claim<T>> claimAsync(String key, EntryOptions<T> options) {
    return tracing().traceAsync("get_or_load", () -> loads().claim(key, options, stored.nodes.executor));
  }

  private Loads loads() { return new Loads(stored, scope()); }

  // Reading

  /** Returns null for a miss, a cached absence or an undecodable value. */
  public <T> T get(String key, ValueCodec<T> codec) {
    var scope = scope();
    return isReadable(scope, key) ? tracing().trace("get", () -> stored.get(scope.key(key), codec)) : null;
  }

  public <T> CompletableFuture<T> getAsync(String key, ValueCodec<T> codec) { return read("get", key, null, own -> stored.get(own, codec, workers())); }

  /** Like {@link #lookup}, but the near cache may serve it. */
  public <T> Optional<Cached<T>> find(String key, ValueCodec<T> codec) {
    return stored.await(thread -> read("get", key, Optional.empty(), own -> stored.find(own, codec, thread)));
  }

  public <T> CompletableFuture<Optional<Cached<T>>> findAsync(String key, ValueCodec<T> codec) {
    return read("get", key, Optional.empty(), own -> stored.find(own, codec, workers()));
  }

  /** Always asks a node. Is empty for a miss, and fails with {@link UndecodableValue} for a value that the codec refuses. */
  public <T> Optional<Cached<T>> lookup(String key, ValueCodec<T> codec) {
    return stored.await(thread -> read("lookup", key, Optional.empty(), own -> stored.lookup(own, codec, thread)));
  }

  public <T> CompletableFuture<Optional<Cached<T>>> lookupAsync(String key, ValueCodec<T> codec) {
    return read("lookup", key, Optional.empty(), own -> stored.lookup(own, codec, workers()));
  }

  /** Like {@link #lookup}, with the version for a conditional write. */
  public <T> Optional<Versioned<T>> getEntry(String key, ValueCodec<T> codec) {
    return stored.await(thread -> read("lookup", key, Optional.empty(), own -> stored.readEntry(own, thread).thenApply(entry ->
        Optional.ofNullable(Values.decode(own, entry.getOutcome(), entry.getValue(), codec)).map(found -> new Versioned<>(found.value(), entry.getVersion(), found.isStale())))));
  }

  /** Returns the keys that have a value. */
  public <T> Map<String, T> getAll(Collection<String> keys, ValueCodec<T> codec) { return getAll(scope(), keys, codec); }

  public <T> CompletableFuture<Map<String, T>> getAllAsync(Collection<String> keys, ValueCodec<T> codec) { return getAll(scope(), keys, codec, workers()); }

  <T> Map<String, T> getAll(Scope scope, Collection<String> keys, ValueCodec<T> codec) { return stored.await(thread -> getAll(scope, keys, codec, thread)); }

  private <T> CompletableFuture<Map<String, T>> getAll(Scope scope, Collection<String> keys, ValueCodec<T> codec, Executor callbacks) {
    var own = keys.stream().filter(key -> isReadable(scope, key)).map(scope::key).toList();
    var found = tracing().traceAsync("get_many", () -> stored.getAll(own, codec, callbacks));
    return scope.inContext(tenants == null ? found : found.thenApply(values -> {
      var named = new LinkedHashMap<String, T>();
      values.forEach((key, value) -> named.put(Scope.callerKey(key), value));
      return named;
    }));
  }

  /** Lists the entries whose keys begin with the prefix, without their values. */
  public Scan<Void> scan(String prefix) { return new Scan<>(stored.nodes, scope(), prefix, null); }

  public <T> Scan<T> scan(String prefix, ValueCodec<T> codec) { return new Scan<>(stored.nodes, scope(), prefix, Objects.requireNonNull(codec)); }

  private <R> CompletableFuture<R> read(String name, String key, R miss, Function<String, CompletableFuture<R>> call) {
    var scope = scope();
    return isReadable(scope, key) ? scope.inContext(tracing().traceAsync(name, () -> call.apply(scope.key(key)))) : completedFuture(miss);
  }

  boolean isReadable(Scope scope, String key) {
    if (scope.has(key)) return true;
    countUncached(key, Uncached.NO_TENANT);
    return false;
  }

  // Writing

  /** Stores a value, or with null an absence, and returns the entry's version. */
  public <T> long set(String key, T value, EntryOptions<T> options) { return join("set", setting(key, value, options, null)).getVersion(); }

  public <T> CompletableFuture<Long> setAsync(String key, T value, EntryOptions<T> options) { return write("set", setting(key, value, options, null).then(SetResponse::getVersion)); }

  /** Returns the entry's version, or nothing if the condition does not hold. */
  public <T> OptionalLong set(String key, T value, EntryOptions<T> options, Condition condition) {
    var response = join("set", setting(key, value, options, Objects.requireNonNull(condition)));
    return isStored(response) ? OptionalLong.of(response.getVersion()) : OptionalLong.empty();
  }

  /** Returns whether it has stored the value. */
  public <T> boolean setIfAbsent(String key, T value, EntryOptions<T> options) { return set(key, value, options, Condition.IF_ABSENT).isPresent(); }

  public <T> CompletableFuture<Boolean> setIfAbsentAsync(String key, T value, EntryOptions<T> options) {
    return write("set", setting(key, value, options, Condition.IF_ABSENT).then(CacheClient::isStored));
  }

  private <T> Write<SetResponse> setting(String key, T value, EntryOptions<T> options, Condition condition) {
    return (scope, callbacks) -> {
      var entry = entry(scope, key, value, options);
      return stored.set(condition == null ? entry : condition.addTo.apply(entry), callbacks);
    };
  }

  private static boolean isStored(SetResponse response) { return response.getOutcome() == SetOutcome.SET_OUTCOME_STORED; }

  /** Call it before the origin is read or changed, to store the value later unless the key has changed meanwhile. */
  public CompletableFuture<Reservation> reserveAsync(String key) { return reserveAsync(key, null); }

  /** For a value that may show rows from an earlier time. The reservation is lost if the key has changed since then. */
  public CompletableFuture<Reservation> reserveAsync(String key, ReadTime since) {
    var scope = scope();
    return scope.inContext(Reservation.take(stored, scope, scope.key(key), since));
  }

  /** Is not atomic: after an error, some of the values may have been stored. */
  public <T> void setAll(Map<String, T> values, EntryOptions<T> options) { join("set_many", settingAll(values, options)); }

  public <T> CompletableFuture<Void> setAllAsync(Map<String, T> values, EntryOptions<T> options) { return write("set_many", settingAll(values, options)); }

  private <T> Write<Void> settingAll(Map<String, T> values, EntryOptions<T> options) {
    return (scope, callbacks) -> stored.setAll(values.entrySet().stream().map(each -> entry(scope, each.getKey(), each.getValue(), options).build()).toList(), callbacks);
  }

  /** Returns whether there was an entry. A load that is running will not be stored. */
  public boolean delete(String key) { return join("delete", deleting(key)); }

  public CompletableFuture<Boolean> deleteAsync(String key) { return write("delete", deleting(key)); }

  private Write<Boolean> deleting(String key) { return (scope, callbacks) -> stored.delete(scope.key(key), callbacks); }

  /** Deletes the entry only if it still has this version, and returns whether it has. */
  public boolean delete(String key, long ifVersion) {
    return StoredClient.isDeleted(execute("delete", Operation.of(DeleteRequest.newBuilder().setKey(scope().key(key)).setIfVersion(ifVersion).build())));
  }

  /** Returns the number of deleted entries. */
  public long deleteAll(Collection<String> keys) { return join("delete_many", deletingAll(keys)); }

  public CompletableFuture<Long> deleteAllAsync(Collection<String> keys) { return write("delete_many", deletingAll(keys)); }

  private Write<Long> deletingAll(Collection<String> keys) { return (scope, callbacks) -> stored.deleteAll(keys.stream().map(scope::key).toList(), callbacks); }

  /** Gives an entry a new time to live from now, and returns whether there is one. */
  public boolean touch(String key, Duration ttl) {
    var touch = TouchRequest.newBuilder().setKey(scope().key(key)).setTtlSeconds(EntryOptions.seconds("ttl", ttl));
    return execute("touch", Operation.write(touch.getKey(), KeyOperation.newBuilder().setTouch(touch))).getTouch().getOutcome() == TouchOutcome.TOUCH_OUTCOME_TOUCHED;
  }

  /** Adds to a counter, which starts at 0, and returns its value. It is stored as decimal text. */
  public long incr(String key, long delta) { return incr(key, delta, Duration.ZERO); }

  /** The time to live applies to a counter that is new, or has none. */
  public long incr(String key, long delta, Duration ttl) {
    var increment = IncrementRequest.newBuilder().setKey(scope().key(key)).setDelta(delta).setTtlSeconds(EntryOptions.seconds("ttl", ttl));
    return execute("incr", Operation.write(increment.getKey(), KeyOperation.newBuilder().setIncrement(increment))).getIncrement().getValue();
  }

  /** Takes a token from a bucket of {@code limit} tokens, which refills evenly in each period. */
  public RateLimitDecision rateLimit(String key, int limit, Duration period) { return rateLimit(key, limit, period, limit, 1); }

  /** The bucket holds {@code burst} tokens, and the call takes {@code cost} of them, or none if too few are left. */
  public RateLimitDecision rateLimit(String key, int limit, Duration period, int burst, int cost) {
    if (limit < 1 || burst < 1 || cost < 0) throw new InvalidArgument("limit and burst must be at least 1, and cost at least 0");
    var request = RateLimitRequest.newBuilder().setKey(scope().key(key)).setLimit(limit).setPeriodSeconds(EntryOptions.seconds("period", period)).setBurst(burst).setCost(cost);
    var decision = execute("rate_limit", Operation.write(request.getKey(), KeyOperation.newBuilder().setRateLimit(request))).getRateLimit();
    return new RateLimitDecision(
        decision.getAllowed(), decision.getRemaining(), EntryOptions.duration(decision.getRetryAfterSeconds()), EntryOptions.duration(decision.getResetAfterSeconds()));
  }

  // Invalidating

  /** Removes the entries with any of up to 1,000 tags on all nodes, and returns their number. */
  public long invalidateTag(String... tags) { return invalidateTag(Duration.ZERO, tags); }

  /** Spreads the misses over a second to an hour, to spare the database. It counts only the strict and journaled entries, which go at once. */
  public long invalidateTag(Duration over, String... tags) { return join("invalidate_tag", invalidatingTags(tags, over)); }

  public CompletableFuture<Long> invalidateTagAsync(String... tags) { return write("invalidate_tag", invalidatingTags(tags, Duration.ZERO)); }

  private Write<Long> invalidatingTags(String[] tags, Duration over) {
    return (scope, thread) -> stored.invalidateTags(Arrays.stream(tags).map(scope::tag).toList(), EntryOptions.seconds("over", over), thread);
  }

  /** Removes the entries whose keys begin with the prefix on all nodes, and returns their number. */
  public long invalidatePrefix(String prefix) { return invalidatePrefix(Duration.ZERO, prefix); }

  /** Spreads the misses as {@link #invalidateTag(Duration, String...)} does. */
  public long invalidatePrefix(Duration over, String prefix) { return join("invalidate_prefix", invalidatingPrefix(prefix, over)); }

  public CompletableFuture<Long> invalidatePrefixAsync(String prefix) { return write("invalidate_prefix", invalidatingPrefix(prefix, Duration.ZERO)); }

  private Write<Long> invalidatingPrefix(String prefix, Duration over) {
    return (scope, thread) -> stored.invalidatePattern(scope.pattern(prefix), EntryOptions.seconds("over", over), thread);
  }

  // Collections, locks and topics

  /** Like the other collections, it returns a handle and calls no node. */
  public <T> Hash<T> hash(String key, ValueCodec<T> codec) { return new Hash<>(this, key, codec); }

  public <T> ValueList<T> list(String key, ValueCodec<T> codec) { return new ValueList<>(this, key, codec); }

  public UnsortedSet unsortedSet(String key) { return new UnsortedSet(this, key); }

  public SortedSet sortedSet(String key) { return new SortedSet(this, key); }

  /**
   * Waits until it has the lock, which all tenants share.
   *
   * @param ttl after which the lock is free if its holder dies. It is at least 100 ms, and 30 seconds outlast a failover.
   * @throws LockUnavailable if the nodes may be the minority of a partition
   */
  public DistributedLock lock(String name, Duration ttl) { return tryLock(name, ttl, Duration.ofSeconds(Long.MAX_VALUE)).orElseThrow(); }

  /** Like {@link #lock}, but is empty if the lock is still busy after the wait, which may be zero. */
  public Optional<DistributedLock> tryLock(String name, Duration ttl, Duration wait) {
    return tracing().trace("lock", () -> DistributedLock.acquire(stored, scope().unmarked(name), ttl, Blocking.nanos("wait", wait)));
  }

  /**
   * Sends a message to a topic's present subscribers, and returns their number. All tenants share a topic.
   *
   * @throws OutcomeUnknown if it may have been sent. It is never sent twice.
   */
  public <T> long publish(String topic, T value, ValueCodec<T> codec) {
    var message = PublishRequest.newBuilder().setTopic(Operation.checkName("topic", topic)).setValue(Values.encode(topic, value, codec, stored.compressAbove)).build();
    return tracing().trace("publish", () -> Blocking.join(stored.nodes.call(TopicServiceGrpc.getPublishMethod(), message, Call.Kind.ONCE, stored.nodes.timeout, Call.DIRECT)))
        .getSubscribers();
  }

  /** Each message that is published after this returns is delivered, or reported as a gap. */
  public <T> Subscription<T> subscribe(String topic, ValueCodec<T> codec) { return tracing().trace("subscribe", () -> new Subscription<>(stored.nodes, topic, codec)); }

  private <T> SetRequest.Builder entry(Scope scope, String key, T value, EntryOptions<T> options) {
    return scope.options(key, options).request(scope.key(key), value, stored.compressAbove);
  }

  /** Begins a write that has a blocking form and one with a future. It runs none of the application's code after it has begun. */
  private interface Write<R> {
    CompletableFuture<R> begin(Scope scope, Executor callbacks);

    default <S> Write<S> then(Function<R, S> result) { return (scope, callbacks) -> begin(scope, callbacks).thenApply(result); }
  }

  private <R> R join(String name, Write<R> write) { return tracing().trace(name, () -> Blocking.join(write.begin(scope(), Call.DIRECT))); }

  private <R> CompletableFuture<R> write(String name, Write<R> write) {
    var scope = scope();
    return scope.written(tracing().traceAsync(name, () -> write.begin(scope, workers())));
  }

  private KeyResult execute(String name, Operation write) { return tracing().trace(name, () -> Blocking.join(stored.write(write, Call.DIRECT))); }

  /** False while no node responds. Reads then fail at once, and loads run without waiting for the cache. */
  public boolean isAvailable() { return stored.isAvailable(); }

  /** Asks the nodes, and returns whether any responds within the timeout. In an outage it returns at once. */
  public boolean ping() { return isAvailable() && !stored.nodes.isClosed() && Blocking.await(stored.nodes.track(stored.nodes.probe().copy())); }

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

  /** Makes a last attempt at the {@link #removals}, and releases the leases that are still held. Calls in progress fail, and locks are lost. */
  @Override public void close() { stored.close(); }

  private Executor workers() { return stored.nodes.executor; }

  private Tracing tracing() { return stored.nodes.tracing; }
}
