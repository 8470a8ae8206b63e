package cacheservice.spring;

import cacheservice.CacheClient;
import cacheservice.CacheServiceException;
import cacheservice.CacheServiceException.*;
import cacheservice.EntryOptions;
import java.time.Duration;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.LongAdder;
import java.util.function.Predicate;
import java.util.function.Supplier;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.cache.Cache;
import org.springframework.cache.support.SimpleValueWrapper;
import org.springframework.core.ResolvableType;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;

/** One of Spring's caches, which is one namespace of the cluster. */
final class CacheserviceCache implements Cache {
  private static final Log LOG = LogFactory.getLog(CacheserviceCache.class);
  private static final long WARNING_NANOS = TimeUnit.SECONDS.toNanos(10);

  final LongAdder hits, misses, puts, removals;
  private final String name;
  private final KeySpelling keys;
  private final Duration timeToLive;
  private final CacheClient client;
  private final ValueFormat format;
  private final Evictions evictions;
  private final EntryOptions<Object> unleased;
  private final AtomicLong lastWarning;

  CacheserviceCache(
      String name, CacheserviceProperties properties, CacheClient client, ValueFormat format, Evictions evictions) {
    this.name = name;
    this.client = client;
    this.format = format;
    this.evictions = evictions;
    keys = new KeySpelling(properties.prefix(), name);
    timeToLive = properties.timeToLive(name);
    unleased = options(ResolvableType.NONE);
    lastWarning = new AtomicLong(System.nanoTime() - WARNING_NANOS);
    hits = new LongAdder();
    misses = new LongAdder();
    puts = new LongAdder();
    removals = new LongAdder();
  }

