package cacheservice.spring;

import cacheservice.CacheClient;
import cacheservice.NearCache;
import cacheservice.ReadTime;
import cacheservice.Scope;
import cacheservice.Uncached;
import cacheservice.spring.reads.Reads;
import io.grpc.Context;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.interceptor.ExposeInvocationInterceptor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.cache.Cache;
import org.springframework.cache.interceptor.CacheEvictOperation;
import org.springframework.cache.interceptor.CacheInterceptor;
import org.springframework.cache.interceptor.CacheOperation;
import org.springframework.cache.interceptor.CacheOperationInvocationContext;
import org.springframework.cache.interceptor.CacheOperationInvoker;
import org.springframework.cache.interceptor.CachePutOperation;
import org.springframework.cache.interceptor.CacheResolver;
import org.springframework.cache.interceptor.CacheableOperation;
import org.springframework.context.expression.AnnotatedElementKey;
import org.springframework.core.GenericTypeResolver;
import org.springframework.core.KotlinDetector;
import org.springframework.core.MethodParameter;
import org.springframework.core.ReactiveAdapter;
import org.springframework.core.ReactiveAdapterRegistry;
import org.springframework.core.ResolvableType;
import org.springframework.core.task.TaskDecorator;
import org.springframework.util.ObjectUtils;

/**
 * Runs a {@code @Cacheable} method as the loader of its key, also without {@code sync}.
 *
 * <p>Spring's interceptor calls {@code get}, then the method, and {@code put} only if there is something to store. A
 * cache therefore never learns that a load has failed, and could not end its lease. This subclass takes over the
 * methods whose only operation reads one of our caches. Spring still evaluates their expressions, and handles all
 * other methods, through an {@link OperationCache} for each of their caches.
 */
@SuppressWarnings("serial")
final class LoadingCacheInterceptor extends CacheInterceptor {
  private static final ThreadLocal<SpringsCall> STARTING = new ThreadLocal<>();
  private static final ThreadLocal<Boolean> IS_RESOLVING = ThreadLocal.withInitial(() -> false);

  private final Map<AnnotatedElementKey, ResolvableType> valueTypes = new ConcurrentHashMap<>();
  private final KeyExpressions keys = new KeyExpressions();
  private final ConfigurableListableBeanFactory beans;
  private List<TaskDecorator> decorators;
  private String prefix;
  private volatile boolean started;

  LoadingCacheInterceptor(CacheInterceptor original, ConfigurableListableBeanFactory beans) {
    this.beans = beans;
    setBeanFactory(beans);
    configure(original::getErrorHandler, original::getKeyGenerator, original::getCacheResolver, null);
    setCacheOperationSource(original.getCacheOperationSource());
  }

  @Override
  public void afterSingletonsInstantiated() {
    super.afterSingletonsInstantiated();
    decorators = beans.getBeanProvider(TaskDecorator.class).orderedStream().toList();
    prefix = beans.getBean(CacheserviceProperties.class).prefix();
    keys.addAll(beans, getCacheOperationSource());
    started = true;
  }

  /**
   * A method with a future or a publisher may run in another thread, where aspects must find the invocation too. It runs
   * again for each subscription, and an invocation that proceeds twice would skip the remaining interceptors.
   */
  @Override
  public Object invoke(MethodInvocation invocation) throws Throwable {
    if (!(invocation instanceof ProxyMethodInvocation original)) return super.invoke(invocation);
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
    if (operations == null) return super.execute(invoker, target, method, arguments);
    if (operations.size() == 1
        && operations.iterator().next() instanceof CacheableOperation operation
        && (!KotlinDetector.isSuspendingFunction(method) || operation.isSync() && !suspendsForPublisher(method))) {
      var call = new Operation(getCacheOperationMetadata(operation, method, targetClass), arguments, target);
      if (call.onlyCache() != null) return call.load(invoker, valueType(method, targetClass));
      if (!operation.isSync() && !isAsync(method.getReturnType()) && call.hasOnlyDecorator()) return call.loadDecorated(invoker, valueType(method, targetClass));
    }
    return new SpringsCall(method).execute(invoker, target, method, arguments);
  }

  /** Spring asks for those of a call before it does anything else. */
  @Override
  protected CacheOperationContext getOperationContext(
      CacheOperation operation, Method method, Object[] arguments, Object target, Class<?> targetClass) {
    var context = new Operation(getCacheOperationMetadata(operation, method, targetClass), arguments, target);
    SpringsCall call = STARTING.get();
    if (call != null) {
      context.useViews(valueType(method, targetClass), call.caller);
      call.operations.add(context);
    }
    return context;
  }

