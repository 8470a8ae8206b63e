package cacheservice.spring;

import cacheservice.ReadTime;
import cacheservice.Reservation;
import cacheservice.Scope;
import cacheservice.Uncached;
import cacheservice.spring.reads.Reads;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Predicate;
import java.util.function.Supplier;
import org.springframework.cache.Cache;
import org.springframework.core.ResolvableType;

/**
 * A cache as one annotation of one call sees it, if Spring runs the method between a {@code get} and a {@code put}. The
 * key is reserved before the method runs, so that its result never replaces a newer one or undoes an eviction.
 */
final class OperationCache implements Cache {
  final CacheserviceCache cache;
  /** That of the call, whichever thread goes on with it. */
  final Scope scope;
  final Caller caller;
  private final ResolvableType type;
  private final boolean isCacheable;
  private final Predicate<Object> isTaken;
  /** A future may be completed in another thread, and a publisher has the transaction of its subscriber. */
  private volatile Transaction callersTransaction, subscribersTransaction;
  private volatile Consumer<Transaction> earlyEviction;
  private volatile String readKey, reservedKey;
  private volatile Reservation reservation = Reservation.LOST;
  /** Since when the reservation shows that the key is unchanged. */
  private volatile ReadTime reservedSince;
  /** Null until the method has run. */
  private volatile Reads reads;
  private volatile boolean isSubscribed;

  /** An entry that is not of this type is a miss. {@code caller} is null unless the method returns a future or a publisher. */
  OperationCache(CacheserviceCache cache, ResolvableType type, boolean isCacheable, Predicate<Object> isTaken, Caller caller) {
    this.cache = cache;
    scope = cache.scope();
    this.type = type;
    this.isCacheable = isCacheable;
    this.isTaken = isTaken;
    this.caller = caller;
    if (caller != null) callersTransaction = cache.transaction();
  }

  /** The key that was looked up, or null. */
  String readKey() {
    return readKey;
  }

  /** {@code since} is null unless the method may read older rows. */
  void reserve(String key, ReadTime since) {
    reservedKey = key;
    reservation = cache.client.reserveAsync(key, since).join();
    reservedSince = since != null ? since : ReadTime.now();
  }

  /** Call it in the thread that has run the method. */
  void ran(Reads reads) {
    this.reads = callersTransaction == null ? reads : callersTransaction.describe(reads);
  }

  /** Gives up a reservation that no put has used. */
  void release() {
    take(reservedKey).cancel().join();
  }

  private Reservation take(String key) {
    if (key == null || !key.equals(reservedKey)) return Reservation.LOST;
    reservedKey = null;
    return reservation;
  }

  void subscribedIn(Transaction transaction) {
    subscribersTransaction = transaction;
    isSubscribed = true;
    if (transaction != null && earlyEviction != null) earlyEviction.accept(transaction);
  }

  private Transaction transaction() {
    if (subscribersTransaction != null) return subscribersTransaction;
    Transaction current = cache.transaction();
    return current != null ? current : callersTransaction;
  }

  private CompletableFuture<ValueWrapper> lookup(Object key) {
    readKey = cache.spellForRead(scope, key);
    return isTaken.test(key) ? CompletableFuture.completedFuture(null) : cache.lookup(readKey, type, transaction());
  }

  @Override
  public ValueWrapper get(Object key) {
    return lookup(key).join();
  }

  /** Null tells Spring to run the method now, in the caller's thread. */
  @Override
  public CompletableFuture<ValueWrapper> retrieve(Object key) {
    var found = lookup(key);
    return caller.waits() && found.join() == null ? null : caller.follow(found);
  }

  @Override
  public void put(Object key, Object value) {
    String spelled = isCacheable ? cache.spellForRead(scope, key) : cache.spell(scope, key);
    Transaction transaction = transaction();
    Reads all = allReads();
    Reservation own = take(spelled);
    Uncached obstacle = obstacle(key, spelled, own, all);
    if (!isCacheable) cache.replace(spelled, value, cache.loadedOptions(type), obstacle == null ? own : Reservation.LOST, transaction, all);
    else if (obstacle == null) cache.fill(spelled, value, type, own, transaction, all);
    else cache.drop(cache.spellForReport(scope, key), value, own, obstacle);
  }

  /** A publisher does its work after its method has returned, in the transaction of its subscriber. */
  private Reads allReads() {
    Reads all = reads == null ? Reads.possible() : reads;
    if (subscribersTransaction != null) subscribersTransaction.describe(all);
    else if (isSubscribed && cache.transaction() != null) all.add(Reads.possible());
    return all;
  }

  /** Returns why the reservation must not store the result, or null. */
  private Uncached obstacle(Object key, String spelled, Reservation own, Reads all) {
    if (spelled == null || cache.hasTenants() && caller != null && caller.hasLostTenant) return Uncached.NO_TENANT;
    if (isTaken.test(key)) return Uncached.OTHER_TEMPLATE;
    if (own == Reservation.LOST) return all.since() == null ? Uncached.LOST_LEASE : Uncached.OLD_READS;
    return reservedSince.equals(ReadTime.earlier(reservedSince, all.since())) ? null : Uncached.OLD_READS;
  }

  @Override
  public void evict(Object key) {
    cache.evict(cache.spell(scope, key), transaction());
  }

  @Override
  public void clear() {
    cache.clear(cache.prefixes(scope), transaction());
  }

  // Spring calls these two before the method, and so before a publisher's transaction is known.

  @Override
  public boolean evictIfPresent(Object key) {
    String spelled = cache.spell(scope, key);
    earlyEviction = transaction -> transaction.evicted(spelled, cache.prefixOf(spelled));
    return cache.evict(spelled, transaction());
  }

  @Override
  public boolean invalidate() {
    List<String> prefixes = cache.prefixes(scope);
    earlyEviction = transaction -> prefixes.forEach(transaction::cleared);
    return cache.clear(prefixes, transaction());
  }

  @Override public String getName() { return cache.getName(); }
  @Override public Object getNativeCache() { return cache.getNativeCache(); }
  @Override public <T> T get(Object key, Class<T> type) { return cache.get(key, type); }
  @Override public <T> T get(Object key, Callable<T> loader) { return cache.get(key, loader); }
  @Override public ValueWrapper putIfAbsent(Object key, Object value) { return cache.putIfAbsent(key, value); }

  @Override
  public <T> CompletableFuture<T> retrieve(Object key, Supplier<CompletableFuture<T>> loader) {
    return cache.retrieve(key, loader);
  }
}
