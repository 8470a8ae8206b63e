package cacheservice.spring;

import static cacheservice.spring.CachingTest.NO_QUERY;
import static org.assertj.core.api.Assertions.assertThat;

import cacheservice.spring.CachingTest.Style;
import cacheservice.spring.shop.Shop;
import io.r2dbc.spi.ConnectionFactories;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.junit.jupiter.api.*;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.r2dbc.connection.R2dbcTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.reactive.TransactionalOperator;
import org.springframework.transaction.support.*;
import reactor.core.publisher.Mono;

/** The node's leases never expire, so a test hangs if one outlasts its loader. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
@TestMethodOrder(MethodOrderer.OrderAnnotation.class)
class TransactionTest {
  /** Stands for a database whose statements are not seen. */
  @SuppressWarnings("serial")
  static class Opaque extends AbstractPlatformTransactionManager {
    @Override protected Object doGetTransaction() { return new Object(); }
    @Override protected void doBegin(Object transaction, TransactionDefinition definition) {}
    @Override protected void doCommit(DefaultTransactionStatus status) {}
    @Override protected void doRollback(DefaultTransactionStatus status) {}
  }

  static final JdbcTemplate SQL = new JdbcTemplate();
  static final R2dbcTransactionManager R2DBC = new R2dbcTransactionManager(ConnectionFactories.get("r2dbc:h2:mem:///reactive"));
  static ConfigurableApplicationContext application;
  static Shop shop;
  static Cache cache;
  final TransactionTemplate h2 = new TransactionTemplate(new JdbcTransactionManager(SQL.getDataSource()));
  final TransactionTemplate opaque = new TransactionTemplate(asBean(application, new Opaque()));
  final UUID id = UUID.randomUUID();

  @BeforeAll
  static void start() {
    shop = (application = CachingTest.start()).getBean(Shop.class);
    cache = application.getBean(CacheManager.class).getCache("products");
    SQL.setDataSource(asBean(application, (DataSource) new DriverManagerDataSource("jdbc:h2:mem:transactions;DB_CLOSE_DELAY=-1")));
    SQL.execute("CREATE TABLE log (line int)");
  }

  @AfterAll
  static void stop() {
    application.close();
  }

  /** Passes an object through the application's post-processors. */
  @SuppressWarnings("unchecked")
  static <T> T asBean(ConfigurableApplicationContext application, T object) {
    return (T) application.getBeanFactory().initializeBean(object, "added");
  }

  static <T> T unchecked(Callable<T> call) {
    return Mono.fromCallable(call).block();
  }

  static <T> T elsewhere(Callable<T> call) {
    return CompletableFuture.supplyAsync(() -> unchecked(call), task -> new Thread(task).start()).join();
  }

  /** What other callers find, without disturbing a reservation. */
  private Object shared() {
    return elsewhere(() -> cache.get(id, Object.class));
  }

  private String load(Style style, String row) {
    return unchecked(() -> style.call(shop, id, () -> row));
  }

  @ParameterizedTest
  @EnumSource
  void aLoadIsSharedUnlessItsTransactionHasWrittenByItsEnd(Style style) {
    h2.executeWithoutResult(status -> {
      load(style, "committed");
      assertThat(shared()).isEqualTo("committed");
      elsewhere(() -> cache.evictIfPresent(id));
      unchecked(() -> style.call(shop, id, () -> "uncommitted " + SQL.update("INSERT INTO log VALUES (1)")));
      assertThat(shared()).isNull();
      assertThat(elsewhere(() -> style.call(shop, id, () -> "theirs"))).isEqualTo("theirs");
    });
    assertThat(shared()).isEqualTo("theirs");
  }

  @ParameterizedTest
  @EnumSource
  void whereWritesAreUnknownALoadWaitsForTheCommit(Style style) {
    opaque.executeWithoutResult(status -> {
      assertThat(load(style, "first")).isEqualTo("first");
      assertThat(elsewhere(() -> opaque.<String>execute(other -> load(style, "second")))).isEqualTo("second");
      if (style != Style.TWO_ANNOTATIONS) assertThat(shared()).isNull();
    });
    // Without a lease, both may have the same reservation, and then the first commit wins.
    assertThat(shared()).isIn("first", style == Style.TWO_ANNOTATIONS ? "second" : "first");
    cache.evict(id);
    opaque.executeWithoutResult(status -> {
      load(style, "rolled back");
      status.setRollbackOnly();
    });
    assertThat(shared()).isNull();
  }

  /** It runs last, since a node cannot tell that a transaction began after the clearing if less than a round trip lies between them. */
  @Order(Integer.MAX_VALUE)
  @ParameterizedTest
  @EnumSource
  void aLoadThatWaitsForTheCommitDoesNotUndoAnEviction(Style style) {
    opaque.executeWithoutResult(status -> {
      load(style, "old");
      elsewhere(cache::invalidate);
    });
    assertThat(shared()).isNull();
  }

  @Test
  void whereWritesAreUnknownAReadOnlyTransactionSharesAtOnce() {
    opaque.setReadOnly(true);
    assertThat(opaque.<Object>execute(status -> load(Style.PLAIN, "tea") + shared())).isEqualTo("teatea");
  }

  @Test
  void whatWasReadUncommittedIsNeverShared() {
    h2.setIsolationLevel(TransactionDefinition.ISOLATION_READ_UNCOMMITTED);
    h2.execute(status -> load(Style.PLAIN, "dirty"));
    assertThat(shared()).isNull();
  }

  @Test
  void anEvictionTakesEffectAtOnceAndAgainAfterARollback() {
    cache.put(id, "old");
    h2.executeWithoutResult(status -> {
      shop.evict(id);
      assertThat(elsewhere(() -> shop.plain(id, () -> "between"))).isEqualTo("between");
      status.setRollbackOnly();
    });
    assertThat(shared()).isNull();
  }

  @Test
  void theCommitSparesWhatWasPutOrAddedAfterAnEviction() {
    Consumer<Runnable> afterEviction = change -> h2.executeWithoutResult(status -> {
      shop.evict(id);
      change.run();
    });
    afterEviction.accept(() -> cache.put(id, "put"));
    assertThat(shared()).isEqualTo("put");
    afterEviction.accept(() -> assertThat(elsewhere(() -> cache.putIfAbsent(id, "lock"))).isNull());
    assertThat(shared()).isEqualTo("lock");
    afterEviction.accept(() -> elsewhere(() -> shop.plain(id, () -> "ends like a lock \u001f")));
    assertThat(shared()).isNull();
  }

  @Test
  void aTransactionWithTooManyKeysClearsTheirCacheAtItsEnd() {
    var other = (CacheserviceCache) application.getBean(CacheManager.class).getCache("bulk");
    h2.executeWithoutResult(status -> {
      for (int i = 0; i < Transaction.MAX_KEY_BYTES / 1_000; i++) other.transaction().evicted("bulk:" + "k".repeat(900) + i, other.prefix());
      shop.evict(id);
      assertThat(elsewhere(() -> shop.plain(id, () -> "old"))).isEqualTo("old");
      assertThat(load(Style.PLAIN, "own")).isEqualTo("own");
      elsewhere(() -> shop.plain("bystander", () -> "cached"));
    });
    assertThat(shared()).isNull();
    assertThat(cache.get("bystander")).isNull();
  }

  @Test
  void aTransactionHoldsBackOnlySoManyBytes() {
    String large = "x".repeat(900_000);
    int fitting = Transaction.MAX_HELD_BYTES / large.length();
    opaque.executeWithoutResult(status -> {
      for (int i = 0; i <= fitting; i++) {
        if (i % 2 == 0) cache.put(id + "-" + i, large);
        else cache.get(id + "-" + i, () -> large);
      }
    });
    assertThat(cache.get(id + "-" + (fitting - 1))).isNotNull();
    assertThat(cache.get(id + "-" + fitting)).isNull();
  }

  @Test
  void putIfAbsentReplacesAReservation() {
    opaque.executeWithoutResult(status -> {
      load(Style.PLAIN, "loaded");
      assertThat(elsewhere(() -> cache.putIfAbsent(id, "lock"))).isNull();
    });
    assertThat(shared()).isEqualTo("lock");
  }

  @Test
  void ofTwoPutsThatRaceTheOlderDoesNotStay() throws Exception {
    for (boolean isCached : new boolean[] {false, true}) {
      if (isCached) shop.put(id, "oldest");
      assertThat(shared()).isEqualTo(isCached ? "oldest" : null);
      shop.update(id, () -> { elsewhere(() -> shop.put(id, "newer")); return "older"; });
      assertThat(shared()).isNull();
    }
    h2.executeWithoutResult(status -> {
      cache.put(id, "older");
      elsewhere(() -> h2.execute(other -> shop.put(id, "newer")));
    });
    assertThat(shared()).isNull();
  }

  @Test
  void aPutWhoseKeyIsInItsResultEvicts() throws Exception {
    cache.put(id.toString(), "old");
    shop.putUnderResult(id.toString());
    assertThat(cache.get(id.toString())).isNull();
  }

  private void reactively(boolean commits, Mono<?> work) {
    TransactionalOperator.create(R2DBC).execute(status -> {
      if (!commits) status.setRollbackOnly();
      return work;
    }).blockLast();
  }

  @Test
  void aReactiveTransactionSharesItsValuesAtItsCommit() throws Exception {
    Mono<Void> isUnshared = Mono.fromRunnable(() -> assertThat(shared()).isNull());
    reactively(false, shop.mono(id, Mono.just("rolled back")).then(isUnshared));
    reactively(true, shop.mono(id, Mono.just("loaded")).then(isUnshared));
    assertThat(shop.plain(id, NO_QUERY)).isEqualTo("loaded");
    reactively(true, shop.putMono(id, "put").then(isUnshared));
    assertThat(shared()).isEqualTo("put");
    reactively(false, shop.putMono(id, "rolled back"));
    assertThat(shared()).isNull();

    var savepoint = TransactionalOperator.create(R2DBC, new DefaultTransactionDefinition(TransactionDefinition.PROPAGATION_NESTED));
    reactively(true, savepoint.transactional(shop.mono(id, Mono.just("rolled back")).then(Mono.error(new IllegalStateException()))).onErrorComplete());
    assertThat(shared()).isNull();
  }

  @Test
  void aReactiveTransactionEvictsAgainAtItsCommit() {
    for (Mono<Void> eviction : List.of(shop.evictMono(id), shop.evictFirstMono(id))) {
      reactively(true, eviction
          .then(Mono.fromRunnable(() -> elsewhere(() -> shop.plain(id, () -> "old"))))
          .then(shop.mono(id, Mono.just("own")))
          .doOnNext(read -> assertThat(read).isEqualTo("own")));
      assertThat(shared()).isNull();
    }
  }
}
