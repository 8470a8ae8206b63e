package cacheservice.spring;

import io.micrometer.context.ContextSnapshotFactory;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.function.BooleanSupplier;
import java.util.function.UnaryOperator;
import org.springframework.context.i18n.LocaleContext;
import org.springframework.context.i18n.LocaleContextHolder;
import org.springframework.core.task.TaskDecorator;
import org.springframework.util.ClassUtils;

/**
 * The thread that has asked for a future or a publisher. It waits for the cache, so that the method finds its
 * thread-local variables. An event loop cannot wait, so other threads go on with what can be carried over.
 */
final class Caller {
  private static final boolean MICROMETER =
      ClassUtils.isPresent("io.micrometer.context.ContextSnapshotFactory", Caller.class.getClassLoader());
  /** By name, because Reactor may be absent, and Netty shaded. */
  private static final ClassValue<Boolean> IS_EVENT_LOOP =
      new ClassValue<>() {
        @Override
        protected Boolean computeValue(Class<?> type) {
          if (type.getName().endsWith("netty.util.concurrent.FastThreadLocalThread")) return true;
          return type != Thread.class && get(type.getSuperclass())
              || ClassUtils.getAllInterfacesForClassAsSet(type).stream()
                  .anyMatch(each -> each.getName().equals("reactor.core.scheduler.NonBlocking"));
        }
      };
  /** The caller for which this thread goes on. */
  private static final ThreadLocal<Caller> RESUMED = new ThreadLocal<>();
  private static final ThreadLocal<Runnable> TASK = new ThreadLocal<>();
  private static final Runnable UNDECORATED = () -> TASK.get().run();

  private final Thread thread = Thread.currentThread();
  /** So does the thread that goes on for an event loop, or there would be one for each of its requests. */
  private final boolean cannotWait = isEventLoop() || RESUMED.get() != null && RESUMED.get().cannotWait;
  private final LocaleContext locale;
  private final UnaryOperator<Runnable> propagation;
  private Runnable decorated = UNDECORATED;
  /** Whether {@link #thread} has the variables that the decorators would carry over. */
  private BooleanSupplier hasVariables = () -> true;

  /** Must be created in the caller's thread, where the decorators read its variables. */
  Caller(List<TaskDecorator> decorators) {
    this(LocaleContextHolder.getLocaleContext(), MICROMETER ? Micrometer.capture() : UnaryOperator.identity());
    for (TaskDecorator decorator : decorators) decorated = decorator.decorate(decorated);
  }

  private Caller(LocaleContext locale, UnaryOperator<Runnable> propagation) {
    this.locale = locale;
    this.propagation = propagation;
  }

  /**
   * Lets this thread, which subscribes to the caller's publisher, wait and run the method in the caller's place.
   * A decorator may clear its variables afterwards, so it is only applied where the subscriber lacks them: in a task of
   * Reactor's schedulers, or if the key comes out differently.
   */
  Caller forSubscriber(BooleanSupplier hasSameKey) {
    if (Thread.currentThread() == thread) return this;
    var subscriber = new Caller(locale, propagation);
    subscriber.decorated = decorated;
    subscriber.hasVariables = () -> decorated == UNDECORATED || !isScheduled() && hasSameKey.getAsBoolean();
    return subscriber;
  }

  private static boolean isScheduled() {
    return StackWalker.getInstance().walk(frames -> frames.anyMatch(frame -> frame.getClassName().startsWith("reactor.core.scheduler.")));
  }

  static boolean isEventLoop() {
    return IS_EVENT_LOOP.get(Thread.currentThread().getClass());
  }

  /** Whether this is the caller's thread, and it may block. */
  boolean waits() {
    return !cannotWait && Thread.currentThread() == thread;
  }

  /** Runs the method in this thread, with as much of the caller's as possible. */
  <T> T call(Callable<T> method) throws Exception {
    // The task keeps the method's exception from the decorators, which may swallow it.
    var task = new FutureTask<>(method);
    // A decorator may clear its variables afterwards, which the caller still needs.
    resume(Thread.currentThread() == thread && hasVariables.getAsBoolean() ? task : () -> decorate(task));
    if (!task.isDone()) throw new IllegalStateException("a TaskDecorator has not run the cached method");
    try {
      return task.get();
    } catch (ExecutionException error) {
      if (error.getCause() instanceof Error cause) throw cause;
      throw (Exception) error.getCause();
    }
  }

  private void decorate(Runnable task) {
    TASK.set(task);
    try {
      decorated.run();
    } finally {
      TASK.remove();
    }
  }

  /** Returns a future with the same outcome. What is chained to it has the caller's context. */
  <T> CompletableFuture<T> follow(CompletableFuture<T> source) {
    if (source.isDone()) return source;
    var result = new CompletableFuture<T>();
    source.whenComplete((value, error) -> resume(() -> {
      if (error == null) result.complete(value);
      else result.completeExceptionally(error);
    }));
    result.whenComplete((value, error) -> source.cancel(false));
    return result;
  }

  private void resume(Runnable task) {
    LocaleContext ownLocale = LocaleContextHolder.getLocaleContext();
    Caller outer = RESUMED.get();
    boolean movesLocale = ownLocale != locale;
    if (movesLocale) LocaleContextHolder.setLocaleContext(locale);
    RESUMED.set(this);
    try {
      propagation.apply(task).run();
    } finally {
      RESUMED.set(outer);
      if (movesLocale) LocaleContextHolder.setLocaleContext(ownLocale);
    }
  }

  /** A class of its own, because the library may be absent. */
  private static final class Micrometer {
    private static final ContextSnapshotFactory SNAPSHOTS = ContextSnapshotFactory.builder().clearMissing(true).build();

    static UnaryOperator<Runnable> capture() {
      return SNAPSHOTS.captureAll()::wrap;
    }
  }
}
