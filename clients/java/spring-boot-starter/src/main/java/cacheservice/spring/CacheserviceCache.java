package cacheservice.spring;

import static cacheservice.Log.printable;
import static cacheservice.Log.quoted;

import cacheservice.CacheClient;
import cacheservice.CacheServiceException;
import cacheservice.EntryOptions;
import cacheservice.Reservation;
import cacheservice.Scope;
import cacheservice.Tenants;
import cacheservice.Uncached;
import cacheservice.ValueCodec;
import cacheservice.spring.CacheserviceProperties.CacheSettings;
import cacheservice.spring.Transaction.Held;
import cacheservice.spring.reads.Reads;
import cacheservice.spring.reads.Sharing;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.LongAdder;
import java.util.function.BooleanSupplier;
import java.util.function.Predicate;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.cache.Cache;
import org.springframework.cache.support.SimpleValueWrapper;
import org.springframework.core.ResolvableType;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;

/**
 * One of Spring's caches, which is one namespace of the cluster. A parameter {@code transaction} is null outside of one.
 *
 * <p>A call takes its {@link #scope} as it enters, and spells its key with that. A key of the type String is a stored one,
 * so whatever keeps it for later, such as a transaction or a queue, keeps the tenant too. It is null in a read without a tenant.
 */
final class CacheserviceCache implements Cache {
  private static final Log LOG = LogFactory.getLog(CacheserviceCache.class);
  private static final long WARNING_NANOS = TimeUnit.SECONDS.toNanos(10);

  final LongAdder hits = new LongAdder(), misses = new LongAdder(), puts = new LongAdder(), removals = new LongAdder();
  /** The keys whose methods have returned a future that is not complete, and the threads that have called them. */
  final Map<String, Thread> openFutures = new ConcurrentHashMap<>();
  /** It takes keys as they are stored. */
  final CacheClient client;
  final EntryFormat format;
  final Evictions evictions;
  private final String name;
  private final CacheClient view;
  private final KeySpelling keys;
  /** That of all calls if no entry of this cache belongs to a tenant, or else null. */
  private final Scope commonScope;
  /** The shared prefixes that cover a part of this cache. */
  private final List<String> sharedParts;
  private final Duration timeToLive, lease, maxWait;
  private final EntryOptions<Object> putOptions;
  private final AtomicLong lastWarning = new AtomicLong(System.nanoTime() - WARNING_NANOS);

  CacheserviceCache(
      String name, CacheserviceProperties properties, CacheClient view, EntryFormat format, Evictions evictions) {
    this.name = name;
    this.view = view;
    this.format = format;
    this.evictions = evictions;
    keys = new KeySpelling(properties.prefix(), name, !(format instanceof JsonFormat));
    client = view.withoutTenants();
    Scope nobody = view == client ? Scope.PLAIN : view.forTenant(null).scope();
    commonScope = nobody.isShared(prefix()) ? nobody : null;
    sharedParts = view.tenants().map(Tenants::sharedPrefixes).orElse(List.of()).stream().filter(part -> part.startsWith(prefix())).toList();
    timeToLive = properties.of(name, CacheSettings::timeToLive, properties.timeToLive());
    lease = properties.of(name, CacheSettings::lease, properties.lease());
    maxWait = properties.of(name, CacheSettings::maxWait, properties.maxWait());
    putOptions = options(format.codec(ResolvableType.NONE));
  }

  @Override
  public String getName() {
    return name;
  }

  @Override
  public CacheClient getNativeCache() {
    return view;
  }

  boolean hasTenants() {
    return commonScope == null;
  }

  Scope scope() {
    if (commonScope != null) return commonScope;
    Scope pinned = PinnedCache.scope();
    return pinned != null ? pinned : view.scope();
  }

  /** Throws if the key needs a tenant, and there is none. */
  String spell(Scope scope, Object key) {
    return scope.key(keys.spell(key));
  }

  /** Returns null in that case. */
  String spellForRead(Scope scope, Object key) {
    String named = keys.spell(key);
    return scope.has(named) ? scope.key(named) : null;
  }

  /** Returns the key under which a call is reported: the stored one, or without a tenant the caller's. */
  String spellForReport(Scope scope, Object key) {
    return spellForRead(scope, key) instanceof String stored ? stored : keys.spell(key);
  }

