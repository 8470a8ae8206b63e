package cacheservice.spring;

import cacheservice.Log;
import cacheservice.Reservation;
import cacheservice.ValueCodec;
import java.util.*;
import java.util.concurrent.CompletableFuture;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import org.apache.commons.logging.LogFactory;
import org.springframework.cache.Cache.ValueWrapper;
import org.springframework.cache.support.SimpleValueWrapper;

/**
 * What the cache has to do when a transaction ends.
 *
 * <p>Evictions take effect at once, since their change may have committed by itself. They are repeated at the end,
 * since another caller may have cached the old row again. Meanwhile the transaction reads these keys from the database.
 * A value that may contain uncommitted changes is held back, and stored after the commit if its key is unchanged.
 */
final class Transaction {
  private static final int MAX_HELD = 10_000, MAX_HELD_BYTES = 16 << 20;
  /** Beyond these, a cache is cleared at the end, in place of its further keys. A key has at most a kilobyte. */
  static final int MAX_KEY_BYTES = 16 << 20, KEY_OVERHEAD_BYTES = 100, MAX_PREFIXES = 10_000;

  /** Whether a query may see uncommitted changes, from the best case to the worst. */
  enum Writes {
    NONE,
    UNKNOWN,
    /** Its values are never stored: a row may change again, or be rolled back to a savepoint, without our knowing. */
    SOME,
    /** The database will roll back, even if it is told to commit. */
    FAILED
  }

  /**
   * @param loaded the encoded value of a load, or null for a put or an absence
   * @param store returns whether it has stored the value; null if it never will
   */
  private record Held(Reservation reservation, byte[] loaded, BooleanSupplier store) {
    int size() {
      return loaded == null ? 0 : loaded.length;
    }
  }

  final Evictions evictions;
  private final Supplier<Writes> writes;
  private final Supplier<CompletableFuture<Writes>> laterWrites;
  private Set<String> keys = new LinkedHashSet<>(), prefixes = new LinkedHashSet<>();
  private Map<String, Held> held = new LinkedHashMap<>();
  private long heldBytes, keyBytes;
  private boolean isWhole = true, hasEnded;

  Transaction(Evictions evictions, Supplier<Writes> writes) {
    this(evictions, writes, null);
  }

  /** @param laterWrites asks a database without blocking, from any thread; null if only {@code writes} can tell */
  Transaction(Evictions evictions, Supplier<Writes> writes, Supplier<CompletableFuture<Writes>> laterWrites) {
    this.evictions = evictions;
    this.writes = writes;
    this.laterWrites = laterWrites;
  }

  /** Tells what a load may have seen. Call it in the thread in which its method has run. */
  CompletableFuture<Writes> writesSeenBy(CompletableFuture<?> loading) {
    if (laterWrites != null) return loading.thenCompose(value -> laterWrites.get());
    return CompletableFuture.completedFuture(writes());
  }

  /** May ask the database. */
  Writes writes() {
    return writes.get();
  }

  synchronized boolean covers(String key, String prefix) {
    return keys.contains(key) || prefixes.contains(prefix);
  }

  synchronized void evicted(String key, String prefix) {
    if (hasEnded) return;
    forget(key);
    if (covers(key, prefix)) return;
    if (keyBytes < MAX_KEY_BYTES) {
      keys.add(key);
      keyBytes += key.length() + KEY_OVERHEAD_BYTES;
    } else {
      cleared(prefix);
      LogFactory.getLog(Transaction.class).warn("a transaction changes too many keys to remember, so its end clears " + Log.quoted(prefix));
    }
  }

  synchronized void cleared(String prefix) {
    if (hasEnded || prefixes.contains(prefix)) return;
    if (prefixes.size() >= MAX_PREFIXES) throw new IllegalStateException("a transaction may clear at most " + MAX_PREFIXES + " caches");
    prefixes.add(prefix);
  }

  /** Holds back a value. That of a future may arrive after the end. */
  void hold(String key, Reservation reservation, byte[] loaded, BooleanSupplier store) {
    var value = new Held(reservation, loaded, store);
    boolean isCommitted;
    synchronized (this) {
      forget(key);
      if (!hasEnded && held.size() < MAX_HELD && heldBytes + value.size() <= MAX_HELD_BYTES) {
        held.put(key, value);
        heldBytes += value.size();
        return;
      }
      isCommitted = hasEnded && isWhole;
    }
    settle(value, isCommitted);
  }

  private void forget(String key) {
    Held old = held.remove(key);
    if (old != null) heldBytes -= old.size();
  }

  /** Returns the value that was loaded under the reservation with this version, or null. */
  ValueWrapper loaded(String key, long version, ValueCodec<Object> codec) {
    Held own;
    synchronized (this) {
      own = isWhole ? held.get(key) : null;
    }
    if (own == null || own.reservation().version() != version) return null;
    try {
      return new SimpleValueWrapper(own.loaded() == null ? null : codec.decode(own.loaded()));
    } catch (Exception ofAnotherType) {
      return null;
    }
  }

  synchronized boolean hasValuesToStore() {
    return isWhole && held.values().stream().anyMatch(value -> value.store() != null);
  }

  /** Notes that the database keeps at most a part of the transaction, so that none of its values is stored. */
  synchronized void rolledBack() {
    isWhole = false;
  }

  /** Returns whether there is nothing to apply, and then ends. */
  synchronized boolean endIfIdle() {
    return hasEnded = isIdle();
  }

  private boolean isIdle() {
    return keys.isEmpty() && prefixes.isEmpty() && held.isEmpty();
  }

  /** Applies what has been noted so far, and throws if an eviction is neither done nor sure to be repeated. */
  void apply(boolean isLast) {
    Set<String> deleted, cleared;
    Map<String, Held> values;
    boolean isCommitted;
    synchronized (this) {
      hasEnded |= isLast;
      if (isIdle()) return;
      deleted = keys;
      cleared = prefixes;
      values = held;
      isCommitted = isWhole;
      keys = new LinkedHashSet<>();
      prefixes = new LinkedHashSet<>();
      held = new LinkedHashMap<>();
      heldBytes = keyBytes = 0;
    }
    try {
      values.forEach((key, value) -> {
        if (settle(value, isCommitted)) deleted.remove(key);
      });
    } finally {
      evictions.repeat(deleted, cleared);
    }
  }

  private static boolean settle(Held value, boolean isCommitted) {
    if (isCommitted && value.store() != null && value.store().getAsBoolean()) return true;
    value.reservation().cancel().join();
    return false;
  }
}
