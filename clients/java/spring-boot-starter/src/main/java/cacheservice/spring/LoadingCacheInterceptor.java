package cacheservice.spring;

import io.grpc.Context;
import java.lang.reflect.Method;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Predicate;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.interceptor.ExposeInvocationInterceptor;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.cache.Cache;
import org.springframework.cache.interceptor.CacheInterceptor;
import org.springframework.cache.interceptor.CacheOperation;
import org.springframework.cache.interceptor.CacheOperationInvoker;
import org.springframework.cache.interceptor.CacheableOperation;
import org.springframework.context.expression.AnnotatedElementKey;
import org.springframework.core.GenericTypeResolver;
import org.springframework.core.KotlinDetector;
import org.springframework.core.ReactiveAdapter;
import org.springframework.core.ReactiveAdapterRegistry;
import org.springframework.core.ResolvableType;
import org.springframework.core.task.TaskDecorator;
import org.springframework.util.ObjectUtils;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;

/**
 * Runs a {@code @Cacheable} method as the loader of its key, also without {@code sync}.
 *
 * <p>Spring's interceptor calls {@code get}, then the method, and {@code put} only if there is something to store. A
 * cache therefore never learns that a load has failed, and could not end its lease. This subclass takes over the
 * methods whose only operation reads one of our caches. Spring still evaluates their expressions, and handles all
 * other methods.
 */
@SuppressWarnings("serial")
final class LoadingCacheInterceptor extends CacheInterceptor {
  private final Map<AnnotatedElementKey, ResolvableType> valueTypes = new ConcurrentHashMap<>();
  private final BeanFactory beans;
  private List<TaskDecorator> decorators;
  private volatile boolean started;

  LoadingCacheInterceptor(CacheInterceptor original, BeanFactory beans) {
    this.beans = beans;
    setBeanFactory(beans);
    configure(original::getErrorHandler, original::getKeyGenerator, original::getCacheResolver, null);
    setCacheOperationSource(original.getCacheOperationSource());
  }

  @Override
  public void afterSingletonsInstantiated() {
    super.afterSingletonsInstantiated();
    decorators = beans.getBeanProvider(TaskDecorator.class).orderedStream().toList();
    started = true;
  }

  /**
   * A method with a future or a publisher runs in another thread, where aspects must find the invocation too. It runs
   * again for each subscription, and an invocation that proceeds twice would skip the remaining interceptors.
   */
  @Override
  public Object invoke(MethodInvocation invocation) throws Throwable {
    if (!(invocation instanceof ProxyMethodInvocation original) || KotlinDetector.isSuspendingFunction(invocation.getMethod())) {
      return super.invoke(invocation);
    }
    CacheOperationInvoker invoker =
        () -> {
          try {
            return ExposeInvocationInterceptor.INSTANCE.invoke(original.invocableClone());
          } catch (Throwable error) {
            throw new CacheOperationInvoker.ThrowableWrapper(error);
          }
        };
    try {
      return execute(invoker, invocation.getThis(), invocation.getMethod(), invocation.getArguments());
    } catch (CacheOperationInvoker.ThrowableWrapper wrapper) {
      throw wrapper.getOriginal();
    }
  }

  @Override
  protected Object execute(CacheOperationInvoker invoker, Object target, Method method, Object[] arguments) {
    Class<?> targetClass = AopProxyUtils.ultimateTargetClass(target);
    var operations = started ? getCacheOperationSource().getCacheOperations(method, targetClass) : null;
    if (operations != null
        && operations.size() == 1
        && operations.iterator().next() instanceof CacheableOperation operation
        && !KotlinDetector.isSuspendingFunction(method)) {
      var call = new Call(getCacheOperationMetadata(operation, method, targetClass), arguments, target);
      if (call.cache != null) return call.run(invoker, valueType(method, targetClass));
    }
    return super.execute(invoker, target, method, arguments);
  }

  /** The methods that Spring handles must not get an entry of another type either. */
  @Override
  protected CacheOperationContext getOperationContext(
      CacheOperation operation, Method method, Object[] arguments, Object target, Class<?> targetClass) {
    if (!(operation instanceof CacheableOperation)) {
      return super.getOperationContext(operation, method, arguments, target, targetClass);
    }
    ResolvableType type = valueType(method, targetClass);
    return new CacheOperationContext(getCacheOperationMetadata(operation, method, targetClass), arguments, target) {
      @Override
      protected Collection<? extends Cache> getCaches() {
        return super.getCaches().stream()
            .map(cache -> cache instanceof CacheserviceCache ours ? ours.expecting(type) : cache)
            .toList();
      }
    };
  }

