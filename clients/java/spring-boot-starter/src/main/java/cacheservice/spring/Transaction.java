package cacheservice.spring;

import cacheservice.Log;
import cacheservice.Reservation;
import cacheservice.ValueCodec;
import cacheservice.spring.reads.Reads;
import java.util.*;
import java.util.function.Consumer;
import java.util.function.Predicate;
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
  static final int MAX_HELD = 10_000, MAX_HELD_BYTES = 16 << 20;
  /** Beyond these, a cache is cleared at the end, in place of its further keys. A key has at most a kilobyte. */
  static final int MAX_KEY_BYTES = 16 << 20, KEY_OVERHEAD_BYTES = 100, MAX_PREFIXES = 10_000;

  /**
   * @param loaded the encoded value of a load, or null for a put or an absence
   * @param size the bytes of the value and of what belongs to it
   * @param settle is told whether Spring has committed, and returns whether it has stored the value
   */
  record Held(Reservation reservation, byte[] loaded, long size, Reads reads, Predicate<Boolean> settle) {}

  final Evictions evictions;
  private final Consumer<Reads> describer;
  private Set<String> keys = new LinkedHashSet<>(), prefixes = new LinkedHashSet<>();
  private Map<String, Held> held = new LinkedHashMap<>();
  private long heldBytes, keyBytes;
  private boolean isWhole = true, hasEnded;

  Transaction(Evictions evictions, Consumer<Reads> describer) {
    this.evictions = evictions;
    this.describer = describer;
  }

  /** Adds what the resources of the thread do not tell. Call it in the thread that has run the method. */
  Reads describe(Reads reads) {
    describer.accept(reads);
    return reads;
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
  void hold(String key, Held value) {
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
    if (old == null) return;
    heldBytes -= old.size();
    old.settle().test(false);
  }

  /** Returns the value that was loaded under the reservation with this version, or null. */
  ValueWrapper loaded(String key, long version, ValueCodec<Object> codec) {
    Held own;
    synchronized (this) {
      own = isWhole ? held.get(key) : null;
    }
    if (own == null || own.reservation().version() != version || !own.reads().isKept()) return null;
    own.reads().passOn();
    try {
      return new SimpleValueWrapper(own.loaded() == null ? null : codec.decode(own.loaded()));
    } catch (Exception ofAnotherType) {
      return null;
    }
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
    if (value.settle().test(isCommitted)) return true;
    value.reservation().cancel().join();
    return false;
  }
}
