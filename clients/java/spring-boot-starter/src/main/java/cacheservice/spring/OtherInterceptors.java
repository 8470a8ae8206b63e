package cacheservice.spring;

import cacheservice.Scope;
import java.lang.reflect.AccessibleObject;
import java.lang.reflect.Method;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.BiConsumer;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.support.AbstractBeanFactoryPointcutAdvisor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.cache.interceptor.CacheErrorHandler;
import org.springframework.cache.interceptor.CacheInterceptor;
import org.springframework.cache.jcache.interceptor.BeanFactoryJCacheOperationSourceAdvisor;
import org.springframework.cache.transaction.TransactionAwareCacheManagerProxy;
import org.springframework.core.ReactiveAdapter;
import org.springframework.core.ReactiveAdapterRegistry;

/**
 * Wraps the beans that change caches without our interceptor, so that a change has the tenant of
 * its call, and its failure reaches the caller.
 */
final class OtherInterceptors implements BeanPostProcessor {
  private static final Call PLAIN = new Call(null, null);
  private static final ThreadLocal<Call> STARTING = ThreadLocal.withInitial(() -> PLAIN);

  /**
   * A call of the application's own CacheInterceptor.
   *
   * @param caller null unless the method returns a Flux or the like
   */
  record Call(CacheInterceptor interceptor, Caller caller) {
    /** After an exception at the end of a Flux, Spring would leave its subscriber waiting. */
    void change(Runnable change, BiConsumer<CacheErrorHandler, RuntimeException> handle) {
      try {
        change.run();
      } catch (RuntimeException error) {
        if (caller == null || caller.lateError == null) {
          throw error;
        }
        try {
          handle.accept(interceptor.getErrorHandler(), error);
        } catch (RuntimeException unhandled) {
          caller.lateError.set(unhandled);
        }
      }
    }
  }

  private final List<CacheserviceCacheManager> managers = new CopyOnWriteArrayList<>();

  /** Returns the call whose caches this thread is resolving. */
  static Call starting() {
    return STARTING.get();
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    if (bean instanceof CacheserviceCacheManager manager && manager.client.tenants().isPresent()) {
      managers.add(manager);
    } else if (bean.getClass() == TransactionAwareCacheManagerProxy.class) {
      return PinnedCache.keepingTenants((TransactionAwareCacheManagerProxy) bean);
    } else if (bean instanceof AbstractBeanFactoryPointcutAdvisor advisor
        && bean.getClass().getName().startsWith("org.springframework.cache.")
        && advisor.getAdviceBeanName() == null
        && advisor.getAdvice() instanceof MethodInterceptor advice) {
      if (advisor instanceof BeanFactoryJCacheOperationSourceAdvisor) {
        advisor.setAdvice((MethodInterceptor) invocation -> invokeForTenant(advice, invocation));
      } else if (advice instanceof CacheInterceptor own
          && !(own instanceof LoadingCacheInterceptor)) {
        advisor.setAdvice((MethodInterceptor) invocation -> invokeWithLateError(own, invocation));
      }
    }
    return bean;
  }

  private Object invokeWithLateError(CacheInterceptor interceptor, MethodInvocation invocation)
      throws Throwable {
    if (managers.isEmpty()) {
      return interceptor.invoke(invocation);
    }
    Class<?> declared = invocation.getMethod().getReturnType();
    ReactiveAdapter adapter = ReactiveAdapterRegistry.getSharedInstance().getAdapter(declared);
    Caller caller =
        adapter != null && adapter.isMultiValue() ? new Caller(List.of(), Scope.PLAIN) : null;
    Call outer = STARTING.get();
    STARTING.set(new Call(interceptor, caller));
    try {
      Object result = interceptor.invoke(invocation);
      return caller == null || result == null
          ? result
          : Publishers.guard(result, declared, caller, List.of(), false);
    } finally {
      STARTING.set(outer);
    }
  }

  /** JCache's interceptor looks for the cache of a put or a removal only after the method. */
  private Object invokeForTenant(MethodInterceptor interceptor, MethodInvocation invocation)
      throws Throwable {
    if (managers.size() != 1) { // A pin holds for all caches, whose tenants could then differ.
      return interceptor.invoke(invocation);
    }
    Scope outer = PinnedCache.scope();
    Scope scope = LoadingCacheInterceptor.scopeOf(managers.getFirst().client);
    try {
      return interceptor.invoke(new PinningAfterwards(invocation, scope));
    } finally {
      PinnedCache.pin(outer);
    }
  }

  private record PinningAfterwards(MethodInvocation target, Scope scope)
      implements MethodInvocation {
    @Override
    public Object proceed() throws Throwable {
      try {
        return target.proceed();
      } finally {
        PinnedCache.pin(scope);
      }
    }

    @Override
    public Method getMethod() {
      return target.getMethod();
    }

    @Override
    public Object[] getArguments() {
      return target.getArguments();
    }

    @Override
    public Object getThis() {
      return target.getThis();
    }

    @Override
    public AccessibleObject getStaticPart() {
      return target.getStaticPart();
    }
  }
}