  /** Returns the type of what is cached, which is the content of an Optional, a future or a publisher. */
  private ResolvableType valueType(Method method, Class<?> targetClass) {
    return valueTypes.computeIfAbsent(
        new AnnotatedElementKey(method, targetClass),
        key -> {
          var type = ResolvableType.forType(GenericTypeResolver.resolveType(method.getGenericReturnType(), targetClass));
          Class<?> declared = method.getReturnType();
          ReactiveAdapter adapter = ReactiveAdapterRegistry.getSharedInstance().getAdapter(declared);
          if (adapter != null && adapter.isMultiValue()) return ResolvableType.forClassWithGenerics(List.class, type.getGeneric());
          return adapter != null || declared == Optional.class || declared == CompletableFuture.class ? type.getGeneric() : type;
        });
  }

  /** Throws the method's own exception, by which the client decides whether an old value may replace it. */
  private static Object proceed(CacheOperationInvoker invoker) throws Exception {
    try {
      return invoker.invoke();
    } catch (CacheOperationInvoker.ThrowableWrapper wrapper) {
      if (wrapper.getOriginal() instanceof Error error) throw error;
      throw wrapper.getOriginal() instanceof Exception error ? error : wrapper;
    }
  }

  private final class Call extends CacheOperationContext {
    final CacheserviceCache cache;

    Call(CacheOperationMetadata metadata, Object[] arguments, Object target) {
      super(metadata, arguments, target);
      cache = getCaches().size() == 1 && getCaches().iterator().next() instanceof CacheserviceCache ours ? ours : null;
    }

    @SuppressWarnings("unchecked")
    Object run(CacheOperationInvoker invoker, ResolvableType type) {
      if (!isConditionPassing(null)) return invoker.invoke();
      Object key = generateKey(null);
      if (key == null) {
        throw new IllegalArgumentException(
            "the key of " + getOperation() + " is null. If it names a parameter, compile with -parameters");
      }
      Class<?> declared = getMethod().getReturnType();
      if (declared == CompletableFuture.class) {
        var method = new CallersThread(invoker, decorators);
        return cache.loadAsync(
            cache.spell(key), type, this::canPutToCache, () -> (CompletableFuture<Object>) proceed(method));
      }
      ReactiveAdapter adapter = ReactiveAdapterRegistry.getSharedInstance().getAdapter(declared);
      if (adapter != null) {
        var method = new CallersThread(invoker, decorators);
        return Reactive.load(cache, cache.spell(key), type, this::canPutToCache, adapter, method);
      }
      boolean optional = declared == Optional.class;
      try {
        Object value =
            cache.load(cache.spell(key), type, this::canPutToCache, () -> ObjectUtils.unwrapOptional(proceed(invoker)));
        return optional && !(value instanceof Optional) ? Optional.ofNullable(value) : value;
      } catch (RuntimeException error) {
        throw error;
      } catch (Exception error) {
        throw new CacheOperationInvoker.ThrowableWrapper(error);
      }
    }
  }

  /** A class of its own, because Reactor may be absent. */
  private static final class Reactive {
    /** Each subscription reads the cache, and the method runs with its subscriber's context. */
    static Object load(
        CacheserviceCache cache, String key, ResolvableType type, Predicate<Object> cacheIf,
        ReactiveAdapter adapter, CacheOperationInvoker invoker) {
      Flux<Object> method = Mono.fromCallable(() -> proceed(invoker)).flatMapMany(adapter::toPublisher);
      boolean many = adapter.isMultiValue();
      Mono<Object> loader = many ? method.collectList().cast(Object.class) : method.singleOrEmpty();
      // The client recognises a nested load by gRPC's context, which Reactor would not carry to other threads.
      Mono<Object> value =
          Mono.deferContextual(subscriber -> {
            Context enclosing = subscriber.getOrDefault(Reactive.class, Context.current());
            Context previous = enclosing.attach();
            try {
              return Mono.fromFuture(cache.loadAsync(key, type, cacheIf, () ->
                  loader.contextWrite(own -> own.putAll(subscriber).put(Reactive.class, Context.current())).toFuture()));
            } finally {
              enclosing.detach(previous);
            }
          });
      return adapter.fromPublisher(many ? value.flatMapIterable(list -> (List<?>) list) : value);
    }
  }
}