  private CacheserviceCache(CacheserviceCache cache, ResolvableType type) {
    name = cache.name;
    client = cache.client;
    format = cache.format;
    evictions = cache.evictions;
    keys = cache.keys;
    timeToLive = cache.timeToLive;
    unleased = options(type);
    lastWarning = cache.lastWarning;
    hits = cache.hits;
    misses = cache.misses;
    puts = cache.puts;
    removals = cache.removals;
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

  private EntryOptions<Object> options(ResolvableType type) {
    return EntryOptions.of(format.codec(type)).ttl(timeToLive).absentTtl(timeToLive);
  }

  // Loading

  /** Throws the loader's own exception, or the client's if the load is refused. */
  Object load(String key, ResolvableType type, Predicate<Object> cacheIf, Callable<?> loader) throws Exception {
    var load = new Load(key, type, cacheIf);
    if (load.isChanged) return load.run(loader);
    try {
      return load.count(client.getOrLoad(key, load.options, () -> load.run(loader)));
    } catch (CacheServiceException error) {
      if (!load.bypasses(error)) throw error;
      return load.run(loader);
    }
  }

  CompletableFuture<Object> loadAsync(
      String key, ResolvableType type, Predicate<Object> cacheIf, Callable<CompletableFuture<Object>> loader) {
    var load = new Load(key, type, cacheIf);
    Supplier<CompletableFuture<Object>> run =
        () -> {
          try {
            return load.run(loader);
          } catch (Exception error) {
            return CompletableFuture.failedFuture(error);
          }
        };
    if (load.isChanged) return run.get();
    var loading = client.getOrLoadAsync(key, load.options, run::get);
    var result =
        loading
            .thenApply(load::count)
            .exceptionallyCompose(error -> load.bypasses(unwrap(error)) ? run.get() : loading);
    result.whenComplete((value, error) -> loading.cancel(false));
    return result;
  }

  /** One call that may have to run its loader. */
  private final class Load {
    final String key;
    final EntryOptions<Object> options;
    final TransactionChanges transaction = TransactionChanges.current();
    final boolean isChanged;
    final AtomicBoolean hasRun = new AtomicBoolean();

    Load(String key, ResolvableType type, Predicate<Object> cacheIf) {
      this.key = key;
      isChanged = transaction != null && transaction.covers(key, keys.start());
      options =
          options(type)
              .unless(
                  value -> {
                    boolean isKept = cacheIf.test(value);
                    if (isKept) puts.increment();
                    return !isKept;
                  });
    }

    <T> T run(Callable<T> loader) throws Exception {
      hasRun.set(true);
      misses.increment();
      if (transaction != null && !isChanged) transaction.onRollback(key, () -> evictions.delete(key));
      return loader.call();
    }

    Object count(Object value) {
      if (!hasRun.get()) hits.increment();
      return value;
    }

    /** Returns whether the cache cannot serve this call, although it has no objection to a load. */
    boolean bypasses(Throwable error) {
      if (hasRun.get() || !(error instanceof CacheServiceException) || error instanceof Cancelled) return false;
      if (error instanceof LoadFailed || error instanceof DeadlineExceeded || error instanceof Overloaded) return false;
      // Spring allows a cached method to call another one with the same cache and key.
      if (!(error instanceof RecursiveLoad)) warn("is bypassed", error);
      return true;
    }
  }

  @Override
  @SuppressWarnings("unchecked")
  public <T> T get(Object key, Callable<T> loader) {
    String spelled = spell(key);
    try {
      return (T) load(spelled, ResolvableType.NONE, value -> true, loader);
    } catch (Exception error) {
      // After any other exception, a CacheErrorHandler could have Spring run a load that was refused.
      throw new ValueRetrievalException(key, loader, error);
    }
  }

  @Override
  @SuppressWarnings("unchecked")
  public <T> CompletableFuture<T> retrieve(Object key, Supplier<CompletableFuture<T>> loader) {
    return (CompletableFuture<T>)
        loadAsync(spell(key), ResolvableType.NONE, value -> true, () -> (CompletableFuture<Object>) loader.get());
  }

  // Reading without a lease

  /** Returns this cache as a method sees it that returns this type: an entry of another type is a miss. */
  Cache expecting(ResolvableType type) {
    return new CacheserviceCache(this, type);
  }

  @Override
  public ValueWrapper get(Object key) {
    return retrieve(key).join();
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

  /** A stale entry is a miss, because this caller would not refresh it. */
  @Override
  public CompletableFuture<ValueWrapper> retrieve(Object key) {
    String spelled = spell(key);
    var transaction = TransactionChanges.current();
    if (transaction != null && transaction.covers(spelled, keys.start())) return CompletableFuture.completedFuture(null);
    return client
        .lookupAsync(spelled, unleased.codec())
        .handle(
            (found, error) -> {
              if (error != null) warn("could not be read", unwrap(error));
              boolean isHit = error == null && found.isPresent() && !found.get().isStale();
              (isHit ? hits : misses).increment();
              return isHit ? new SimpleValueWrapper(found.get().value()) : null;
            });
  }

  // Changing

  @Override
  public void put(Object key, Object value) {
    String spelled = spell(key);
    TransactionChanges.onCommit(spelled, () -> store(spelled, value), () -> evictions.delete(spelled));
  }

  /** If the new value cannot be stored, the old one must not stay. */
  private void store(String key, Object value) {
    try {
      if (client.isAvailable()) {
        client.set(key, value, unleased);
        puts.increment();
        return;
      }
    } catch (CacheServiceException error) {
      warn("could not store a value", error);
    }
    evictions.delete(key);
  }

  @Override
  public ValueWrapper putIfAbsent(Object key, Object value) {
    String spelled = spell(key);
    for (int attempt = 0; attempt < 3; attempt++) {
      if (client.setIfAbsent(spelled, value, unleased)) {
        puts.increment();
        return null;
      }
      var found = client.lookup(spelled, unleased.codec());
      if (found.isPresent()) return new SimpleValueWrapper(found.get().value());
    }
    throw new IllegalStateException(spelled + " keeps changing");
  }

  @Override
  public void evict(Object key) {
    String spelled = spell(key);
    removals.increment();
    Runnable delete = () -> evictions.delete(spelled);
    TransactionChanges.onCommit(spelled, delete, delete);
  }

  @Override
  public void clear() {
    Runnable clear = () -> evictions.clear(keys.start());
    TransactionChanges.onCommit(keys.start(), clear, clear);
  }

  // These two act at once. In a transaction they act again at its end, since a reader may have cached the old row.

  @Override
  public boolean evictIfPresent(Object key) {
    if (TransactionChanges.current() != null) evict(key);
    else removals.increment();
    return evictions.delete(spell(key));
  }

  @Override
  public boolean invalidate() {
    if (TransactionChanges.current() != null) clear();
    return evictions.clear(keys.start());
  }

  private static Throwable unwrap(Throwable error) {
    return error instanceof CompletionException ? error.getCause() : error;
  }

  private void warn(String what, Throwable error) {
    if (System.nanoTime() - lastWarning.get() < WARNING_NANOS) return;
    lastWarning.set(System.nanoTime());
    LOG.warn("the cache " + name + " " + what + ": " + error.getMessage());
  }
}
