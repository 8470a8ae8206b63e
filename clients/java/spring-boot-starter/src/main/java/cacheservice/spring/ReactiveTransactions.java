package cacheservice.spring;

import java.lang.reflect.Field;
import org.springframework.core.Ordered;
import org.springframework.transaction.reactive.TransactionContext;
import org.springframework.transaction.reactive.TransactionSynchronization;
import org.springframework.transaction.reactive.TransactionSynchronizationManager;
import org.springframework.util.ReflectionUtils;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;
import reactor.util.context.ContextView;

/** Follows a transaction in a subscriber's context, as that of R2DBC. */
final class ReactiveTransactions implements TransactionSynchronization, Ordered {
  private final TransactionContext context;
  private final Transaction transaction;

  private ReactiveTransactions(TransactionContext context, Evictions evictions) {
    this.context = context;
    transaction = new Transaction(evictions, reads -> reads.add(context));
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
