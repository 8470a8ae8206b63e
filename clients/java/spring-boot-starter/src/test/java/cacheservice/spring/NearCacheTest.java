package cacheservice.spring;

import static cacheservice.spring.CachingTest.NO_QUERY;
import static org.assertj.core.api.Assertions.assertThat;

import cacheservice.CacheClient;
import cacheservice.NearCache;
import cacheservice.spring.CachingTest.Style;
import cacheservice.spring.shop.Shop;
import io.micrometer.core.instrument.binder.MeterBinder;
import io.micrometer.core.instrument.simple.SimpleMeterRegistry;
import java.math.BigDecimal;
import java.time.LocalDate;
import java.util.*;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.*;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.context.properties.source.MapConfigurationPropertySource;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.transaction.support.TransactionTemplate;
import reactor.core.publisher.Mono;

/** The namespace of the cache "products" has {@code near_cache = true}, and the reader asks for copies of "asked". */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class NearCacheTest {
  record Tagged(String name, List<String> tags, Optional<LocalDate> since) {
    Tagged {
      tags = List.copyOf(tags);
    }
  }

  record Basket(List<String> names) {}

  static final class Price {
    final BigDecimal amount = BigDecimal.TEN;
  }

  static final class Counter {
    int count;
  }

  static ConfigurableApplicationContext reader, writer;
  static Shop shop, other;
  static CacheClient client;
  final UUID id = UUID.randomUUID();

  @BeforeAll
  static void start() {
    reader = CachingTest.start("cacheservice.prefix=near", "cacheservice.caches.asked.near-cache=true", "cacheservice.allowed-packages=cacheservice.spring");
    writer = CachingTest.start("cacheservice.prefix=near");
    shop = reader.getBean(Shop.class);
    other = writer.getBean(Shop.class);
    client = reader.getBean(CacheClient.class);
  }

  @AfterAll
  static void stop() {
    reader.close();
    writer.close();
  }

  static long hits() {
    return client.nearCacheStats().hits();
  }

  static Cache cache(String name) {
    return reader.getBean(CacheManager.class).getCache(name);
  }

  static <T> T untilLocal(Callable<T> read) throws Exception {
    return untilLocal(client, read);
  }

  /** Repeats a read until copies have served it three times in a row, and returns its result. */
  static <T> T untilLocal(CacheClient client, Callable<T> read) throws Exception {
    for (int inARow = 0; ; ) {
      long before = client.nearCacheStats().hits();
      T result = read.call();
      inARow = client.nearCacheStats().hits() > before ? inARow + 1 : 0;
      if (inARow == 3) return result;
    }
  }

  @ParameterizedTest
  @EnumSource
  void copiesServeEachKindOfMethodUntilAnotherProcessChangesTheKey(Style style) throws Exception {
    style.call(other, id, () -> "tea");
    assertThat(untilLocal(() -> style.call(shop, id, NO_QUERY))).isEqualTo("tea");
    other.put(id, "milk");
    assertThat(style.call(shop, id, NO_QUERY)).isEqualTo("milk");
    untilLocal(() -> style.call(shop, id, NO_QUERY));
    other.clear();
    assertThat(style.call(shop, id, () -> null)).isNull();
    assertThat(untilLocal(() -> style.call(shop, id, NO_QUERY))).isNull();
  }

  @Test
  void aTransactionSeesItsOwnChangesAndNoCopyHasThem() throws Exception {
    untilLocal(() -> shop.plain(id, () -> "committed"));
    new TransactionTemplate(new TransactionTest.Opaque()).executeWithoutResult(status -> {
      shop.evict(id);
      CompletableFuture.runAsync(() -> Assertions.assertDoesNotThrow(() -> untilLocal(() -> shop.plain(id, () -> "committed")))).join();
      assertThat(Assertions.assertDoesNotThrow(() -> shop.plain(id, () -> "uncommitted"))).isEqualTo("uncommitted");
      assertThat(CompletableFuture.supplyAsync(() -> cache("products").get(id, String.class)).join()).isEqualTo("committed");
    });
    assertThat(shop.plain(id, () -> "new")).isEqualTo("new");
  }

  @Test
  void aMethodWhoseResultIsStoredReadsNoCopies() throws Exception {
    Callable<String> inner = () -> shop.plain(id, () -> "tea");
    untilLocal(inner);
    long before = hits();
    for (Style style : Style.values()) assertThat(style.call(shop, UUID.randomUUID(), inner)).isEqualTo("tea");
    assertThat(shop.twoCaches(UUID.randomUUID(), inner)).isEqualTo("tea");
    assertThat(shop.update(UUID.randomUUID(), inner)).isEqualTo("tea");
    assertThat(shop.updateMono(UUID.randomUUID(), shop.mono(id, Mono.empty())).block()).isEqualTo("tea");
    assertThat(hits()).isEqualTo(before);
  }

  @Test
  void callersShareOnlyImmutableValues() throws Exception {
    Cache cache = cache("asked");
    Callable<Object> read = () -> cache.get(id).get();
    for (Object value : List.of("tea", new Tagged("tea", List.of("green"), Optional.of(LocalDate.EPOCH)), new Price())) {
      cache.put(id, value);
      assertThat(untilLocal(read)).isSameAs(untilLocal(read));
    }
    for (Object value : List.of(List.of("tea"), new Basket(List.of("tea")), new Counter(), new int[1], new Date(), Optional.of(new Counter()))) {
      cache.put(id, value);
      assertThat(untilLocal(read)).isNotSameAs(untilLocal(read));
    }
  }

  @Test
  void localHitsAreHitsAndHaveMetersOfTheirOwn() throws Exception {
    var registry = new SimpleMeterRegistry();
    reader.getBean(MeterBinder.class).bindTo(registry);
    Callable<String> read = () -> cache("asked").get(id, () -> "tea");
    untilLocal(read);
    var gets = registry.get("cache.gets").tags("cache", "asked", "result", "hit").functionCounter();
    double before = gets.count();
    long localBefore = hits();
    untilLocal(read);
    assertThat(gets.count() - before).isGreaterThanOrEqualTo(hits() - localBefore);
    var stats = client.nearCacheStats();
    assertThat(registry.get("cacheservice.client.near_cache.hits").functionCounter().count()).isEqualTo(stats.hits());
    assertThat(registry.get("cacheservice.client.near_cache.copies").gauge().value()).isEqualTo(stats.copies());
    assertThat(registry.get("cacheservice.client.near_cache.size").gauge().value()).isEqualTo(stats.bytes());
  }

  static NearCache option(Map<String, String> properties) {
    return new Binder(new MapConfigurationPropertySource(properties)).bindOrCreate("", CacheserviceProperties.class).nearCacheOption();
  }

  @Test
  void thePropertiesSetTheOption() {
    assertThat(option(Map.of("caches.a.time-to-live", "1s"))).usingRecursiveComparison().isEqualTo(NearCache.EXACT_ONLY);
    assertThat(option(Map.of("near-cache.enabled", "false", "caches.a.near-cache", "true"))).isSameAs(NearCache.OFF);
    assertThat(option(Map.of("near-cache.max-size", "1MB", "caches.a.near-cache", "true")))
        .usingRecursiveComparison().isEqualTo(NearCache.of("a:").maxBytes(1 << 20));
    assertThat(Assertions.assertThrows(RuntimeException.class, () -> option(Map.of("near-cache.max-size", "0"))))
        .hasRootCauseMessage("near-cache.max-size must be above 0");
  }
}