  /** Whether this thread looks for the caches of one of our calls, which keeps its tenant by itself. */
  static boolean isResolving() {
    return IS_RESOLVING.get();
  }

  @Override
  protected Collection<? extends Cache> getCaches(CacheOperationInvocationContext<CacheOperation> context, CacheResolver resolver) {
    Boolean outer = IS_RESOLVING.get();
    IS_RESOLVING.set(true);
    try {
      return super.getCaches(context, resolver);
    } finally {
      IS_RESOLVING.set(outer);
    }
  }

  @Override
  protected void doPut(Cache cache, Object key, Object value) {
    change(cache, () -> super.doPut(cache, key, value));
  }

  @Override
  protected void doEvict(Cache cache, Object key, boolean isImmediate) {
    change(cache, () -> super.doEvict(cache, key, isImmediate));
  }

  @Override
  protected void doClear(Cache cache, boolean isImmediate) {
    change(cache, () -> super.doClear(cache, isImmediate));
  }

  /** Passes on an error that the error handler has thrown, also at the end of a Flux. */
  private static void change(Cache cache, Runnable change) {
    try {
      change.run();
    } catch (RuntimeException error) {
      Caller caller = cache instanceof OperationCache view ? view.caller : cache instanceof PinnedCache pinned ? pinned.caller : null;
      if (caller == null || caller.lateError == null) throw error;
      caller.lateError.set(error);
    }
  }

  /** Returns the cache itself unless it is a decorator around one of ours with tenants. */
  private static Cache pinned(Cache cache, Caller caller) {
    CacheClient client = clientBehind(cache);
    if (client == null || client.tenants().isEmpty()) return cache;
    Scope scope = scopeOf(client);
    if (caller != null) caller.carry(scope);
    return PinnedCache.of(cache, scope, caller);
  }

  /** A source may throw where there is no tenant, and a shared cache needs none. */
  static Scope scopeOf(CacheClient client) {
    try {
      return client.scope();
    } catch (RuntimeException hasNone) {
      return client.forTenant(null).scope();
    }
  }

  private static boolean suspendsForPublisher(Method method) {
    return isAsync(new MethodParameter(method, -1).getParameterType());
  }

