package cacheservice.spring;

import cacheservice.spring.Transaction.Writes;
import java.lang.reflect.Field;
import org.springframework.core.Ordered;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.reactive.TransactionContext;
import org.springframework.transaction.reactive.TransactionSynchronization;
import org.springframework.transaction.reactive.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;
import reactor.util.context.ContextView;

/** Follows a transaction in a subscriber's context, as that of R2DBC. */
final class ReactiveTransactions implements TransactionSynchronization, Ordered {
  private static final boolean R2DBC =
      ClassUtils.isPresent("org.springframework.r2dbc.connection.ConnectionHolder", ReactiveTransactions.class.getClassLoader());

  private final TransactionContext context;
  private final Transaction transaction;

  private ReactiveTransactions(TransactionContext context, Evictions evictions) {
    this.context = context;
    Integer isolation = context.getCurrentTransactionIsolationLevel();
    boolean hasSnapshot =
        isolation != null ? isolation > TransactionDefinition.ISOLATION_READ_COMMITTED : R2DBC && R2dbcWrites.hasSnapshot(context);
    Writes writes =
        hasSnapshot || isolation != null && isolation == TransactionDefinition.ISOLATION_READ_UNCOMMITTED
            ? Writes.SOME
            : context.isCurrentTransactionReadOnly() ? Writes.NONE : Writes.UNKNOWN;
    boolean asks = R2DBC && writes == Writes.UNKNOWN;
    transaction = new Transaction(evictions, () -> writes, asks ? () -> R2dbcWrites.of(context).toFuture() : null);
    if (hasSnapshot) transaction.rolledBack(); // The result of a put may be an old row too.
  }

  /** Returns null outside a transaction. */
  static Transaction current(ContextView subscriber, Evictions evictions) {
    TransactionContext context = subscriber.getOrDefault(TransactionContext.class, null);
    if (context == null) return null;
    synchronized (context) {
      var manager = new TransactionSynchronizationManager(context);
      if (!manager.isSynchronizationActive() || !manager.isActualTransactionActive()) return null;
      for (var each : manager.getSynchronizations()) {
        if (each instanceof ReactiveTransactions ours && ours.transaction.evictions == evictions) return ours.transaction;
      }
      var created = new ReactiveTransactions(context, evictions);
      manager.registerSynchronization(created);
      return created.transaction;
    }
  }

  @Override
  public int getOrder() {
    return HIGHEST_PRECEDENCE;
  }

  /** No callback reports a rollback to a savepoint, but R2DBC's holder of the connection counts those that were set. */
  @Override
  public Mono<Void> beforeCompletion() {
    for (Object resource : context.getResources().values()) {
      Field counter = ReflectionUtils.findField(resource.getClass(), "savepointCounter", int.class);
      if (counter != null && counter.trySetAccessible() && (int) ReflectionUtils.getField(counter, resource) > 0) {
        transaction.rolledBack();
      }
    }
    return Mono.empty();
  }

  @Override
  public Mono<Void> afterCompletion(int status) {
    if (status != STATUS_COMMITTED) transaction.rolledBack();
    if (transaction.endIfIdle()) return Mono.empty();
    return Mono.<Void>fromRunnable(() -> transaction.apply(true)).subscribeOn(Schedulers.boundedElastic());
  }
}