  /** Throws if the scope can change no entry of this cache. */
  void requireTenant(Scope scope) {
    if (sharedParts.isEmpty()) scope.pattern(prefix());
  }

  String prefix() {
    return keys.start();
  }

  /** Returns the prefixes of all entries that the scope can read. */
  List<String> prefixes(Scope scope) {
    if (commonScope != null) return List.of(prefix());
    return Stream.concat(Stream.of(scope.pattern(prefix())), sharedParts.stream()).toList();
  }

  /** Returns the one of its scope's {@link #prefixes} that covers the key. */
  String prefixOf(String key) {
    if (commonScope != null) return prefix();
    for (String part : sharedParts) if (key.startsWith(part)) return part;
    return Scope.namespaceOfTenant(key);
  }

  /** Whether an eviction of the key has not reached the cluster yet. */
  boolean isOutdated(String key) {
    return evictions.covers(key, prefixOf(key));
  }

  <T> EntryOptions<T> options(ValueCodec<T> codec) {
    var options = EntryOptions.of(codec);
    if (lease != null) options = options.lease(lease);
    if (maxWait != null) options = options.maxWait(maxWait);
    return timeToLive == null ? options : options.ttl(timeToLive).absentTtl(timeToLive);
  }

  /** For a read. It throws instead of letting JSON become a map, which the caller would cast. */
  ValueCodec<Object> codecFor(ResolvableType type) {
    if (format.needsType() && type.toClass() == Object.class) {
      throw new IllegalStateException("the cache " + name + " has JSON, and so needs a method with a declared result, or get(key, type)");
    }
    return format.codec(type);
  }

  /** For a value that may not be the method's own, as behind a decorator. Only JSON has to go by the type. */
  private ResolvableType ifNeeded(ResolvableType type) {
    return format.needsType() ? type : ResolvableType.NONE;
  }

  /** For the result of a method, which expires by default. */
  EntryOptions<Object> loadedOptions(ResolvableType type) {
    return options(format.codec(ifNeeded(type))).loaded();
  }

  /** Returns the transaction of this thread, or null. */
  Transaction transaction() {
    return ThreadTransactions.current(evictions);
  }

  boolean isChanged(String key, Transaction transaction) {
    return transaction != null && transaction.covers(key, prefixOf(key));
  }

  // Loading

  @Override
  @SuppressWarnings("unchecked")
  public <T> T get(Object key, Callable<T> loader) {
    Scope scope = scope();
    String spelled = spellForRead(scope, key);
    BooleanSupplier isKept = DecoratedCall.loads(this, spelled);
    try {
      if (isKept == null) return loader.call();
      var call = new Load.Call(scope, key, spelled, ifNeeded(DecoratedCall.type()), value -> isKept.getAsBoolean(), DecoratedCall.arguments());
      return (T) Load.of(this, call, transaction()).get(loader);
    } catch (Exception error) {
      // After any other exception, a CacheErrorHandler could have Spring run a load that was refused.
      throw new ValueRetrievalException(key, loader, error);
    }
  }

  @Override
  @SuppressWarnings("unchecked")
  public <T> CompletableFuture<T> retrieve(Object key, Supplier<CompletableFuture<T>> loader) {
    Scope scope = scope();
    var load = Load.of(this, new Load.Call(scope, key, spellForRead(scope, key), ResolvableType.NONE, value -> true, null), transaction());
    return (CompletableFuture<T>) load.getAsync(new Caller(List.of(), scope), () -> (CompletableFuture<Object>) loader.get());
  }

  /** Whether a value of these reads can be stored, at once or at the commit. */
  static boolean mayStore(Reads reads, Transaction transaction) {
    return reads.sharing() == Sharing.AT_ONCE || reads.sharing() == Sharing.AT_COMMIT && transaction != null;
  }

  /** Stores a value that was loaded without a lease. */
  void fill(String key, Object value, ResolvableType type, Reservation reservation, Transaction transaction, Reads reads) {
    byte[] loaded;
    try {
      loaded = encode(value, ifNeeded(type));
    } catch (Exception error) {
      warn("could not store a value", error);
      drop(key, value, reservation, Uncached.UNSTORABLE);
      return;
    }
    if (isChanged(key, transaction) || !mayStore(reads, transaction)) drop(key, value, reservation, Uncached.TRANSACTION);
    else if (reads.sharing() == Sharing.AT_COMMIT) hold(key, loaded, reservation, transaction, reads);
    else if (!storeLoaded(key, loaded, reservation)) reservation.cancel().join();
  }

