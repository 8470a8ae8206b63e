package cacheservice.spring;

import cacheservice.Scope;
import cacheservice.Uncached;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.cache.transaction.TransactionAwareCacheDecorator;
import org.springframework.cache.transaction.TransactionAwareCacheManagerProxy;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Keeps one of our caches, or a decorator around it, with the tenant of a call. Spring changes a
 * cache after the method, in whichever thread completes its future or publisher, or after a commit.
 * There may be another tenant by then.
 */
class PinnedCache implements Cache {
  private static final ThreadLocal<Scope> PINNED = new ThreadLocal<>();
  private static final StackWalker STACK = StackWalker.getInstance();

  /** Null unless the method returns a future or a publisher. */
  final Caller caller;

  private final Cache target;
  private final Scope scope;

  private PinnedCache(Cache target, Scope scope, Caller caller) {
    this.target = target;
    this.scope = scope;
    this.caller = caller;
  }

  /** Returns null unless this thread is within a call of a pinned cache. */
  static Scope scope() {
    return PINNED.get();
  }

  /** Pins all caches in this thread, or none if the scope is null. */
  static void pin(Scope scope) {
    PINNED.set(scope);
  }

  /** Returns a proxy whose caches note the tenant of a change before they put it off. */
  static CacheManager keepingTenants(TransactionAwareCacheManagerProxy proxy) {
    return new TransactionAwareCacheManagerProxy(proxy) {
      @Override
      public Cache getCache(String name) {
        Cache cache = proxy.getCache(name);
        if (cache == null
            || !(withoutDeferral(cache) instanceof CacheserviceCache ours)
            || !ours.hasTenants()) {
          return cache;
        }
        return !LoadingCacheInterceptor.isResolving() && isResolving()
            ? new TransactionAwareCacheDecorator(forOtherInterceptor(ours))
            : new Deferring(ours);
      }
    };
  }

  private static final class Deferring extends TransactionAwareCacheDecorator {
    private final CacheserviceCache ours;

    Deferring(CacheserviceCache ours) {
      super(ours);
      this.ours = ours;
    }

    private Cache forThisCall() {
      Scope scope = ours.scope();
      ours.requireTenant(scope);
      return new TransactionAwareCacheDecorator(new PinnedCache(ours, scope, null));
    }

    @Override
    public void put(Object key, Object value) {
      forThisCall().put(key, value);
    }

    @Override
    public void evict(Object key) {
      forThisCall().evict(key);
    }

    @Override
    public void clear() {
      forThisCall().clear();
    }
  }

  /** What Spring's decorator puts off until the commit has the tenant too. */
  static Cache of(Cache decorator, Scope scope, Caller caller) {
    Cache inner = withoutDeferral(decorator);
    Cache target =
        inner == decorator ? decorator : new TransactionAwareCacheDecorator(of(inner, scope, null));
    return new PinnedCache(target, scope, caller);
  }

  static Cache withoutDeferral(Cache cache) {
    return cache.getClass() == TransactionAwareCacheDecorator.class || cache instanceof Deferring
        ? ((TransactionAwareCacheDecorator) cache).getTargetCache()
        : cache;
  }

  /**
   * Whether this thread runs a change that was put off until a commit, by a call whose tenant is
   * unknown.
   */
  static boolean isDeferredWithoutPin() {
    String deferred = TransactionAwareCacheDecorator.class.getName() + "$";
    return scope() == null
        && TransactionSynchronizationManager.isSynchronizationActive()
        && STACK.walk(
            frames -> frames.anyMatch(frame -> frame.getClassName().startsWith(deferred)));
  }

  /**
   * For an interceptor that is not ours, which resolves a call's caches as it begins. Nothing has
   * checked for whom its publisher runs, so a result that arrives with another tenant is not
   * stored.
   */
  static Cache forOtherInterceptor(CacheserviceCache cache) {
    Scope scope = cache.scope();
    OtherInterceptors.Call call = OtherInterceptors.starting();
    return new PinnedCache(cache, scope, null) {
      @Override
      public void put(Object key, Object value) {
        call.change(
            () -> putIfCurrent(key, value),
            (handler, error) -> handler.handleCachePutError(error, this, key, value));
      }

      private void putIfCurrent(Object key, Object value) {
        if (scope.isCurrent()) {
          super.put(key, value);
        } else {
          super.evict(key);
          cache.countUncached(cache.spell(scope, key), value, Uncached.NO_TENANT);
        }
      }

      @Override
      public void evict(Object key) {
        call.change(
            () -> super.evict(key),
            (handler, error) -> handler.handleCacheEvictError(error, this, key));
      }

      @Override
      public void clear() {
        call.change(super::clear, (handler, error) -> handler.handleCacheClearError(error, this));
      }
    };
  }

  /**
   * Whether Spring's own resolver asks the manager for the cache of one call, so that nobody keeps
   * the answer.
   */
  static boolean isResolving() {
    var callers =
        STACK.walk(
            frames -> frames.skip(2).limit(2).map(StackWalker.StackFrame::getClassName).toList());
    return callers.size() == 2
        && callers.getFirst().equals("org.springframework.cache.interceptor.AbstractCacheResolver")
        && callers.getLast().startsWith("org.springframework.cache.");
  }

  private <T> T call(Supplier<T> call) {
    Scope outer = PINNED.get();
    PINNED.set(scope);
    try {
      return call.get();
    } finally {
      PINNED.set(outer);
    }
  }

  private void run(Runnable change) {
    call(() -> {
      change.run();
      return null;
    });
  }

  @Override
  public String getName() {
    return target.getName();
  }

  @Override
  public Object getNativeCache() {
    return target.getNativeCache();
  }

  @Override
  public ValueWrapper get(Object key) {
    return call(() -> target.get(key));
  }

  @Override
  public <T> T get(Object key, Class<T> type) {
    return call(() -> target.get(key, type));
  }

  /**
   * A call with a loader is left alone: it begins in the caller's thread, and the loader may call
   * other caches.
   */
  @Override
  public <T> T get(Object key, Callable<T> loader) {
    return target.get(key, loader);
  }

  @Override
  public <T> CompletableFuture<T> retrieve(Object key, Supplier<CompletableFuture<T>> loader) {
    return target.retrieve(key, loader);
  }

  @Override
  public CompletableFuture<?> retrieve(Object key) {
    return call(() -> target.retrieve(key));
  }

  @Override
  public void put(Object key, Object value) {
    if (caller != null && caller.hasLostTenant) {
      evict(key);
    } else {
      run(() -> target.put(key, value));
    }
  }

  @Override
  public ValueWrapper putIfAbsent(Object key, Object value) {
    return call(() -> target.putIfAbsent(key, value));
  }

  @Override
  public void evict(Object key) {
    run(() -> target.evict(key));
  }

  @Override
  public boolean evictIfPresent(Object key) {
    return call(() -> target.evictIfPresent(key));
  }

  @Override
  public void clear() {
    run(target::clear);
  }

  @Override
  public boolean invalidate() {
    return call(target::invalidate);
  }
}
