package cacheservice.spring;

import cacheservice.Scope;
import io.micrometer.context.ContextSnapshotFactory;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BooleanSupplier;
import java.util.function.UnaryOperator;
import org.springframework.context.i18n.LocaleContext;
import org.springframework.context.i18n.LocaleContextHolder;
import org.springframework.core.task.TaskDecorator;
import org.springframework.transaction.support.TransactionSynchronizationManager;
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
  private boolean cannotWait = isEventLoop() || RESUMED.get() != null && RESUMED.get().cannotWait;
  private final LocaleContext locale;
  private final UnaryOperator<Runnable> propagation;
  private Scope scope;
  /** Whether the method must not run for another tenant than that of the scope. */
  private boolean needsTenant = true;
  private Runnable decorated = UNDECORATED;
  /** Takes the error of a change at the end of a Flux, which would not reach the subscriber. Null for other results. */
  volatile AtomicReference<RuntimeException> lateError;
  /** Whether the publisher has run without the tenant of its call, so that its result may be another one's. */
  volatile boolean hasLostTenant;
  /** Whether {@link #thread} has the variables that the decorators would carry over. */
  private BooleanSupplier hasVariables = () -> true;

  /** Must be created in the caller's thread, where the decorators read its variables. */
  Caller(List<TaskDecorator> decorators, Scope scope) {
    this(LocaleContextHolder.getLocaleContext(), MICROMETER ? Micrometer.capture() : UnaryOperator.identity(), scope);
    for (TaskDecorator decorator : decorators) decorated = decorator.decorate(decorated);
  }

  private Caller(LocaleContext locale, UnaryOperator<Runnable> propagation, Scope scope) {
    this.locale = locale;
    this.propagation = propagation;
    this.scope = scope;
  }

  /**
   * For a suspending function, whose thread may be the one that has to resume the load that it would wait for. A thread
   * with a transaction or a session waits all the same, because only that thread can tell what the function may read.
   */
  Caller suspending() {
    cannotWait |= !TransactionSynchronizationManager.isActualTransactionActive() && TransactionSynchronizationManager.getResourceMap().isEmpty();
    return this;
  }

  /** For a call whose caches are only known after it has begun. */
  void carry(Scope scope) {
    this.scope = scope;
  }

  Scope scope() {
    return scope;
  }

  /**
   * Lets this thread, which subscribes to the caller's publisher, wait and run the method in the caller's place.
   * A decorator may clear its variables afterwards, so it is only applied where the subscriber lacks them: in a task of
   * Reactor's schedulers, or if the key or the tenant comes out differently.
   */
  Caller forSubscriber(BooleanSupplier hasSameKey) {
    Scope own = scope.hasTenant() ? scope : scope.here(); // A call without a tenant is not cached, so any may run it.
    if (Thread.currentThread() == thread && own.equals(scope)) return this;
    var subscriber = new Caller(locale, propagation, own);
    subscriber.needsTenant = own.equals(scope);
    subscriber.decorated = decorated;
    boolean hasTenant = own.isCurrent();
    subscriber.hasVariables = () -> decorated == UNDECORATED || hasTenant && !isScheduled() && hasSameKey.getAsBoolean();
    return subscriber;
  }

  /**
   * A publisher has the tenant of its call, so its value must not reach a subscriber that names another one, in its
   * thread or in Reactor's context. The threads of schedulers and event loops belong to nobody.
   */
  void requireSameTenant(Object subscribersContext) {
    if (!scope.hasTenant()) return;
    Scope inThread = scope.here();
    if (inThread.hasTenant() && !inThread.equals(scope) && !isEventLoop() && !isScheduled()) throw otherTenant();
    if (!MICROMETER) return;
    resume(() -> {
      Scope before = scope.here();
      Micrometer.within(subscribersContext, () -> { if (!before.isCurrent() && !scope.isCurrent()) throw otherTenant(); });
    });
  }

  private static IllegalStateException otherTenant() {
    return new IllegalStateException("a cached publisher was made for one tenant, and has a subscriber of another. Call its method within Mono.defer");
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
    var task = new FutureTask<>(() -> {
      if (needsTenant) scope.requireCurrent();
      return method.call();
    });
    // A decorator may clear its variables afterwards, which the caller still needs.
    resume(Thread.currentThread() == thread && hasVariables.getAsBoolean() ? task : () -> decorate(() -> scope.run(task)));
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
      propagation.apply(() -> scope.run(task)).run();
    } finally {
      RESUMED.set(outer);
      if (movesLocale) LocaleContextHolder.setLocaleContext(ownLocale);
    }
  }

  /** A class of its own, because the library may be absent. */
  private static final class Micrometer {
    private static final ContextSnapshotFactory SNAPSHOTS = ContextSnapshotFactory.builder().clearMissing(true).build();
    private static final ContextSnapshotFactory OVERLAYS = ContextSnapshotFactory.builder().build();

    static UnaryOperator<Runnable> capture() {
      return SNAPSHOTS.captureAll()::wrap;
    }

    /** Runs a task with the variables that Reactor's context has values for. */
    static void within(Object context, Runnable task) {
      try (var restored = OVERLAYS.setThreadLocalsFrom(context)) {
        task.run();
      }
    }
  }
}