  /** Gives up a reservation, and counts the call. */
  void drop(String key, Object value, Reservation reservation, Uncached reason) {
    countUncached(key, value, reason);
    reservation.cancel().join();
  }

  /** Counts nothing without a value or a reason, or in an outage. */
  void countUncached(String key, Object value, Uncached reason) {
    if (value != null && reason != null && client.isAvailable()) client.countUncached(key, reason);
  }

  /** A value that is held back is encoded at once, because its caller may change it. */
  byte[] encode(Object value, ResolvableType type) throws Exception {
    return value == null ? null : format.codec(type).encode(value);
  }

  void hold(String key, byte[] loaded, Reservation reservation, Transaction transaction, Reads reads) {
    Predicate<Boolean> settle = isCommitted -> {
      if (isCommitted && reads.isCommitted()) return storeLoaded(key, loaded, reservation);
      countUncached(key, loaded, Uncached.TRANSACTION);
      return false;
    };
    transaction.hold(key, new Held(reservation, loaded, sizeOf(key, loaded, reads), reads, settle));
  }

  private static long sizeOf(String key, byte[] encoded, Reads reads) {
    return 2L * key.length() + (encoded == null ? 0 : encoded.length) + reads.bytes();
  }

  private boolean storeLoaded(String key, byte[] loaded, Reservation reservation) {
    if (store(reservation, loaded, options(ValueCodec.bytes()).loaded())) return true;
    countUncached(key, loaded, reservation.whyNotStored());
    return false;
  }

  private <T> boolean store(Reservation reservation, T value, EntryOptions<T> options) {
    boolean isStored = reservation.store(value, options).join();
    if (isStored) puts.increment();
    return isStored;
  }

  // Reading without a lease

  @Override
  public ValueWrapper get(Object key) {
    return read(key, DecoratedCall.type());
  }

  private ValueWrapper read(Object key, ResolvableType type) {
    Scope scope = scope();
    String spelled = spellForRead(scope, key);
    boolean isAlone = !DecoratedCall.reads(this, spelled);
    if (spelled == null && isAlone) client.countUncached(keys.spell(key), Uncached.NO_TENANT);
    return lookup(spelled, ifNeeded(type), transaction(), isAlone).join();
  }

  @Override
  @SuppressWarnings("unchecked")
  public <T> T get(Object key, Class<T> type) {
    ValueWrapper found = read(key, type == null ? ResolvableType.NONE : ResolvableType.forClass(type));
    Object value = found == null ? null : found.get();
    Assert.state(
        value == null || type == null || ClassUtils.isAssignableValue(type, value), () -> "the cached value is no " + type);
    return (T) value;
  }

  /** Spring runs a method in the thread that completes this future, so a caller that can wait gets a complete one. */
  @Override
  public CompletableFuture<ValueWrapper> retrieve(Object key) {
    Scope scope = scope();
    var caller = new Caller(List.of(), scope);
    String spelled = spellForRead(scope, key);
    if (spelled == null) client.countUncached(keys.spell(key), Uncached.NO_TENANT);
    var found = lookup(spelled, ResolvableType.NONE, transaction());
    if (caller.waits()) found.join();
    return caller.follow(found);
  }

  /** A stale entry is a miss, because this caller would not refresh it. */
  CompletableFuture<ValueWrapper> lookup(String key, ResolvableType type, Transaction transaction) {
    return lookup(key, type, transaction, true);
  }

  private CompletableFuture<ValueWrapper> lookup(String key, ResolvableType type, Transaction transaction, boolean countsMiss) {
    if (key == null || isChanged(key, transaction) || isOutdated(key)) return CompletableFuture.completedFuture(null);
    return client
        .findAsync(key, codecFor(type))
        .handle(
            (found, error) -> {
              if (error != null) warn("could not be read", unwrap(error));
              boolean isHit = error == null && found.isPresent() && !found.get().isStale();
              if (isHit || countsMiss) (isHit ? hits : misses).increment();
              return isHit ? new SimpleValueWrapper(found.get().value()) : null;
            });
  }

  // Changing

