package cacheservice.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import cacheservice.CacheClient;
import cacheservice.EntryOptions;
import cacheservice.ValueCodec;
import cacheservice.spring.shop.Shop;
import cacheservice.v1.CacheServiceGrpc;
import cacheservice.v1.GetRequest;
import cacheservice.v1.GetResponse;
import io.micrometer.context.ContextRegistry;
import io.micrometer.core.instrument.binder.MeterBinder;
import io.micrometer.core.instrument.simple.SimpleMeterRegistry;
import java.io.IOException;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.junit.jupiter.api.*;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.interceptor.ExposeInvocationInterceptor;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.interceptor.CacheInterceptor;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.context.i18n.LocaleContextHolder;
import org.springframework.core.task.TaskDecorator;
import org.springframework.dao.DataAccessResourceFailureException;
import org.springframework.dao.EmptyResultDataAccessException;
import org.springframework.dao.QueryTimeoutException;
import org.springframework.http.HttpStatus;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.client.HttpServerErrorException;
import org.springframework.web.reactive.function.client.WebClientResponseException;
import org.springframework.web.server.ResponseStatusException;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;

/** Two applications, each with its own client, stand for two processes. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class CachingTest {
  @EnableCaching
  @Import(Shop.class)
  @ImportAutoConfiguration(CacheserviceAutoConfiguration.class)
  static class Application {
    @Bean
    TaskDecorator tenants() {
      return task -> {
        String tenant = TENANT.get();
        return () -> {
          TENANT.set(tenant);
          task.run();
          TENANT.remove();
        };
      };
    }
  }

  static final ThreadLocal<String> TENANT = new ThreadLocal<>();

  enum Style {
    PLAIN, SYNC, OPTIONAL, FUTURE, MONO,
    /** Spring runs this one, without a lease. */
    TWO_ANNOTATIONS;

    String call(Shop shop, Object id, Callable<String> query) throws Exception {
      try {
        return switch (this) {
          case PLAIN -> shop.plain(id, query);
          case SYNC -> shop.sync(id, query);
          case OPTIONAL -> shop.optional(id, query).orElse(null);
          case FUTURE -> shop.future(id, query).get();
          case MONO -> shop.mono(id, Mono.fromCallable(query)).toFuture().get();
          case TWO_ANNOTATIONS -> shop.twoAnnotations(id, query).get();
        };
      } catch (ExecutionException error) {
        throw (Exception) error.getCause();
      }
    }
  }

  static final Callable<String> NO_QUERY = () -> { throw new IllegalStateException("the value was not cached"); };
  static ConfigurableApplicationContext first, second;
  static Shop shop, other;
  final UUID id = UUID.randomUUID();

  static ConfigurableApplicationContext start(String... properties) {
    return new SpringApplicationBuilder(Application.class)
        .web(WebApplicationType.NONE)
        .properties("cacheservice.addresses=" + Node.SHARED.address, "cacheservice.timeout=30s", "spring.main.banner-mode=off")
        .properties("cacheservice.time-to-live=1h", "cacheservice.caches.brief.time-to-live=1ms")
        .properties(properties)
        .run();
  }

  @BeforeAll
  static void startBoth() {
    shop = (first = start()).getBean(Shop.class);
    other = (second = start()).getBean(Shop.class);
  }

  @AfterAll
  static void stop() {
    first.close();
    second.close();
  }

  static Cache cache(String name) {
    return first.getBean(CacheManager.class).getCache(name);
  }

  /** Starts eight callers in the two applications, and returns once they all wait for something. */
  private List<FutureTask<String>> crowd(Style style, Callable<String> query) {
    var calls = new ArrayList<FutureTask<String>>();
    for (int i = 0; i < 8; i++) {
      Shop target = i % 2 == 0 ? shop : other;
      calls.add(new FutureTask<>(() -> style.call(target, id, query)));
    }
    var threads = calls.stream().map(Thread::new).peek(Thread::start).toList();
    await().until(() -> threads.stream().allMatch(thread -> thread.getState() == Thread.State.WAITING || !thread.isAlive()));
    return calls;
  }

  @ParameterizedTest
  @EnumSource(names = "TWO_ANNOTATIONS", mode = EnumSource.Mode.EXCLUDE)
  void aMissCausesOneQuery(Style style) throws Exception {
    var queries = new AtomicInteger();
    var row = new CompletableFuture<String>();
    var calls = crowd(style, () -> { queries.incrementAndGet(); return row.get(); });
    row.complete("tea");
    for (var call : calls) assertThat(call.get()).isEqualTo("tea");
    assertThat(queries).hasValue(1);
  }

  @ParameterizedTest
  @EnumSource
  void theOthersGoOnWhenTheMethodThrows(Style style) throws Exception {
    var calls = new ArrayList<FutureTask<String>>();
    var error = new IOException("the query has failed");
    assertThatThrownBy(() -> style.call(shop, id, () -> { calls.addAll(crowd(style, () -> "tea")); throw error; })).isSameAs(error);
    for (var call : calls) assertThat(call.get()).isEqualTo("tea");
  }

  @ParameterizedTest
  @EnumSource(names = {"SYNC", "TWO_ANNOTATIONS"}, mode = EnumSource.Mode.EXCLUDE)
  void theOthersGoOnWhenUnlessHolds(Style style) throws Exception {
    var calls = new ArrayList<FutureTask<String>>();
    assertThat(style.call(shop, id, () -> { calls.addAll(crowd(style, () -> "tea")); return "secret"; })).isEqualTo("secret");
    for (var call : calls) assertThat(call.get()).isEqualTo("tea");
  }

  @ParameterizedTest
  @EnumSource
  void aLoadDoesNotUndoAnEviction(Style style) throws Exception {
    style.call(shop, id, () -> { other.evict(id); return "old"; });
    assertThat(style.call(shop, id, () -> "new")).isEqualTo("new");
  }

  @ParameterizedTest
  @EnumSource
  void nullIsCached(Style style) throws Exception {
    assertThat(style.call(shop, id, () -> null)).isNull();
    assertThat(style.call(other, id, NO_QUERY)).isNull();
    assertThat(cache("products").get(id).get()).isNull();
  }

  @ParameterizedTest
  @EnumSource
  void aMethodRunsInItsCallersThread(Style style) throws Exception {
    Thread caller = Thread.currentThread();
    assertThat(style.call(shop, id, () -> "" + (Thread.currentThread() == caller))).isEqualTo("true");
  }

  @Test
  void aFutureThatWasCompleteIsReturnedComplete() {
    for (int i = 0; i < 2; i++) assertThat(shop.future(id, () -> "tea")).isCompletedWithValue("tea");
  }

  @Test
  void aThreadDoesNotHangOnAFutureThatItHasYetToComplete() throws Exception {
    var row = new CompletableFuture<String>();
    var calls = List.of(shop.later(id, row), shop.later(id, row));
    row.complete("tea");
    for (var call : calls) assertThat(call.get()).isEqualTo("tea");
    assertThat(other.plain(id, NO_QUERY)).isEqualTo("tea");
  }

  @Test
  void anInterruptedCallerStopsWaiting() throws Exception {
    var row = new CompletableFuture<String>();
    other.later(id, row);
    Thread.currentThread().interrupt();
    assertThat(shop.future(id, NO_QUERY)).isCompletedExceptionally();
    assertThat(Thread.interrupted()).isTrue();
    row.cancel(false);
    assertThat(shop.plain(id, () -> "tea")).isEqualTo("tea");
  }

  static <T> T onEventLoop(Callable<T> call) {
    var loop = Schedulers.newSingle("loop", true);
    return Mono.fromCallable(call).subscribeOn(loop).doFinally(signal -> loop.dispose()).block();
  }

  @Test
  void anEventLoopDoesNotWaitAndItsMethodGetsWhatCanBeCarried() throws Exception {
    var user = new ThreadLocal<String>();
    ContextRegistry.getInstance().registerThreadLocalAccessor("user", user);
    Callable<String> query = () -> TENANT.get() + " " + user.get() + " " + LocaleContextHolder.getLocale();
    var row = new CompletableFuture<String>();
    other.later(id, row);
    var calls = onEventLoop(() -> {
      TENANT.set("acme");
      user.set("ada");
      LocaleContextHolder.setLocale(Locale.KOREAN);
      return List.of(
          shop.future(id, query).thenApply(value -> user.get().equals("ada") ? value : "the next step has no user"),
          shop.mono(UUID.randomUUID(), Mono.fromCallable(query)).toFuture(),
          shop.twoAnnotations(UUID.randomUUID(), query));
    });
    row.cancel(false);
    for (var call : calls) assertThat(call.get()).isEqualTo("acme ada ko");
  }

  @Test
  void aPublisherStaysInTheThreadOfItsSubscriberDespiteADecorator() {
    Mono<String> where = Mono.fromCallable(() -> TENANT.get() + " " + Thread.currentThread().getName());
    TENANT.set("acme");
    Mono<String> blocked = shop.mono(id, where), scheduled = shop.mono(UUID.randomUUID(), where), keyed = shop.byVariable(id, TENANT);
    TENANT.remove();
    assertThat(TransactionTest.<String>elsewhere(() -> {
      Thread.currentThread().setName("subscriber");
      TENANT.set("acme");
      return blocked.block() + " keeps " + TENANT.get();
    })).isEqualTo("acme subscriber keeps acme");
    assertThat(scheduled.subscribeOn(Schedulers.boundedElastic()).block()).startsWith("acme boundedElastic");
    assertThat(TransactionTest.<String>elsewhere(keyed::block)).isEqualTo("acme");
  }

  @Test
  void aMethodDoesNotRunWhereItsKeyWouldBeAnother() {
    var tenant = ThreadLocal.withInitial(() -> "default");
    Callable<Mono<String>> call = () -> {
      tenant.set("acme");
      return shop.byVariable(id, tenant);
    };
    assertThatThrownBy(() -> onEventLoop(() -> call.call().toFuture()).get()).hasMessageContaining("ContextRegistry");
    assertThatThrownBy(() -> call.call().subscribeOn(Schedulers.boundedElastic()).block()).hasMessageContaining("ContextRegistry");
    assertThat(shop.byVariable(id, tenant).block()).isEqualTo("acme");
  }

  @Test
  void aMethodsResultExpiresUnlessZeroIsSet() throws Exception {
    try (var application = new SpringApplicationBuilder(Application.class).web(WebApplicationType.NONE)
        .run("--cacheservice.addresses=" + Node.SHARED.address, "--cacheservice.timeout=30s", "--spring.main.banner-mode=off",
            "--cacheservice.prefix=" + id, "--cacheservice.caches.brief.time-to-live=0")) {
      Shop plain = application.getBean(Shop.class);
      plain.plain(1, () -> "loaded");
      plain.twoCaches(2, () -> "loaded");
      plain.put(3, "put");
      plain.brief(4, () -> "for ever");
      var stub = CacheServiceGrpc.newBlockingStub(application.getBean(CacheClient.class).channel());
      Function<String, GetResponse> entry = key -> stub.get(GetRequest.newBuilder().setKey(id + "/" + key).build());
      for (int n = 1; n <= 3; n++) assertThat(entry.apply("products:" + n).getTtlSeconds()).isBetween(43_200.0, 172_800.0);
      assertThat(entry.apply("brief:4")).matches(found -> found.getVersion() > 0 && found.getTtlSeconds() == 0);
    }
  }

  @Test
  void aPublisherLoadsForEachSubscriberWithItsContext() {
    Mono<String> tenant = shop.mono(id, Mono.deferContextual(context -> Mono.just(context.get("tenant"))));
    assertThat(tenant.contextWrite(context -> context.put("tenant", "a")).block()).isEqualTo("a");
    shop.evict(id);
    assertThat(tenant.contextWrite(context -> context.put("tenant", "b")).block()).isEqualTo("b");
    shop.evict(id);
    assertThat(shop.flux(id, Flux.just("a", "b")).collectList().block()).containsExactly("a", "b");
    assertThat(other.flux(id, Flux.empty()).collectList().block()).containsExactly("a", "b");
  }

  @Test
  void conditionsAndNestedCallsWorkAsInSpring() throws Exception {
    shop.plain("never", () -> "old");
    assertThat(shop.plain("never", () -> "new")).isEqualTo("new");
    assertThat(shop.plain(id, () -> shop.sync(id, () -> "inner"))).isEqualTo("inner");
    assertThat(other.plain(id, NO_QUERY)).isEqualTo("inner");
    shop.evict(id);
    Mono<String> inner = shop.mono(id, Mono.just("inner")).subscribeOn(Schedulers.parallel());
    assertThat(shop.mono(id, inner).block()).isEqualTo("inner");
  }

  @Test
  void directCallsHoldNoLease() throws Exception {
    Cache cache = cache("products");
    assertThat(cache.get(id)).isNull();
    assertThat(other.plain(id, () -> "tea")).isEqualTo("tea");
    assertThat(cache.putIfAbsent(id, "coffee").get()).isEqualTo("tea");
    assertThat(cache.retrieve(id, () -> CompletableFuture.completedFuture("coffee")).get()).isEqualTo("tea");
    assertThat(cache.evictIfPresent(id)).isTrue();
    assertThatThrownBy(() -> cache.get(id, NO_QUERY)).isInstanceOf(Cache.ValueRetrievalException.class);
    assertThat(cache.putIfAbsent(id, "coffee")).isNull();
    assertThat(cache.get(id, String.class)).isEqualTo("coffee");
  }

  @Test
  void clearingACacheLeavesTheOthers() throws Exception {
    try (var billing = start("cacheservice.prefix=billing")) {
      shop.twoCaches(id, () -> "tea");
      assertThat(billing.getBean(Shop.class).plain(id, () -> "invoice")).isEqualTo("invoice");
      other.clear();
      assertThat(cache("products").get(id)).isNull();
      assertThat(shop.twoCaches(id, NO_QUERY)).isEqualTo("tea");
      assertThat(billing.getBean(Shop.class).plain(id, NO_QUERY)).isEqualTo("invoice");
    }
  }

  @Test
  void anUndecodableEntryIsAMissAndOthersCanDeleteById() throws Exception {
    var client = second.getBean(CacheClient.class);
    client.set("products:42", "{}", EntryOptions.of(ValueCodec.text()));
    assertThat(cache("products").get(42)).isNull();
    assertThat(shop.plain(42L, () -> "tea")).isEqualTo("tea");
    assertThat(shop.plain(42L, NO_QUERY)).isEqualTo("tea");
    client.delete("products:42");
    shop.put(42, 7);
    assertThat(shop.plain(42L, () -> "coffee")).isEqualTo("coffee");
  }

  @Test
  void anEntryOfAnotherTypeIsAMissForAMethodWithSeveralCaches() throws Exception {
    shop.put(id, 7);
    assertThat(shop.twoCaches(id, () -> "tea")).isEqualTo("tea");
    assertThat(other.twoCaches(id, NO_QUERY)).isEqualTo("tea");
  }

  @Test
  void laterInterceptorsRunInEachLoadAndFindTheirInvocation() {
    var checks = new AtomicInteger();
    var proxy = new ProxyFactory(new Shop());
    proxy.addAdvisor(ExposeInvocationInterceptor.ADVISOR);
    proxy.addAdvice(first.getBean(CacheInterceptor.class));
    proxy.addAdvice((MethodInterceptor) invocation -> {
      checks.incrementAndGet();
      return Mono.error(new IOException(ExposeInvocationInterceptor.currentInvocation().getMethod().getName()));
    });
    Mono<String> call = ((Shop) proxy.getProxy()).mono(id, Mono.just("tea"));
    assertThatThrownBy(call.retry(1)::block).hasRootCauseMessage("mono");
    assertThat(checks).hasValue(2);
  }

  @Test
  void aValueThatCannotBeStoredRemovesTheOldOne() throws Exception {
    shop.put(id, "old");
    assertThat(other.plain(id, NO_QUERY)).isEqualTo("old");
    shop.put(id, Thread.currentThread());
    assertThat(cache("products").get(id)).isNull();
  }

  @ResponseStatus(HttpStatus.FORBIDDEN)
  static class Forbidden extends RuntimeException {
    Forbidden(Throwable cause) { super(cause); }
  }

  @Test
  void anOldValueAnswersOnlyOutages() throws Exception {
    var timeout = new QueryTimeoutException("");
    var outages =
        List.of(timeout, new DataAccessResourceFailureException(""), new ResponseStatusException(HttpStatus.BAD_GATEWAY),
            new HttpServerErrorException(HttpStatus.BAD_GATEWAY), WebClientResponseException.create(429, "", null, null, null));
    var others =
        List.of(new EmptyResultDataAccessException("", 1, timeout), new ResponseStatusException(HttpStatus.NOT_FOUND, "", timeout),
            new Forbidden(timeout), new IllegalStateException());
    for (RuntimeException error : Stream.concat(outages.stream(), others.stream()).toList()) {
      UUID key = UUID.randomUUID();
      shop.brief(key, () -> "old");
      await().pollInterval(Duration.ofMillis(5)).until(() -> cache("brief").get(key) == null);
      Callable<String> call = () -> shop.brief(key, () -> { throw error; });
      if (outages.contains(error)) assertThat(call.call()).isEqualTo("old");
      else assertThatThrownBy(call::call).isSameAs(error);
    }
  }

  @Test
  void anOutageFailsNothingAndLosesNoEviction() throws Exception {
    UUID replaced = UUID.randomUUID();
    try (var application = start("cacheservice.timeout=500ms")) {
      var registry = new SimpleMeterRegistry();
      application.getBean(MeterBinder.class).bindTo(registry);
      Shop cutOff = application.getBean(Shop.class);
      shop.put(id, "old");
      shop.put(replaced, "old");
      shop.twoCaches("cleared", () -> "old");
      Node.SHARED.command("pause");
      try {
        for (Style style : Style.values()) assertThat(style.call(cutOff, id, () -> "loaded")).isEqualTo("loaded");
        assertThat(cutOff.twoCaches("other", () -> "loaded")).isEqualTo("loaded");
        assertThat(application.getBean(CacheClient.class).isAvailable()).isFalse();
        cutOff.evict(id);
        cutOff.put(replaced, "new");
        application.getBean(CacheManager.class).getCache("products::b").clear();
        assertThat(registry.get("cacheservice.evictions.pending").gauge().value()).isGreaterThanOrEqualTo(3);
      } finally {
        Node.SHARED.command("resume");
      }
      await().atMost(Duration.ofSeconds(40)).until(() ->
          cache("products").get(id) == null && cache("products").get(replaced) == null && cache("products::b").get("cleared") == null);
    }
  }

  @Test
  void anEntryIsAMissWhileItsEvictionWaits() throws Exception {
    try (var application = start("cacheservice.timeout=500ms")) {
      Shop cutOff = application.getBean(Shop.class);
      var products = (CacheserviceCache) application.getBean(CacheManager.class).getCache("products");
      shop.put(id, "old");
      synchronized (products.client.removals()) { // This holds up the retries.
        Node.SHARED.command("pause");
        try {
          await().atMost(Duration.ofSeconds(40)).until(() -> products.get("other") == null && !products.client.isAvailable());
          cutOff.evict(id);
        } finally {
          Node.SHARED.command("resume");
        }
        await().atMost(Duration.ofSeconds(40)).until(() -> products.get("other") == null && products.client.isAvailable());
        for (Style style : Style.values()) assertThat(style.call(cutOff, id, () -> "new")).isEqualTo("new");
        assertThat(products.get(id)).isNull();
      }
    }
  }

  @Test
  void cachesThatAreNamedLaterHaveMetrics() {
    var registry = new SimpleMeterRegistry();
    first.getBean(MeterBinder.class).bindTo(registry);
    for (int i = 0; i < 3; i++) cache("late").get(id, () -> "tea");
    cache("late").evict(id);
    assertThat(registry.get("cache.gets").tags("cache", "late", "result", "hit").functionCounter().count()).isEqualTo(2);
    assertThat(registry.get("cache.gets").tags("cache", "late", "result", "miss").functionCounter().count()).isEqualTo(1);
    assertThat(registry.get("cache.puts").tags("name", "late", "cache.manager", "cacheManager").functionCounter().count()).isEqualTo(1);
    assertThat(registry.get("cache.removals").tags("cache", "late").functionCounter().count()).isEqualTo(1);
  }

  @Test
  void removalsAreAGaugeBesideThoseOfJCache() {
    var registry = new SimpleMeterRegistry();
    registry.gauge("cache.removals", 0);
    first.getBean(MeterBinder.class).bindTo(registry);
    cache("gauged").evict(id);
    assertThat(registry.get("cache.removals").tags("cache", "gauged").gauge().value()).isEqualTo(1);
  }
}
