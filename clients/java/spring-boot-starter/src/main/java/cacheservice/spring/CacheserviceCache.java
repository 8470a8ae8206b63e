package cacheservice.spring;

import static cacheservice.Log.printable;
import static cacheservice.Log.quoted;

import cacheservice.CacheClient;
import cacheservice.CacheServiceException;
import cacheservice.EntryOptions;
import cacheservice.Reservation;
import cacheservice.ValueCodec;
import cacheservice.spring.Transaction.Writes;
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
import java.util.function.Supplier;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.cache.Cache;
import org.springframework.cache.support.SimpleValueWrapper;
import org.springframework.core.ResolvableType;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;

/** One of Spring's caches, which is one namespace of the cluster. A parameter {@code transaction} is null outside of one. */
final class CacheserviceCache implements Cache {
  private static final Log LOG = LogFactory.getLog(CacheserviceCache.class);
  private static final long WARNING_NANOS = TimeUnit.SECONDS.toNanos(10);

  final LongAdder hits = new LongAdder(), misses = new LongAdder(), puts = new LongAdder(), removals = new LongAdder();
  /** The keys whose methods have returned a future that is not complete, and the threads that have called them. */
  final Map<String, Thread> openFutures = new ConcurrentHashMap<>();
  final CacheClient client;
  final ValueFormat format;
  final Evictions evictions;
  /** For the result of a method, which expires by default. */
  final EntryOptions<Object> loadedOptions;
  private final String name;
  private final KeySpelling keys;
  private final Duration timeToLive;
  private final EntryOptions<Object> putOptions;
  private final AtomicLong lastWarning = new AtomicLong(System.nanoTime() - WARNING_NANOS);

  CacheserviceCache(
      String name, CacheserviceProperties properties, CacheClient client, ValueFormat format, Evictions evictions) {
    this.name = name;
    this.client = client;
    this.format = format;
    this.evictions = evictions;
    keys = new KeySpelling(properties.prefix(), name);
    timeToLive = properties.timeToLive(name);
    putOptions = options(format.codec(ResolvableType.NONE));
    loadedOptions = putOptions.loaded();
  }

  @Override
  public String getName() {
    return name;
  }

  @Override
  public CacheClient getNativeCache() {
    return client;
  }

  String spell(Object key) {
    return keys.spell(key);
  }

  String prefix() {
    return keys.start();
  }

  <T> EntryOptions<T> options(ValueCodec<T> codec) {
    var options = EntryOptions.of(codec);
    return timeToLive == null ? options : options.ttl(timeToLive).absentTtl(timeToLive);
  }

  /** Returns the transaction of this thread, or null. */
  Transaction transaction() {
    return ThreadTransactions.current(evictions);
  }

  boolean isChanged(String key, Transaction transaction) {
    return transaction != null && transaction.covers(key, prefix());
  }

  // Loading

  @Override
  @SuppressWarnings("unchecked")
  public <T> T get(Object key, Callable<T> loader) {
    String spelled = spell(key);
    BooleanSupplier isKept = DecoratedCall.loads(this, spelled);
    try {
      if (isKept == null) return loader.call();
      return (T) Load.of(this, spelled, ResolvableType.NONE, value -> isKept.getAsBoolean(), transaction()).get(loader);
    } catch (Exception error) {
      // After any other exception, a CacheErrorHandler could have Spring run a load that was refused.
      throw new ValueRetrievalException(key, loader, error);
    }
  }

  @Override
  @SuppressWarnings("unchecked")
  public <T> CompletableFuture<T> retrieve(Object key, Supplier<CompletableFuture<T>> loader) {
    var load = Load.of(this, spell(key), ResolvableType.NONE, value -> true, transaction());
    return (CompletableFuture<T>) load.getAsync(new Caller(List.of()), () -> (CompletableFuture<Object>) loader.get());
  }