  /** If the new value cannot be stored, the old one must not stay. */
  @Override
  public void put(Object key, Object value) {
    String spelled = spell(scope(), key);
    Transaction transaction = transaction();
    if (hasTenants() && PinnedCache.isDeferredWithoutPin()) {
      countUncached(spelled, value, Uncached.NO_TENANT);
      evict(spelled, transaction);
      return;
    }
    if (transaction != null) {
      replace(spelled, value, putOptions, client.reserveAsync(spelled).join(), transaction, Reads.possible());
      return;
    }
    try {
      if (client.isAvailable()) {
        client.set(spelled, value, putOptions);
        puts.increment();
        return;
      }
    } catch (CacheServiceException error) {
      warn("could not store a value", error);
      // The client has counted a value that is too large.
      if (error instanceof CacheServiceException.InvalidArgument && error.metadata().isEmpty()) client.countUncached(spelled, Uncached.SET_BECAME_DELETION);
    }
    evictions.deleteInsteadOfPut(spelled);
  }

  /**
   * Stores a changed row. If the key has changed since it was reserved, nobody knows which row is the newer one, and it
   * is evicted. In a transaction the old value goes at once, since the change may have committed by itself.
   */
  void replace(String key, Object value, EntryOptions<Object> options, Reservation reservation, Transaction transaction, Reads reads) {
    if (reads.seesOthersChanges()) reservation = Reservation.LOST;
    if (transaction == null) {
      if (!store(reservation, value, options)) deleteInstead(key, value);
      return;
    }
    transaction.evicted(key, prefixOf(key));
    Reservation vacated = reservation.vacate().join();
    if (vacated == Reservation.LOST) {
      deleteInstead(key, value);
      return;
    }
    // It is encoded again at the commit, which may give an entity its new version.
    transaction.hold(key, new Held(vacated, null, sizeOf(key, encodeOrNull(value), reads), reads, isCommitted -> {
      if (isCommitted && reads.isKept() && store(vacated, value, options)) return true;
      if (isCommitted) countUncached(key, value, Uncached.SET_BECAME_DELETION);
      return false;
    }));
  }

  private void deleteInstead(String key, Object value) {
    countUncached(key, value, Uncached.SET_BECAME_DELETION);
    evictions.delete(key);
  }

  private byte[] encodeOrNull(Object value) {
    try {
      return encode(value, ResolvableType.NONE);
    } catch (Exception isReportedAtTheCommit) {
      return null;
    }
  }

  /** It does not wait for a commit, since its entry may be a lock. */
  @Override
  public ValueWrapper putIfAbsent(Object key, Object value) {
    String spelled = spell(scope(), key);
    var options = options(format.codecOfAdded(value));
    for (int attempt = 0; attempt < 3; attempt++) {
      if (client.setIfAbsent(spelled, value, options)) {
        puts.increment();
        return null;
      }
      var found = client.lookup(spelled, options.codec());
      if (found.isPresent()) return new SimpleValueWrapper(found.get().value());
      Reservation reservation = client.reserveAsync(spelled).join();
      if (reservation.isVacant() && store(reservation, value, options)) return null;
    }
    throw new IllegalStateException(quoted(spelled) + " keeps changing");
  }

  @Override
  public void evict(Object key) {
    evictIfPresent(key);
  }

  @Override
  public boolean evictIfPresent(Object key) {
    return evict(spell(scope(), key), transaction());
  }

  boolean evict(String key, Transaction transaction) {
    removals.increment();
    if (transaction != null) transaction.evicted(key, prefixOf(key));
    return evictions.delete(key);
  }

  @Override
  public void clear() {
    invalidate();
  }

  @Override
  public boolean invalidate() {
    return clear(prefixes(scope()), transaction());
  }

  boolean clear(List<String> prefixes, Transaction transaction) {
    if (transaction != null) prefixes.forEach(transaction::cleared);
    return prefixes.stream().map(evictions::clear).toList().contains(true);
  }

  static Throwable unwrap(Throwable error) {
    return error instanceof CompletionException && error.getCause() != null ? error.getCause() : error;
  }

  void warn(String what, Throwable error) {
    if (System.nanoTime() - lastWarning.get() < WARNING_NANOS) return;
    lastWarning.set(System.nanoTime());
    LOG.warn(printable("the cache " + name + " " + what + ": " + error.getMessage()));
  }
}
