package cacheservice.spring;

import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.Predicate;
import org.springframework.cache.Cache;
import org.springframework.cache.Cache.ValueRetrievalException;
import org.springframework.cache.Cache.ValueWrapper;
import org.springframework.core.ResolvableType;

/**
 * One call of a cached method whose cache is a decorator around ours. The decorator may change keys and values, so the
 * call goes through it: first with {@code get}, and after a miss with a loader, as for {@code sync = true}.
 *
 * <p>Nothing has used the decorator's method with a loader so far. Its result is only shared if it arrives at our cache
 * under the same key as the first read. Otherwise the method runs, and is followed by a {@code put}, as in Spring.
 */
final class DecoratedCall {
  private static final ThreadLocal<DecoratedCall> CURRENT = new ThreadLocal<>();

  private final Cache decorator;
  private final Object key;
  private final Predicate<Object> cacheIf;
  private final Object[] arguments;
  private final ResolvableType type;
  private CacheserviceCache readCache;
  private String readKey;
  private boolean isLoading, isShared, hasRun, isKept;

  DecoratedCall(Cache decorator, Object key, Predicate<Object> cacheIf, Object[] arguments, ResolvableType type) {
    this.decorator = decorator;
    this.key = key;
    this.cacheIf = cacheIf;
    this.arguments = arguments;
    this.type = type;
  }

  /** Our cache reports a read. Returns whether a load will follow a miss, and count it. */
  static boolean reads(CacheserviceCache cache, String key) {
    DecoratedCall call = CURRENT.get();
    if (call == null || call.isLoading || call.readCache != null) return false;
    call.readCache = cache;
    call.readKey = key;
    return true;
  }

  /** Our cache reports a load. Returns whether to store its value, once it is known; or null if it must not be shared. */
  static BooleanSupplier loads(CacheserviceCache cache, String key) {
    DecoratedCall call = CURRENT.get();
    if (call == null || !call.isLoading) return () -> true;
    call.isShared = call.readCache == cache && Objects.equals(key, call.readKey);
    return call.isShared ? () -> call.isKept : null;
  }

  /** Returns those of the method whose load our cache has just reported, or null if it is no such method. */
  static Object[] arguments() {
    DecoratedCall call = CURRENT.get();
    return call != null && call.isLoading ? call.arguments : null;
  }

  /** Returns what the method caches whose call is reaching our cache, or NONE if there is no such method. */
  static ResolvableType type() {
    DecoratedCall call = CURRENT.get();
    return call == null ? ResolvableType.NONE : call.type;
  }

  /** {@code read} and {@code put} call the decorator under Spring's error handler. Throws the method's own exception. */
  Object get(Callable<ValueWrapper> read, Callable<Object> method, Consumer<Object> put) throws Exception {
    ValueWrapper found = within(this, read);
    if (found != null) return found.get();
    Object value = readCache == null ? run(method) : load(method);
    if (hasRun && isKept && !isShared) put.accept(value);
    return value;
  }

  private Object load(Callable<Object> method) throws Exception {
    isLoading = true;
    try {
      return within(this, () -> decorator.get(key, () -> run(method)));
    } catch (ValueRetrievalException error) {
      if (error.getCause() instanceof Error cause) throw cause;
      throw error.getCause() instanceof Exception cause ? cause : error;
    } catch (UnsupportedOperationException error) {
      if (hasRun) throw error;
      return run(method);
    }
  }

  private Object run(Callable<Object> method) throws Exception {
    hasRun = true;
    Object value = within(null, method);
    isKept = cacheIf.test(value);
    return value;
  }

  private static <T> T within(DecoratedCall call, Callable<T> work) throws Exception {
    DecoratedCall outer = CURRENT.get();
    CURRENT.set(call);
    try {
      return work.call();
    } finally {
      CURRENT.set(outer);
    }
  }
}
