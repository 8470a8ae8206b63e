package cacheservice.spring;

import java.util.List;
import java.util.function.Supplier;
import org.springframework.cache.interceptor.CacheOperationInvoker;
import org.springframework.context.i18n.LocaleContext;
import org.springframework.context.i18n.LocaleContextHolder;
import org.springframework.core.task.TaskDecorator;

/** Gives a method that runs in another thread its caller's locale, and what the application carries to its tasks. */
final class CallersThread implements CacheOperationInvoker {
  private static final ThreadLocal<Supplier<Object>> OUTCOME = new ThreadLocal<>();

  private final Thread caller = Thread.currentThread();
  private final LocaleContext locale = LocaleContextHolder.getLocaleContext();
  private final CacheOperationInvoker method;
  private Runnable task = this::run;

  /** Must be created in the caller's thread, where the decorators read its variables. */
  CallersThread(CacheOperationInvoker method, List<TaskDecorator> decorators) {
    this.method = method;
    for (TaskDecorator decorator : decorators) task = decorator.decorate(task);
  }

  @Override
  public Object invoke() {
    // A decorator may clear its variables afterwards, which the caller still needs.
    if (Thread.currentThread() == caller) return method.invoke();
    LocaleContext own = LocaleContextHolder.getLocaleContext();
    LocaleContextHolder.setLocaleContext(locale);
    try {
      task.run();
      return OUTCOME.get().get();
    } finally {
      OUTCOME.remove();
      LocaleContextHolder.setLocaleContext(own);
    }
  }

  /** Keeps the method's exception from the decorators, which may swallow it. */
  private void run() {
    try {
      Object result = method.invoke();
      OUTCOME.set(() -> result);
    } catch (RuntimeException error) {
      OUTCOME.set(() -> { throw error; });
    }
  }
}
