package cacheservice.spring;

import cacheservice.spring.reads.Sharing;
import org.apache.commons.logging.LogFactory;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Follows a transaction that is bound to a thread, as those of JDBC, JPA and JTA are. */
final class ThreadTransactions implements TransactionSynchronization {
  private final Transaction transaction;
  private RuntimeException failure;

  private ThreadTransactions(Evictions evictions) {
    // Another thread cannot tell what the transaction has done.
    transaction = new Transaction(evictions, reads -> reads.restrict(find(evictions) == this ? Sharing.AT_ONCE : Sharing.NEVER));
  }

  /** Returns null outside a transaction. */
  static Transaction current(Evictions evictions) {
    if (!TransactionSynchronizationManager.isSynchronizationActive()
        || !TransactionSynchronizationManager.isActualTransactionActive()) {
      return null;
    }
    ThreadTransactions ours = find(evictions);
    if (ours == null) TransactionSynchronizationManager.registerSynchronization(ours = new ThreadTransactions(evictions));
    return ours.transaction;
  }

  private static ThreadTransactions find(Evictions evictions) {
    if (!TransactionSynchronizationManager.isSynchronizationActive()) return null;
    for (var each : TransactionSynchronizationManager.getSynchronizations()) {
      if (each instanceof ThreadTransactions ours && ours.transaction.evictions == evictions) return ours;
    }
    return null;
  }

  /** A {@code @TransactionalEventListener} is a callback like this one, and must not find the old values. */
  @Override
  public int getOrder() {
    return HIGHEST_PRECEDENCE;
  }

  @Override
  public void savepointRollback(Object savepoint) {
    transaction.rolledBack();
  }

  @Override
  public void beforeCommit(boolean isReadOnly) {
    // Only afterCommit can throw to the caller, and that skips the later callbacks. So the last one does it.
    TransactionSynchronizationManager.registerSynchronization(
        new TransactionSynchronization() {
          @Override
          public void afterCommit() {
            if (failure != null) throw failure;
          }
        });
  }

  @Override
  public void afterCommit() {
    apply(false);
  }

  /** This is also called for a change that another callback makes after the commit. */
  @Override
  public void afterCompletion(int status) {
    if (status != STATUS_COMMITTED) transaction.rolledBack();
    apply(true);
  }

  private void apply(boolean isLast) {
    try {
      transaction.apply(isLast);
    } catch (RuntimeException error) {
      failure = error;
      LogFactory.getLog(Transaction.class).error("a transaction has ended, but old values may stay in the cache", error);
    }
  }
}