  /** Stores a value that was loaded without a lease. */
  void fill(String key, Object value, Reservation reservation, Transaction transaction) {
    if (reservation == Reservation.LOST || isChanged(key, transaction)) return;
    Writes writes = transaction == null ? Writes.NONE : transaction.writes();
    try {
      if (writes != Writes.NONE) hold(key, encode(value, ResolvableType.NONE), reservation, transaction, writes);
      else if (!store(reservation, value, loadedOptions)) reservation.cancel().join();
    } catch (Exception error) {
      warn("could not store a value", error);
    }
  }

  /** A value that is held back is encoded at once, because its caller may change it. */
  byte[] encode(Object value, ResolvableType type) throws Exception {
    return value == null ? null : format.codec(type).encode(value);
  }

  void hold(String key, byte[] loaded, Reservation reservation, Transaction transaction, Writes writes) {
    var options = options(ValueCodec.bytes()).loaded();
    transaction.hold(key, reservation, loaded, writes == Writes.UNKNOWN ? () -> store(reservation, loaded, options) : null);
  }

  private <T> boolean store(Reservation reservation, T value, EntryOptions<T> options) {
    boolean isStored = reservation.store(value, options).join();
    if (isStored) puts.increment();
    return isStored;
  }

  // Reading without a lease

  @Override
  public ValueWrapper get(Object key) {
    String spelled = spell(key);
    return lookup(spelled, ResolvableType.NONE, transaction(), !DecoratedCall.reads(this, spelled)).join();
  }

  @Override
  @SuppressWarnings("unchecked")
  public <T> T get(Object key, Class<T> type) {
    ValueWrapper found = get(key);
    Object value = found == null ? null : found.get();
    Assert.state(
        value == null || type == null || ClassUtils.isAssignableValue(type, value), () -> "the cached value is no " + type);
    return (T) value;
  }

  /** Spring runs a method in the thread that completes this future, so a caller that can wait gets a complete one. */
  @Override
  public CompletableFuture<ValueWrapper> retrieve(Object key) {
    var caller = new Caller(List.of());
    var found = lookup(spell(key), ResolvableType.NONE, transaction());
    if (caller.waits()) found.join();
    return caller.follow(found);
  }

  /** A stale entry is a miss, because this caller would not refresh it. */
  CompletableFuture<ValueWrapper> lookup(String key, ResolvableType type, Transaction transaction) {
    return lookup(key, type, transaction, true);
  }

  private CompletableFuture<ValueWrapper> lookup(String key, ResolvableType type, Transaction transaction, boolean countsMiss) {
    if (isChanged(key, transaction) || evictions.covers(key, prefix())) return CompletableFuture.completedFuture(null);
    return client
        .lookupAsync(key, format.codec(type))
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
    String spelled = spell(key);
    Transaction transaction = transaction();
    if (transaction != null) {
      replace(spelled, value, putOptions, client.reserveAsync(spelled).join(), transaction);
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
    }
    evictions.deleteInsteadOfPut(spelled);
  }

  /**
   * Stores a changed row. If the key has changed since it was reserved, nobody knows which row is the newer one, and it
   * is evicted. In a transaction the old value goes at once, since the change may have committed by itself.
   */
  void replace(String key, Object value, EntryOptions<Object> options, Reservation reservation, Transaction transaction) {
    if (transaction == null) {
      if (!store(reservation, value, options)) evictions.delete(key);
      return;
    }
    transaction.evicted(key, prefix());
    Reservation vacated = reservation.vacate().join();
    if (vacated == Reservation.LOST) evictions.delete(key);
    else transaction.hold(key, vacated, null, () -> store(vacated, value, options));
  }

  /** It does not wait for a commit, since its entry may be a lock. */
  @Override
  public ValueWrapper putIfAbsent(Object key, Object value) {
    String spelled = spell(key);
    var options = options(format.codecOfAdded());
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
    return evict(spell(key), transaction());
  }

  boolean evict(String key, Transaction transaction) {
    removals.increment();
    if (transaction != null) transaction.evicted(key, prefix());
    return evictions.delete(key);
  }

  @Override
  public void clear() {
    invalidate();
  }

  @Override
  public boolean invalidate() {
    return clear(transaction());
  }

  boolean clear(Transaction transaction) {
    if (transaction != null) transaction.cleared(prefix());
    return evictions.clear(prefix());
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
