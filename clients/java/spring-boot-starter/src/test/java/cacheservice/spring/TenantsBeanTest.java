package cacheservice.spring;

import static cacheservice.spring.CachingTest.NO_QUERY;
import static cacheservice.spring.CachingTest.onEventLoop;
import static java.util.concurrent.Executors.callable;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import cacheservice.CacheClient;
import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.Tenants;
import cacheservice.ValueCodec;
import cacheservice.spring.CachingTest.Style;
import cacheservice.spring.shop.Shop;
import io.micrometer.context.ContextRegistry;
import java.net.ConnectException;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import java.util.function.UnaryOperator;
import org.junit.jupiter.api.*;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.transaction.TransactionAwareCacheManagerProxy;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Primary;
import org.springframework.transaction.support.TransactionTemplate;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;

/** Applications whose keys name no tenant, and which have a bean that says where it comes from. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class TenantsBeanTest {
  static final ThreadLocal<String> TENANT = new ThreadLocal<>();
  static final List<String> TENANTS = List.of("acme", "globex");

  @EnableCaching
  @Import({Shop.class, Later.class})
  @ImportAutoConfiguration(CacheserviceAutoConfiguration.class)
  static class Application {}

  /** The guides quote this. */
  static class Variable {
    @Bean
    Tenants tenants() {
      return Tenants.of(TENANT); // a ThreadLocal that your authentication sets
    }
  }

  static class Function {
    @Bean
    Tenants tenants() { return Tenants.of(TENANT::get); }
  }

  static class Decorated {
    @Bean
    CacheserviceCacheManager ours(CacheClient client, CacheserviceProperties properties, ConfigurableApplicationContext context) {
      return new CacheserviceCacheManager(client, properties, context);
    }

    @Bean @Primary
    CacheManager decorated(CacheserviceCacheManager ours) { return new TransactionAwareCacheManagerProxy(ours); }
  }

  /** Spring changes the cache in the thread that completes the row. */
  public static class Later {
    @CacheEvict(cacheNames = "products", key = "#id")
    public CompletableFuture<String> evict(Object id, CompletableFuture<String> row) { return row; }

    @Cacheable(cacheNames = "products", key = "#id") @CacheEvict(cacheNames = "other", condition = "false")
    public CompletableFuture<String> find(Object id, CompletableFuture<String> row) { return row; }

    @Cacheable(cacheNames = "products", key = "#id") @CacheEvict(cacheNames = "other", condition = "false")
    public Mono<String> mono(Object id, Mono<String> query) { return query; }
  }

  static ConfigurableApplicationContext application, withFunction, decorated;
  static Shop shop;
  final UUID id = UUID.randomUUID();
  final Mono<String> query = Mono.fromCallable(this::row);

  static ConfigurableApplicationContext start(Class<?>... sources) {
    return new SpringApplicationBuilder(Application.class).sources(sources).web(WebApplicationType.NONE)
        .properties("cacheservice.addresses=" + Node.SHARED.address, "cacheservice.timeout=30s", "spring.main.banner-mode=off")
        .properties("cacheservice.prefix=tenants", "cacheservice.caches.plans.shared=true", "cacheservice.caches.brief.time-to-live=1ms")
        .run();
  }

  @BeforeAll
  static void startAll() {
    shop = (application = start(Variable.class)).getBean(Shop.class);
    withFunction = start(Function.class);
    decorated = start(Variable.class, Decorated.class);
  }

  @AfterAll
  static void stop() {
    List.of(application, withFunction, decorated).forEach(ConfigurableApplicationContext::close);
  }

  static <T> T as(String tenant, Callable<T> call) {
    String before = TENANT.get();
    TENANT.set(tenant);
    try {
      return call.call();
    } catch (Exception error) {
      throw error instanceof RuntimeException unchecked ? unchecked : new IllegalStateException(error);
    } finally {
      TENANT.set(before);
    }
  }

  String row() {
    return "of " + TENANT.get();
  }

  void fill() {
    TENANTS.forEach(tenant -> as(tenant, () -> shop.plain(id, TENANT::get)));
  }

  /** Returns what is stored for the two tenants, with "-" for nothing. */
  String stored() {
    var cache = application.getBean(CacheManager.class).getCache("products");
    return String.join(" ", TENANTS.stream().map(tenant -> as(tenant, () -> cache.get(id))).map(found -> found == null ? "-" : "" + found.get()).toList());
  }

  @ParameterizedTest
  @EnumSource
  void eachKindOfMethodHasAnEntryAndACopyForEachTenant(Style style) throws Exception {
    var client = application.getBean(CacheClient.class);
    for (String tenant : TENANTS) assertThat(as(tenant, () -> style.call(shop, id, TENANT::get))).isEqualTo(tenant);
    for (String tenant : TENANTS) assertThat(NearCacheTest.untilLocal(client, () -> as(tenant, () -> style.call(shop, id, NO_QUERY)))).isEqualTo(tenant);
    assertThat(client.withoutTenants().get("tenants/products:@t=acme:" + id, ValueCodec.bytes())).isNotEmpty();
    for (String row : List.of("first", "second")) assertThat(style.call(shop, id, () -> row)).as("without a tenant").isEqualTo(row);
    assertThat(stored()).isEqualTo("acme globex");
  }

  @Test
  void aChangeLeavesTheOtherTenantsEntry() {
    TENANT.set("acme");
    List<Runnable> removals = List.of(() -> shop.evict(id), () -> shop.evictFirst(id), shop::clear, () -> shop.evictMono(id).block(),
        () -> shop.evictMono(id).subscribeOn(Schedulers.boundedElastic()).block(), () -> application.getBean(CacheClient.class).invalidateTenant("acme"));
    for (Runnable removal : removals) {
      fill();
      removal.run();
      assertThat(stored()).isEqualTo("- globex");
    }
    shop.put(id, "new");
    assertThat(stored()).isEqualTo("new globex");
  }

  @Test
  void withoutATenantAChangeFailsBeforeItsMethodRuns() {
    fill();
    List<Runnable> changes = List.of(() -> shop.evict(id), shop::clear, () -> shop.evictMono(id).block(), () -> as(null, () -> shop.update(id, NO_QUERY)));
    for (Runnable change : changes) assertThatThrownBy(change::run).isInstanceOf(InvalidArgument.class).hasMessageContaining("no current tenant");
    assertThat(stored()).isEqualTo("acme globex");
  }

  @Test
  void aSharedCacheNeedsNoTenant() {
    var plans = application.getBean(CacheManager.class).getCache("plans");
    plans.put(id, "gold");
    assertThat(as("acme", () -> plans.get(id, String.class))).isEqualTo("gold");
    as("globex", plans::invalidate);
    assertThat(plans.get(id)).isNull();
  }

  @Test
  void anExpiredEntryIsLoadedAgainAndReplacesAnOutageOnlyForItsTenant() {
    as("acme", () -> shop.brief(id, TENANT::get));
    Callable<String> outage = () -> { throw new ConnectException("down"); };
    var hasRun = new CompletableFuture<String>();
    while (!hasRun.isDone()) assertThat(as("acme", () -> shop.brief(id, () -> hasRun.complete(TENANT.get()) ? outage.call() : ""))).isEqualTo("acme");
    assertThat(hasRun).isCompletedWithValue("acme");
    assertThatThrownBy(() -> as("globex", () -> shop.brief(id, outage))).hasRootCauseMessage("down");
  }

  @Test
  void theEndOfATransactionAppliesEachChangeForTheTenantThatMadeIt() {
    var transactions = new TransactionTemplate(TransactionTest.asBean(application, new TransactionTest.Opaque()));
    TENANT.set("globex");
    for (Runnable removal : List.<Runnable>of(() -> shop.evict(id), shop::clear)) {
      transactions.executeWithoutResult(status -> {
        as("acme", callable(removal));
        CompletableFuture.runAsync(this::fill).join();
        assertThat(stored()).as("within the transaction").isEqualTo("- globex");
      });
      assertThat(stored()).isEqualTo("- globex");
    }
    // A node cannot tell that a transaction began after the last removal if less than a round trip lies between them.
    while (stored().equals("- globex")) transactions.executeWithoutResult(status -> as("acme", () -> shop.plain(id, () -> "loaded")));
    assertThat(stored()).isEqualTo("loaded globex");
    transactions.executeWithoutResult(status -> as("acme", () -> shop.put(id, "put")));
    assertThat(stored()).isEqualTo("put globex");
  }

  @Test
  void aFutureThatAnotherTenantsThreadCompletesStaysWithItsCaller() {
    for (var each : List.of(application, withFunction, decorated)) {
      Later later = each.getBean(Later.class);
      fill();
      completedByGlobex(row -> later.evict(id, row));
      assertThat(stored()).isEqualTo("- globex");
      completedByGlobex(row -> later.find(id, row));
      assertThat(stored()).isEqualTo("row globex");
      completedByGlobex(row -> later.evict(id, row));
      completedByGlobex(row -> each.getBean(Shop.class).later(id, row));
      assertThat(stored()).isEqualTo("row globex");
    }
  }

  private static void completedByGlobex(UnaryOperator<CompletableFuture<String>> method) {
    var row = new CompletableFuture<String>();
    var call = as("acme", () -> method.apply(row));
    as("globex", () -> row.complete("row"));
    call.join();
  }

  /** Calls whose methods run in another thread than their caller's. */
  private List<Supplier<CompletableFuture<String>>> inOtherThreads(ConfigurableApplicationContext context) {
    Shop own = context.getBean(Shop.class);
    return List.of(
        () -> onEventLoop(() -> as("acme", () -> own.future(id, this::row))),
        () -> onEventLoop(() -> as("acme", () -> own.twoAnnotations(id, this::row))),
        () -> onEventLoop(() -> as("acme", () -> own.mono(id, query).toFuture())),
        () -> as("acme", () -> own.mono(id, query)).subscribeOn(Schedulers.boundedElastic()).toFuture(),
        () -> as("acme", () -> context.getBean(Later.class).mono(id, query)).subscribeOn(Schedulers.boundedElastic()).toFuture());
  }

  @Test
  void aVariableFollowsItsMethodIntoOtherThreads() {
    for (var call : inOtherThreads(application)) {
      as("acme", callable(() -> shop.evict(id)));
      assertThat(call.get().join()).isEqualTo("of acme");
      assertThat(stored()).isEqualTo("of acme -");
    }
  }

  @Test
  void aFunctionCannotFollowSoNothingIsStoredThatWasLoadedWithoutIt() {
    for (var call : inOtherThreads(withFunction)) {
      String result = call.get().exceptionally(Throwable::getMessage).join();
      // If the cache responds before the call has returned, the method runs in its caller's thread after all.
      if (result.equals("of acme")) as("acme", callable(() -> shop.evict(id)));
      else assertThat(result).containsAnyOf("lacks its caller's tenant", "of null");
      assertThat(stored()).isEqualTo("- -");
    }
  }

  @Test
  void aPublisherRefusesASubscriberOfAnotherTenant() {
    fill();
    ContextRegistry.getInstance().registerThreadLocalAccessor("tenant of the bean", TENANT);
    try {
      for (Mono<String> acmes : as("acme", () -> List.of(shop.mono(id, query), application.getBean(Later.class).mono(id, query)))) {
        assertThatThrownBy(() -> as("globex", acmes::block)).hasMessageContaining("Mono.defer");
        assertThatThrownBy(acmes.contextWrite(context -> context.put("tenant of the bean", "globex"))::block).hasMessageContaining("Mono.defer");
        assertThat(acmes.block()).isEqualTo("acme");
      }
    } finally {
      ContextRegistry.getInstance().removeThreadLocalAccessor("tenant of the bean");
    }
  }
}
