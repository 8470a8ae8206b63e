package cacheservice.spring;

import cacheservice.Scope;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.util.concurrent.Callable;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.springframework.cache.Cache;

/**
 * Keeps a decorator around one of our caches with the tenant of a call. Spring changes a cache in whichever thread
 * completes the method's future or publisher, and that may have another tenant.
 */
final class PinnedCache {
  private static final ThreadLocal<Scope> PINNED = new ThreadLocal<>();

  private PinnedCache() {}

  /** Returns null unless this thread is within a call of a pinned cache. */
  static Scope scope() {
    return PINNED.get();
  }

  /** Calls with a loader are left alone: they begin in the caller's thread, and the loader may call other caches. */
  static Cache of(Cache decorator, Scope scope) {
    return (Cache) Proxy.newProxyInstance(Cache.class.getClassLoader(), new Class<?>[] {Cache.class}, (proxy, method, arguments) -> {
      boolean loads = Stream.of(method.getParameterTypes()).anyMatch(type -> type == Callable.class || type == Supplier.class);
      Scope outer = PINNED.get();
      PINNED.set(loads ? outer : scope);
      try {
        return method.invoke(decorator, arguments);
      } catch (InvocationTargetException error) {
        throw error.getCause();
      } finally {
        PINNED.set(outer);
      }
    });
  }
}
