package cacheservice.spring;

import cacheservice.NearCache;
import io.grpc.Context;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BooleanSupplier;
import java.util.function.Function;
import org.reactivestreams.Publisher;
import org.springframework.core.ReactiveAdapter;
import org.springframework.core.ReactiveAdapterRegistry;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import reactor.util.context.ContextView;

/** Caches the methods that return a publisher. It is a class of its own, because Reactor may be absent. */
final class Publishers {
  private Publishers() {}

  static ReactiveAdapter monoAdapter() {
    return ReactiveAdapterRegistry.getSharedInstance().getAdapter(Mono.class);
  }

  /** Each subscription reads the cache, and the method runs with its subscriber's context. */
  static Object load(
      CacheserviceCache cache, Function<Transaction, Load> load, Caller caller, BooleanSupplier hasSameKey,
      ReactiveAdapter adapter, Callable<Object> method) {
    Flux<Object> elements = Mono.fromCallable(method).flatMapMany(adapter::toPublisher);
    boolean many = adapter.isMultiValue();
    Mono<Object> loader = many ? elements.collectList().cast(Object.class) : elements.singleOrEmpty();
    // The client recognises a nested load by gRPC's context, which Reactor would not carry to other threads.
    Mono<Object> value =
        Mono.deferContextual(subscriber -> {
          caller.requireSameTenant(subscriber);
          Transaction reactive = ReactiveTransactions.current(subscriber, cache.evictions);
          Context enclosing = subscriber.getOrDefault(Publishers.class, Context.current());
          if (subscriber.hasKey(NearCache.class)) enclosing = NearCache.bypassedIn(enclosing);
          Context previous = enclosing.attach();
          try {
            return Mono.fromFuture(load.apply(reactive != null ? reactive : cache.transaction()).getAsync(caller.forSubscriber(hasSameKey), () ->
                loader.contextWrite(own -> own.putAll(subscriber).put(Publishers.class, Context.current())).toFuture()));
          } finally {
            enclosing.detach(previous);
          }
        });
    return adapter.fromPublisher(many ? value.flatMapIterable(list -> (List<?>) list) : value);
  }

  /**
   * Completes what Spring has made of a method's publisher, whatever its type, such as Kotlin's Flow.
   *
   * @param caller null for a suspending function with a single value, which is subscribed to at once
   */
  static Object guard(Object result, Class<?> declared, Caller caller, List<OperationCache> views, boolean isStored) {
    Object guarded = inReactor(result);
    if (guarded instanceof Flux<?> flux) guarded = withLateError(flux, caller);
    guarded = inTransactionOfSubscriber(isStored ? withoutCopies(guarded) : guarded, views);
    if (caller != null) guarded = forTenantOf(caller, guarded);
    var adapters = ReactiveAdapterRegistry.getSharedInstance();
    return (adapters.getAdapter(declared) instanceof ReactiveAdapter own ? own : adapters.getAdapter(result.getClass())).fromPublisher((Publisher<?>) guarded);
  }

  /** Returns a publisher of any type as a Flux or a Mono, to which Spring casts it after a miss. */
  static Object inReactor(Object result) {
    ReactiveAdapter adapter = ReactiveAdapterRegistry.getSharedInstance().getAdapter(result.getClass());
    return adapter.isMultiValue() ? Flux.from(adapter.toPublisher(result)) : Mono.from(adapter.toPublisher(result));
  }

  /** Spring changes the caches in a subscriber of its own, which completes just before the application's. */
  private static <T> Flux<T> withLateError(Flux<T> flux, Caller caller) {
    if (caller == null) return flux;
    var error = new AtomicReference<RuntimeException>();
    caller.lateError = error;
    return flux.concatWith(Mono.defer(() -> error.getAndSet(null) instanceof RuntimeException failure ? Mono.error(failure) : Mono.empty()));
  }

  /** Begins each subscription for the caller's tenant. */
  private static Object forTenantOf(Caller caller, Object result) {
    if (!caller.scope().hasTenant()) return result;
    if (result instanceof Mono<?> mono) return Mono.deferContextual(subscriber -> Mono.fromDirect(checked(caller, subscriber, mono)));
    return result instanceof Flux<?> flux ? Flux.deferContextual(subscriber -> checked(caller, subscriber, flux)) : result;
  }

  private static <T> Publisher<T> checked(Caller caller, ContextView context, Publisher<T> publisher) {
    caller.requireSameTenant(context);
    return subscriber -> caller.scope().run(() -> {
      if (!caller.scope().isCurrent()) caller.hasLostTenant = true;
      publisher.subscribe(subscriber);
    });
  }

  /** Keeps the cached publishers within this one from using the near cache. */
  private static Object withoutCopies(Object result) {
    if (result instanceof Mono<?> mono) return mono.contextWrite(own -> own.put(NearCache.class, false));
    return result instanceof Flux<?> flux ? flux.contextWrite(own -> own.put(NearCache.class, false)) : result;
  }

  /** Spring changes the caches when a publisher completes, but does not tell them its subscriber's transaction. */
  private static Object inTransactionOfSubscriber(Object result, List<OperationCache> views) {
    if (views.isEmpty()) return result;
    if (result instanceof Mono<?> mono) return Mono.deferContextual(subscriber -> subscribed(mono, subscriber, views));
    if (result instanceof Flux<?> flux) return Flux.deferContextual(subscriber -> subscribed(flux, subscriber, views));
    return result;
  }

  private static <T> T subscribed(T publisher, ContextView subscriber, List<OperationCache> views) {
    views.forEach(view -> view.subscribedIn(ReactiveTransactions.current(subscriber, view.cache.evictions)));
    return publisher;
  }
}
