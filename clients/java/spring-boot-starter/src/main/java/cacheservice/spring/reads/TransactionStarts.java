package cacheservice.spring.reads;

import cacheservice.ReadTime;
import com.google.common.collect.MapMaker;
import java.lang.management.ManagementFactory;
import java.util.ArrayList;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.transaction.ConfigurableTransactionManager;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.reactive.GenericReactiveTransaction;
import org.springframework.transaction.support.ResourceHolder;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ReflectionUtils;

/** Dates the transactions of the application's managers, for those whose statements are unseen. */
final class TransactionStarts implements BeanPostProcessor, TransactionExecutionListener {
  /** By a transaction that is beginning, or by the resource of a reactive one. */
  private static final Map<Object, ReadTime> STARTS = new MapMaker().weakKeys().makeMap();

  /** As a synchronization, it is suspended and resumed with its transaction. */
  private record Start(ReadTime time) implements TransactionSynchronization {}

  /** A class of its own, because few applications need it, and the management API loads slowly. */
  private static final class Process {
    static final ReadTime START =
        new ReadTime(
            System.nanoTime()
                - TimeUnit.MILLISECONDS.toNanos(ManagementFactory.getRuntimeMXBean().getUptime()));
  }

  /** Returns when this thread's transaction began, at the latest. */
  static ReadTime ofThread() {
    if (TransactionSynchronizationManager.isSynchronizationActive()) {
      for (var each : TransactionSynchronizationManager.getSynchronizations()) {
        if (each instanceof Start(var time)) {
          return time;
        }
      }
    }
    return ofProcess();
  }

  static ReadTime ofReactive(Object resource) {
    return STARTS.get(resource) instanceof ReadTime time ? time : ofProcess();
  }

  /** Stands in for a start that was not seen. */
  static ReadTime ofProcess() {
    return Process.START;
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    if (bean instanceof ConfigurableTransactionManager manager
        && !manager.getTransactionExecutionListeners().contains(this)) {
      // The application may have set a list that cannot be changed.
      var listeners = new ArrayList<>(manager.getTransactionExecutionListeners());
      listeners.add(this);
      manager.setTransactionExecutionListeners(listeners);
    }
    return bean;
  }

  @Override
  public void beforeBegin(TransactionExecution transaction) {
    if (transaction.isNewTransaction() && !transaction.isNested()) {
      STARTS.put(transaction, ReadTime.now());
    }
  }

  @Override
  public void afterBegin(TransactionExecution transaction, Throwable failure) {
    ReadTime time = STARTS.remove(transaction);
    if (time == null || failure != null) {
      return;
    }
    if (transaction instanceof GenericReactiveTransaction reactive) {
      dateResources(reactive.getTransaction(), time);
    } else if (TransactionSynchronizationManager.isSynchronizationActive()) {
      TransactionSynchronizationManager.registerSynchronization(new Start(time));
    }
  }

  /** A listener does not get the subscriber's context, but both have the connection's holder. */
  private static void dateResources(Object transaction, ReadTime time) {
    ReflectionUtils.doWithFields(
        transaction.getClass(),
        field -> {
          if (field.get(transaction) instanceof ResourceHolder holder) {
            STARTS.put(holder, time);
          }
        },
        field ->
            ResourceHolder.class.isAssignableFrom(field.getType()) && field.trySetAccessible());
  }
}
