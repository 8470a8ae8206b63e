package cacheservice.spring;

import static cacheservice.spring.TenantsBeanTest.TENANT;
import static cacheservice.spring.TenantsBeanTest.TENANTS;
import static cacheservice.spring.TenantsBeanTest.as;
import static java.util.concurrent.Executors.callable;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.spring.TenantsBeanTest.Decorated;
import cacheservice.spring.TenantsBeanTest.Later;
import cacheservice.spring.TenantsBeanTest.Variable;
import cacheservice.spring.shop.Shop;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;
import kotlin.coroutines.Continuation;
import kotlinx.coroutines.Dispatchers;
import kotlinx.coroutines.flow.Flow;
import kotlinx.coroutines.reactive.ReactiveFlowKt;
import kotlinx.coroutines.reactor.MonoKt;
import org.aopalliance.intercept.MethodInterceptor;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.support.AbstractBeanFactoryPointcutAdvisor;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.AnnotationCacheOperationSource;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.CachePut;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.interceptor.BeanFactoryCacheOperationSourceAdvisor;
import org.springframework.cache.interceptor.CacheInterceptor;
import org.springframework.cache.interceptor.LoggingCacheErrorHandler;
import org.springframework.cache.jcache.interceptor.BeanFactoryJCacheOperationSourceAdvisor;
import org.springframework.cache.transaction.TransactionAwareCacheDecorator;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.transaction.support.TransactionTemplate;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;