  private static boolean isAsync(Class<?> declared) {
    return CompletableFuture.class.isAssignableFrom(declared) || ReactiveAdapterRegistry.getSharedInstance().getAdapter(declared) != null;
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

  private static Object wrapping(Callable<?> call) {
    try {
      return call.call();
    } catch (RuntimeException error) {
      throw error;
    } catch (Exception error) {
      throw new CacheOperationInvoker.ThrowableWrapper(error);
    }
  }

  /** Returns null unless the cache is a decorator around one of ours, or is one itself. */
  private static CacheClient clientBehind(Cache cache) {
    try {
      return cache.getNativeCache() instanceof CacheClient client ? client : null;
    } catch (UnsupportedOperationException hasNoNativeCache) {
      return null;
    }
  }

  /** One annotation of one call. */
  private final class Operation extends CacheOperationContext {
    private final CacheOperationMetadata metadata;
    private final Object[] arguments;
    private List<Cache> views;

    Operation(CacheOperationMetadata metadata, Object[] arguments, Object target) {
      super(metadata, arguments, target);
      this.metadata = metadata;
      this.arguments = arguments;
    }

    /** Returns one whose caches and expressions are evaluated anew, in this thread. */
    private Operation again() {
      return new Operation(metadata, arguments, getTarget());
    }

    CacheserviceCache onlyCache() {
      return getCaches().size() == 1 && getCaches().iterator().next() instanceof CacheserviceCache ours ? ours : null;
    }

    boolean hasOnlyDecorator() {
      return getCaches().size() == 1 && clientBehind(getCaches().iterator().next()) != null;
    }

    Object loadDecorated(CacheOperationInvoker invoker, ResolvableType type) {
      if (!isConditionPassing(null)) return bypass(invoker, Uncached.DECLINED);
      Object key = key();
      if (isTaken(key)) return bypass(invoker, Uncached.OTHER_TEMPLATE);
      Cache cache = getCaches().iterator().next(), pinned = pinned(cache, null);
      Object value = wrapping(() -> new DecoratedCall(cache, key, this::canPutToCache, arguments, type)
          .get(() -> doGet(cache, key), () -> ObjectUtils.unwrapOptional(proceed(invoker)), loaded -> doPut(pinned, key, loaded)));
      return asDeclared(value);
    }

    private Object bypass(CacheOperationInvoker invoker, Uncached reason) {
      Object result = invoker.invoke();
      if (result != null) countUncached(reason);
      return result;
    }

    private void countUncached(Uncached reason) {
      for (Cache cache : super.getCaches()) {
        if (clientBehind(cache) instanceof CacheClient client) client.countUncached(keyForReport(cache), reason);
      }
    }

    /** It names only the cache if a decorator may change the key, or a condition keeps the key from being evaluated. */
    private String keyForReport(Cache cache) {
      if (!(cache instanceof CacheserviceCache ours)) return new KeySpelling(prefix, cache.getName()).start();
      try {
        return ours.spellForReport(ours.scope(), again().key());
      } catch (RuntimeException hasNoKey) {
        return ours.prefix();
      }
    }

    /** A load of ours counts this itself. */
    @Override
    protected boolean canPutToCache(Object value) {
      boolean isKept = super.canPutToCache(value);
      if (!isKept && value != null && views != null) countUncached(Uncached.DECLINED);
      return isKept;
    }

    private Object asDeclared(Object value) {
      return getMethod().getReturnType() == Optional.class && !(value instanceof Optional) ? Optional.ofNullable(value) : value;
    }

    private Object key() {
      Object generated = generateKey(null);
      if (generated == null) {
        throw new IllegalArgumentException(
            "the key of " + getOperation() + " is null. If it names a parameter, compile with -parameters");
      }
      return generated;
    }

    @SuppressWarnings("unchecked")
    Object load(CacheOperationInvoker invoker, ResolvableType type) {
      if (!isConditionPassing(null)) return bypass(invoker, Uncached.DECLINED);
      Object generated = key();
      CacheserviceCache cache = onlyCache();
      Scope scope = cache.scope();
      String key = cache.spellForRead(scope, generated);
      var call = new Load.Call(scope, generated, key, type, this::canPutToCache, arguments);
      Function<Transaction, Load> load =
          isTaken(generated)
              ? transaction -> Load.unshared(cache, call, Uncached.OTHER_TEMPLATE)
              : transaction -> Load.of(cache, call, transaction);
      Class<?> declared = getMethod().getReturnType();
      if (declared == CompletableFuture.class) {
        var caller = new Caller(decorators, scope);
        return load.apply(cache.transaction()).getAsync(caller, () -> {
          if (!caller.waits()) requireKey(cache, scope, key);
          return (CompletableFuture<Object>) proceed(invoker);
        });
      }
      // Within Spring's proxies, a suspending function returns a Mono.
      boolean suspends = declared == Object.class && KotlinDetector.isSuspendingFunction(getMethod());
      ReactiveAdapter adapter = suspends ? Publishers.monoAdapter() : ReactiveAdapterRegistry.getSharedInstance().getAdapter(declared);
      if (adapter != null) {
        var caller = suspends ? new Caller(decorators, scope).suspending() : new Caller(decorators, scope);
        return Publishers.load(cache, load, caller, () -> hasKey(cache, scope, key), adapter, () -> {
          requireKey(cache, scope, key);
          return KotlinFlows.forTenant(proceed(invoker), scope, scope::requireCurrent);
        });
      }
      Object value = wrapping(() -> load.apply(cache.transaction()).get(() -> ObjectUtils.unwrapOptional(proceed(invoker))));
      return asDeclared(value);
    }

    private boolean isTaken(Object key) {
      return keys.isTaken(getOperation(), key);
    }

    /** A key that comes out differently here shows that the method would run for somebody else, such as the default tenant. */
    private void requireKey(CacheserviceCache cache, Scope scope, String key) {
      if (hasKey(cache, scope, key)) return;
      throw new IllegalStateException(
          "the key of " + getMethod() + " has changed between the call and the method's turn to run. If it depends on a"
              + " thread-local variable, register that with Micrometer's ContextRegistry, or pass it as an argument");
    }

    private boolean hasKey(CacheserviceCache cache, Scope scope, String key) {
      try {
        Operation here = again();
        return here.getCaches().contains(cache) && Objects.equals(key, cache.spellForRead(scope, here.generateKey(null)));
      } catch (RuntimeException lacksAVariable) {
        return false;
      }
    }

    void useViews(ResolvableType type, Caller caller) {
      views = getCaches().stream().map(cache -> viewOf(cache, type, caller)).toList();
    }

    private Cache viewOf(Cache cache, ResolvableType type, Caller caller) {
      if (cache instanceof CacheserviceCache ours) {
        var view = new OperationCache(ours, type, getOperation() instanceof CacheableOperation, this::isTaken, caller);
        if (caller != null && ours.hasTenants()) caller.carry(view.scope);
        return view;
      }
      return pinned(cache, caller);
    }

    /** A change that is sure to lack its tenant fails before the method, which would leave an old entry behind. */
    void requireTenant() {
      if (getOperation() instanceof CacheableOperation || !getOperation().getCondition().isEmpty()) return;
      ourViews().forEach(view -> view.cache.requireTenant(view.scope));
      for (Cache cache : super.getCaches()) {
        if (PinnedCache.withoutDeferral(cache) instanceof CacheserviceCache ours && ours != cache) ours.requireTenant(ours.scope());
      }
    }

    @Override
    protected Collection<? extends Cache> getCaches() {
      return views != null ? views : super.getCaches();
    }

    Stream<OperationCache> ourViews() {
      return views.stream().filter(OperationCache.class::isInstance).map(OperationCache.class::cast);
    }

    boolean stores() {
      return !(getOperation() instanceof CacheEvictOperation) && ourViews().findAny().isPresent();
    }

    /** A put without a reservation becomes an eviction: if its key is only known afterwards, or an event loop would wait. */
    void reserve(ReadTime since) {
      CacheOperation operation = getOperation();
      boolean isPut = operation instanceof CachePutOperation && !operation.getKey().contains("#result") && !Caller.isEventLoop();
      // A reservation would void the lease of a synchronised method.
      boolean isLoad = operation instanceof CacheableOperation cacheable && !cacheable.isSync();
      if (isLoad && !isConditionPassing(null)) countUncached(Uncached.DECLINED);
      if (!(isPut || isLoad && isConditionPassing(null))) return;
      ourViews().forEach(view -> {
        String key;
        try {
          key = view.cache.spell(view.scope, Objects.requireNonNull(again().generateKey(null)));
        } catch (RuntimeException needsTheMethod) {
          return;
        }
        view.reserve(key, since);
      });
    }
  }

  /** A call whose method Spring runs, between its reads and its changes of the caches. */
  private final class SpringsCall {
    final List<Operation> operations = new ArrayList<>();
    final Caller caller;

    SpringsCall(Method method) {
      boolean isLater = isAsync(method.getReturnType()) || KotlinDetector.isSuspendingFunction(method) && suspendsForPublisher(method);
      caller = isLater ? new Caller(decorators, Scope.PLAIN) : null;
      // Spring collects such a function's Flow in a coroutine of its own, which the tenant cannot follow.
      if (isLater && KotlinDetector.isSuspendingFunction(method)) caller.hasLostTenant = true;
    }

    Object execute(CacheOperationInvoker invoker, Object target, Method method, Object[] arguments) {
      CacheOperationInvoker guarded = () -> caller == null ? run(invoker, arguments) : runForCaller(invoker, arguments);
      SpringsCall outer = STARTING.get();
      STARTING.set(this);
      boolean isOver = true;
      try {
        Object result = LoadingCacheInterceptor.super.execute(guarded, target, method, arguments);
        if (result == null || !isAsync(result.getClass())) return result;
        isOver = false;
        return result instanceof CompletionStage ? result : Publishers.guard(result, method.getReturnType(), caller, views(), storesResult());
      } finally {
        STARTING.set(outer);
        if (isOver) views().forEach(OperationCache::release);
      }
    }

    private Object runForCaller(CacheOperationInvoker invoker, Object[] arguments) {
      Object result = wrapping(() -> caller.call(() -> run(invoker, arguments)));
      if (result == null || result instanceof CompletionStage || !isAsync(result.getClass())) return result;
      result = KotlinFlows.forTenant(result, caller.scope(), () -> caller.hasLostTenant = true);
      boolean isSync = operations.stream().anyMatch(each -> each.getOperation() instanceof CacheableOperation cacheable && cacheable.isSync());
      return isSync || operations.isEmpty() ? result : Publishers.inReactor(result); // With sync, Spring converts it from the declared type.
    }

    private Object run(CacheOperationInvoker invoker, Object[] arguments) {
      operations.forEach(Operation::requireTenant);
      for (Operation operation : operations) {
        if (caller != null && !caller.waits()) {
          operation.ourViews().filter(view -> view.readKey() != null).forEach(view -> operation.requireKey(view.cache, view.scope, view.readKey()));
        }
      }
      if (!storesResult()) return invoker.invoke();
      ReadTime since = Reads.possible().since();
      operations.forEach(operation -> operation.reserve(since));
      Reads reads = Reads.begin(arguments);
      Context withoutCopies = NearCache.bypassedIn(Context.current()), previous = withoutCopies.attach();
      try {
        return invoker.invoke();
      } finally {
        withoutCopies.detach(previous);
        reads.end();
        views().forEach(view -> view.ran(reads));
      }
    }

    /** Such a method is a loader, so an old copy that it reads would become part of a new entry. */
    private boolean storesResult() {
      return operations.stream().anyMatch(Operation::stores);
    }

    private List<OperationCache> views() {
      return operations.stream().flatMap(Operation::ourViews).toList();
    }
  }
}
