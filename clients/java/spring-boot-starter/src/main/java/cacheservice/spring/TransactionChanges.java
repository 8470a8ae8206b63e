package cacheservice.spring;

import java.util.LinkedHashMap;
import java.util.Map;
import org.apache.commons.logging.LogFactory;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Holds back a transaction's changes of the cache until it ends. After an earlier eviction, another caller could
 * cache the old row again. Meanwhile the transaction itself reads these keys from the database.
 */
final class TransactionChanges implements TransactionSynchronization {
  /** The removal takes the place of the change if the database may have kept only a part of the transaction. */
  private record Change(Runnable apply, Runnable remove) {}

  private final Map<String, Change> changes = new LinkedHashMap<>();
  private final Map<String, Runnable> loads = new LinkedHashMap<>();
  private final boolean isReadOnly = TransactionSynchronizationManager.isCurrentTransactionReadOnly();
  private boolean isPartial;

  /** Returns null outside a transaction. */
  static TransactionChanges current() {
    if (!TransactionSynchronizationManager.isSynchronizationActive()
        || !TransactionSynchronizationManager.isActualTransactionActive()) {
      return null;
    }
    for (var each : TransactionSynchronizationManager.getSynchronizations()) {
      if (each instanceof TransactionChanges ours) return ours;
    }
    var created = new TransactionChanges();
    TransactionSynchronizationManager.registerSynchronization(created);
    return created;
  }

  /** Applies a change of a key, or of all keys with this start, at the commit. Outside a transaction, that is now. */
  static void onCommit(String key, Runnable apply, Runnable remove) {
    TransactionChanges transaction = current();
    if (transaction == null) {
      apply.run();
    } else {
      transaction.changes.remove(key); // Only the last change of a key counts, and in its place in the order.
      transaction.changes.put(key, new Change(apply, remove));
    }
  }

  /** Notes a load, which may have seen rows that are never committed. It may run in another thread. */
  synchronized void onRollback(String key, Runnable remove) {
    if (!isReadOnly) loads.put(key, remove);
  }

  boolean covers(String key, String start) {
    return changes.containsKey(key) || changes.containsKey(start);
  }

  /** A {@code @TransactionalEventListener} is a callback like this one, and must not find the old values. */
  @Override
  public int getOrder() {
    return HIGHEST_PRECEDENCE;
  }

  @Override
  public void savepointRollback(Object savepoint) {
    isPartial = true;
  }

  /** Unlike afterCommit, this is also called for a change that another callback makes after the commit. */
  @Override
  public synchronized void afterCompletion(int status) {
    boolean isWhole = status == STATUS_COMMITTED && !isPartial;
    if (!isWhole) loads.values().forEach(TransactionChanges::run);
    if (status == STATUS_ROLLED_BACK) return;
    changes.values().forEach(change -> run(isWhole ? change.apply() : change.remove()));
  }

  private static void run(Runnable change) {
    try {
      change.run();
    } catch (RuntimeException error) {
      LogFactory.getLog(TransactionChanges.class).error("an old value stays in the cache until it expires", error);
    }
  }
}