/** A change is for the tenant with which its call began, and without one it is an error. */
@Timeout(value = 120, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class TenantOfCallTest {
  static class Methods {
    @Cacheable(cacheNames = "products", key = "#id")
    public Flow<String> flow(Object id, Flux<String> rows) {
      return ReactiveFlowKt.asFlow(rows);
    }

    @Cacheable(
        cacheNames = {"products", "other"},
        key = "#id")
    public Flow<String> flowOfTwoCaches(Object id, Flux<String> rows) {
      return flow(id, rows);
    }

    @CachePut(cacheNames = "products", key = "#id")
    public Flow<String> putFlow(Object id, Flux<String> rows) {
      return flow(id, rows);
    }

    @CacheEvict(cacheNames = "products", key = "#id")
    public void evict(Object id, Runnable body) {
      body.run();
    }

    @CacheEvict(cacheNames = "products", key = "#id", condition = "true")
    public Flux<String> evictFlux(Object id, Flux<String> rows) {
      return rows;
    }

    @CacheEvict(cacheNames = "products", allEntries = true, condition = "true")
    public Flow<String> clearFlow(Flux<String> rows) {
      return ReactiveFlowKt.asFlow(rows);
    }

    @CacheEvict(cacheNames = "products", key = "#id", condition = "true")
    public CompletableFuture<String> evictFuture(Object id) {
      return CompletableFuture.completedFuture("done");
    }
  }

  static class Suspending {
    @CachePut(cacheNames = "products", key = "#p0")
    public Object put(Object id, Continuation<? super String> continuation) {
      throw new AssertionError("an interceptor stands for this body");
    }

    @CacheEvict(cacheNames = "products", key = "#p0", condition = "true")
    public Object evict(Object id, Continuation<? super String> continuation) {
      throw new AssertionError("an interceptor stands for this body");
    }
  }

  /** Without Kotlin's metadata, only the return type can tell that it has many values. */
  static class SuspendingForFlow {
    @CachePut(cacheNames = "products", key = "#p0")
    public Flux<String> put(Object id, Continuation<?> continuation) {
      throw new AssertionError("an interceptor stands for this body");
    }
  }

  static ConfigurableApplicationContext plain;
  static ConfigurableApplicationContext decorated;
  static TransactionTemplate transactions;
  final UUID id = UUID.randomUUID();

  @BeforeAll
  static void start() {
    plain = TenantsBeanTest.start(Variable.class, Methods.class);
    decorated = TenantsBeanTest.start(Variable.class, Methods.class, Decorated.class);
    transactions =
        new TransactionTemplate(TransactionTest.asBean(decorated, new TransactionTest.Opaque()));
  }

  @AfterAll
  static void stop() {
    plain.close();
    decorated.close();
  }

  static Cache products(ConfigurableApplicationContext application) {
    return application.getBean(CacheManager.class).getCache("products");
  }

  void fill() {
    TENANTS.forEach(tenant -> as(tenant, callable(() -> products(plain).put(id, tenant))));
  }

  /** Returns what is stored for the two tenants, with "-" for nothing. */
  String stored() {
    return TENANTS.stream()
        .map(tenant -> as(tenant, () -> products(plain).get(id)))
        .map(found -> found == null ? "-" : "" + found.get())
        .collect(Collectors.joining(" "));
  }

  static String becomeGlobex() {
    TENANT.set("globex");
    return "row";
  }

  static List<String> collect(Flow<String> flow) {
    return Flux.from(ReactiveFlowKt.asPublisher(flow)).collectList().block();
  }

  @Test
  void methodsThatChangeTheTenantStayWithTheirCallers() {
    for (var application : List.of(plain, decorated)) {
      Shop shop = application.getBean(Shop.class);
      fill();
      as("acme", () -> shop.update(id, TenantOfCallTest::becomeGlobex));
      assertThat(stored()).isEqualTo("row globex");
      as(
          "acme",
          callable(
              () -> application.getBean(Methods.class).evict(id, TenantOfCallTest::becomeGlobex)));
      assertThat(stored()).isEqualTo("- globex");
      as("acme", () -> shop.twoCaches(id, TenantOfCallTest::becomeGlobex));
      assertThat(stored()).isEqualTo("row globex");
      as("acme", callable(application.getBean(CacheManager.class).getCache("products::b")::clear));
    }
  }

  @Test
  void whatDecoratorsPutOffUntilTheCommitKeepsItsTenantOrIsNotStored() {
    Shop shop = decorated.getBean(Shop.class);
    fill();
    TENANT.set("globex");
    transactions.executeWithoutResult(_ -> as("acme", callable(() -> shop.evict(id))));
    assertThat(stored()).isEqualTo("- globex");
    transactions.executeWithoutResult(_ -> as("acme", () -> shop.put(id, "put")));
    assertThat(stored()).isEqualTo("put globex");
    transactions.executeWithoutResult(
        _ -> as("acme", callable(() -> products(decorated).put(id, "direct"))));
    assertThat(stored()).isEqualTo("direct globex");
    Cache kept = products(decorated);
    for (Runnable deletion : List.<Runnable>of(() -> kept.evict(id), kept::clear)) {
      fill();
      transactions.executeWithoutResult(_ -> as("acme", callable(deletion)));
      assertThat(stored()).isEqualTo("- globex");
    }
    Cache withoutBean = new TransactionAwareCacheDecorator(products(plain));
    transactions.executeWithoutResult(
        _ -> as("acme", callable(() -> withoutBean.put(id, "direct"))));
    assertThat(stored()).doesNotContain("direct");
  }

  @Test
  void flowsAreStoredOnlyForTheirCallers() {
    for (var application : List.of(plain, decorated)) {
      Methods methods = application.getBean(Methods.class);
      Flux<String> rows = Flux.defer(() -> Flux.just("of " + TENANT.get()));
      var key = UUID.randomUUID();
      for (var flow :
          as(
              "acme",
              () ->
                  List.of(
                      methods.flow(key, rows),
                      methods.flowOfTwoCaches(key, rows),
                      methods.putFlow(key, rows)))) {
        assertThatThrownBy(() -> as("globex", () -> collect(flow)))
            .hasMessageContaining("subscriber of another");
        assertThat(collect(flow)).containsExactly("of acme");
      }
      assertThat(as("globex", () -> products(plain).get(key))).isNull();
    }
  }

  @Test
  void publishersThatTheTenantCannotFollowAreNotStored() {
    try (var application =
        TenantsBeanTest.start(TenantsBeanTest.Function.class, Methods.class, Decorated.class)) {
      Flux<String> rows = Flux.defer(() -> Flux.just("of " + TENANT.get()));
      fill();
      collect(as("acme", () -> application.getBean(Methods.class).putFlow(id, rows)));
      assertThat(stored()).isEqualTo("- globex");
      as("acme", () -> application.getBean(Shop.class).updateMono(id, rows.next())).block();
      assertThat(stored()).isEqualTo("- globex");
    }
  }

  @Test
  void suspendingFunctionsThatResumeWithAnotherTenantStayWithTheirCallers() {
    for (var application : List.of(plain, decorated)) {
      fill();
      var row = new CompletableFuture<String>();
      Suspending functions = suspending(application, Mono.fromFuture(row));
      var call =
          as(
              "acme",
              () ->
                  MonoKt.<String>mono(
                          Dispatchers.getUnconfined(), (_, next) -> functions.put(id, next))
                      .toFuture());
      as("globex", () -> row.complete("row"));
      call.join();
      assertThat(stored()).isEqualTo("row globex");
    }
  }

  private static Suspending suspending(
      ConfigurableApplicationContext application, Mono<String> body) {
    var factory = new ProxyFactory(new Suspending());
    factory.addAdvice(application.getBean(CacheInterceptor.class));
    factory.addAdvice((MethodInterceptor) _ -> body);
    return (Suspending) factory.getProxy();
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void anotherInterceptorStoresOnlyWhileTheTenantIsItsCallers(boolean isDecorated) {
    var interceptor = new CacheInterceptor();
    interceptor.setCacheOperationSource(new AnnotationCacheOperationSource());
    interceptor.setCacheManager((isDecorated ? decorated : plain).getBean(CacheManager.class));
    interceptor.afterSingletonsInstantiated();
    var factory = new ProxyFactory(new Later());
    factory.addAdvice(interceptor);
    var later = (Later) factory.getProxy();
    fill();
    var row = new CompletableFuture<String>();
    var eviction = as("acme", () -> later.evict(id, row));
    as("globex", () -> row.complete("row"));
    eviction.join();
    assertThat(stored()).isEqualTo("- globex");
    for (String completer : List.of("globex", "acme")) {
      var next = new CompletableFuture<String>();
      var load = as("acme", () -> later.find(id, next));
      as(completer, () -> next.complete("row"));
      load.join();
      assertThat(stored()).isEqualTo(completer.equals("acme") ? "row globex" : "- globex");
    }
  }

  @Test
  void flowsOfSuspendingFunctionsAreNotStored() {
    var factory = new ProxyFactory(new SuspendingForFlow());
    factory.addAdvice(plain.getBean(CacheInterceptor.class));
    factory.addAdvice((MethodInterceptor) _ -> Flux.just("row"));
    var functions = (SuspendingForFlow) factory.getProxy();
    fill();
    Flux<String> rows =
        as(
            "acme",
            () ->
                MonoKt.<Flux<String>>mono(
                        Dispatchers.getUnconfined(), (_, next) -> functions.put(id, next))
                    .block());
    assertThat(rows.blockLast()).isEqualTo("row");
    assertThat(stored()).isEqualTo("- globex");
  }

  /** Applies the advice that the advisor has once it is a bean. */
  private static Methods advised(
      AbstractBeanFactoryPointcutAdvisor advisor, MethodInterceptor advice) {
    advisor.setAdvice(advice);
    plain.getBeanFactory().initializeBean(advisor, "advisor");
    var factory = new ProxyFactory(new Methods());
    factory.addAdvice(advisor.getAdvice());
    return (Methods) factory.getProxy();
  }

  @Test
  void jcacheRemovesForTheTenantWithWhichTheMethodBegan() {
    // It does what JCache's does. That API on the class path would change all other tests' beans.
    MethodInterceptor removing =
        invocation -> {
          invocation.proceed();
          products(plain).evict(id);
          return null;
        };
    Methods methods = advised(new BeanFactoryJCacheOperationSourceAdvisor(), removing);
    fill();
    as("acme", callable(() -> methods.evict(id, TenantOfCallTest::becomeGlobex)));
    assertThat(stored()).isEqualTo("- globex");
  }

  @Test
  void failedEvictionsOfAnotherInterceptorReachItsHandlerAndTheSubscriber() {
    var interceptor = new CacheInterceptor();
    interceptor.setCacheOperationSource(new AnnotationCacheOperationSource());
    interceptor.setCacheManager(plain.getBean(CacheManager.class));
    interceptor.afterSingletonsInstantiated();
    Methods methods = advised(new BeanFactoryCacheOperationSourceAdvisor(), interceptor);
    Flux<String> rows = Flux.just("row");
    assertThatThrownBy(() -> methods.evictFlux(id, rows).blockLast())
        .isInstanceOf(InvalidArgument.class);
    assertThatThrownBy(() -> collect(methods.clearFlow(rows))).isInstanceOf(InvalidArgument.class);
    interceptor.setErrorHandler(new LoggingCacheErrorHandler());
    assertThat(methods.evictFlux(id, rows).blockLast()).isEqualTo("row");
  }

  @Test
  void deletionsWithoutTenantAreErrors() {
    fill();
    for (var application : List.of(plain, decorated)) {
      Shop shop = application.getBean(Shop.class);
      Methods methods = application.getBean(Methods.class);
      Cache cache = products(application);
      Suspending functions = suspending(application, Mono.just("done"));
      Flux<String> rows = Flux.just("row").publishOn(Schedulers.boundedElastic());
      List<Runnable> deletions =
          List.of(
              () -> cache.evict(id),
              () -> cache.evictIfPresent(id),
              cache::clear,
              cache::invalidate,
              () -> shop.evictFirst(id),
              shop::clear,
              () -> shop.evictMono(id).block(),
              () -> shop.evictFirstMono(id).block(),
              () -> methods.evict(id, () -> assertThat(true).as("the method has run").isFalse()),
              () -> methods.evictFlux(id, rows).blockLast(),
              () -> collect(methods.clearFlow(rows)),
              () -> methods.evictFuture(id).join(),
              () ->
                  MonoKt.<String>mono(
                          Dispatchers.getUnconfined(), (_, next) -> functions.evict(id, next))
                      .block());
      for (Runnable deletion : deletions) {
        for (Runnable call :
            List.<Runnable>of(
                deletion, () -> transactions.executeWithoutResult(_ -> deletion.run()))) {
          assertThatThrownBy(call::run, "deletion %d", deletions.indexOf(deletion))
              .hasMessageContaining("no current tenant")
              .matches(error ->
                  error instanceof InvalidArgument || error.getCause() instanceof InvalidArgument);
        }
      }
    }
    assertThat(stored()).isEqualTo("acme globex");
  }
}
