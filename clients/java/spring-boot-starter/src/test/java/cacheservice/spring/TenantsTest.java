package cacheservice.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.junit.jupiter.api.Assumptions.assumeTrue;
import static org.springframework.transaction.annotation.Propagation.REQUIRES_NEW;

import com.zaxxer.hikari.HikariDataSource;
import io.r2dbc.spi.ConnectionFactories;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import javax.sql.DataSource;
import org.junit.jupiter.api.*;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.cache.annotation.*;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.r2dbc.connection.R2dbcTransactionManager;
import org.springframework.r2dbc.core.DatabaseClient;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.reactive.TransactionalOperator;
import org.springframework.transaction.support.TransactionTemplate;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;

/** An application on PostgreSQL, whose two tenants have a schema each. A thread-local variable chooses between them. */
@Timeout(300)
public class TenantsTest {
  public static final ThreadLocal<String> TENANT = ThreadLocal.withInitial(() -> "acme");
  static final String KEY = "T(cacheservice.spring.TenantsTest).TENANT.get() + '/' + #id";
  static final List<String> TENANTS = List.of("acme", "globex");
  static final int ROWS = 4, THREADS = 8;
  static final AtomicInteger QUERIES = new AtomicInteger();

  public record Account(String tenant, int version, boolean isDoomed) {}

  public static class Accounts {
    private final JdbcTemplate sql;

    Accounts(JdbcTemplate sql) { this.sql = sql; }

    private Account query(String query, Object... arguments) {
      return sql.queryForObject(query, (row, n) -> new Account(row.getString(1), row.getInt(2), row.getBoolean(3)), arguments);
    }

    @Cacheable(cacheNames = "accounts", key = KEY)
    public Account find(int id) {
      QUERIES.incrementAndGet();
      return query("SELECT current_schema, version, doomed FROM account WHERE id = ?", id);
    }

    @Cacheable(cacheNames = "accounts", key = KEY)
    public CompletableFuture<Account> future(int id) { return CompletableFuture.completedFuture(find(id)); }

    @Cacheable(cacheNames = "accounts", key = KEY)
    public Mono<Account> mono(int id) { return Mono.fromCallable(() -> find(id)); }

    @Cacheable(cacheNames = "accounts", key = KEY) @CacheEvict(cacheNames = "other", condition = "false")
    public CompletableFuture<Account> withTwoAnnotations(int id) { return future(id); }

    @Cacheable(cacheNames = "reactive", key = "#id")
    public Mono<String> reactive(int id, Mono<String> query) { return query; }

    public Account change(int id, boolean isDoomed) {
      return query("UPDATE account SET version = version + 1, doomed = ? WHERE id = ? RETURNING current_schema, version, doomed", isDoomed, id);
    }

    @Transactional @CacheEvict(cacheNames = "accounts", key = KEY)
    public Account evict(int id) { return change(id, false); }

    @Transactional @CachePut(cacheNames = "accounts", key = KEY)
    public Account put(int id) { return change(id, false); }

    @Transactional(propagation = REQUIRES_NEW) @CachePut(cacheNames = "accounts", key = KEY)
    public Account putByItself(int id) { return change(id, false); }

    @Transactional(propagation = REQUIRES_NEW) @CacheEvict(cacheNames = "accounts", key = KEY)
    public Account evictByItself(int id) { return change(id, false); }
  }

  @EnableCaching
  @EnableTransactionManagement
  @Import(Accounts.class)
  @ImportAutoConfiguration(CacheserviceAutoConfiguration.class)
  static class Application {
    @Bean
    DataSource tenants() {
      var routing = new AbstractRoutingDataSource() {
        @Override protected Object determineCurrentLookupKey() { return TENANT.get(); }
      };
      routing.setTargetDataSources(new HashMap<>(POOLS));
      return routing;
    }

    @Bean
    JdbcTransactionManager transactions(DataSource tenants) { return new JdbcTransactionManager(tenants); }

    @Bean
    JdbcTemplate sql(DataSource tenants) { return new JdbcTemplate(tenants); }
  }

  static final Map<String, HikariDataSource> POOLS = new HashMap<>();
  static Process postgres;
  static String port;
  static ConfigurableApplicationContext application;
  static Accounts accounts;
  static TransactionTemplate transactions;

  @BeforeAll
  static void start() throws Exception {
    postgres = Node.python("postgres.py");
    port = postgres.inputReader().readLine();
    assumeTrue(port != null || System.getenv("CI") != null, "PostgreSQL has not started");
    for (String tenant : TENANTS) {
      var pool = new HikariDataSource();
      pool.setJdbcUrl("jdbc:postgresql://127.0.0.1:" + port + "/postgres?user=postgres&currentSchema=" + tenant);
      pool.setMaximumPoolSize(2 * THREADS);
      pool.setMinimumIdle(0);
      POOLS.put(tenant, pool);
      new JdbcTemplate(pool).execute("CREATE SCHEMA " + tenant
          + "; CREATE TABLE account AS SELECT id, 0 AS version, false AS doomed FROM generate_series(0, 19) AS id");
    }
    application =
        new SpringApplicationBuilder(Application.class)
            .web(WebApplicationType.NONE)
            .properties("cacheservice.addresses=" + Node.SHARED.address, "cacheservice.timeout=30s", "spring.main.banner-mode=off")
            .properties("cacheservice.allowed-packages=cacheservice.spring")
            .run();
    accounts = application.getBean(Accounts.class);
    transactions = new TransactionTemplate(application.getBean(PlatformTransactionManager.class));
  }

  @AfterAll
  static void stop() throws Exception {
    if (application != null) application.close();
    POOLS.values().forEach(HikariDataSource::close);
    postgres.getOutputStream().close();
  }

  @Test
  void aTransactionThatHasNotWrittenSharesItsLoadAtOnce() {
    QUERIES.set(0);
    transactions.executeWithoutResult(status -> {
      accounts.find(10);
      CompletableFuture.runAsync(() -> accounts.find(10)).join();
    });
    assertThat(QUERIES).hasValue(1);
  }

  @Test
  void aTransactionThatHasWrittenKeepsItsLoadToItself() {
    QUERIES.set(0);
    transactions.executeWithoutResult(status -> {
      accounts.change(11, true);
      assertThat(List.of(accounts.find(11), accounts.future(11).join(), accounts.mono(11).block())).allMatch(Account::isDoomed);
      accounts.change(11, false);
    });
    assertThat(QUERIES).hasValue(1);
    assertThat(accounts.find(11)).isEqualTo(new Account("acme", 2, false));
  }

  @Test
  void aReactiveTransactionThatMayWriteSharesNothingBeforeItsCommit() {
    var database = ConnectionFactories.get("r2dbc:postgresql://postgres@127.0.0.1:" + port + "/postgres");
    var sql = DatabaseClient.create(database);
    Mono<String> query = sql.sql("SELECT doomed::text FROM acme.account WHERE id = 13").mapValue(String.class).one();
    Mono<String> own = Mono.just("own");
    var seen = TransactionalOperator.create(new R2dbcTransactionManager(database)).execute(status -> {
      status.setRollbackOnly();
      return accounts.reactive(1, query)
          .concatWith(elsewhere(accounts.reactive(1, own)))
          .concatWith(sql.sql("UPDATE acme.account SET doomed = true WHERE id = 13").then().then(accounts.reactive(2, query)))
          .concatWith(elsewhere(accounts.reactive(2, own)));
    });
    assertThat(seen.collectList().block()).containsExactly("false", "own", "true", "own");
  }

  private static <T> Mono<T> elsewhere(Mono<T> call) {
    return Mono.fromCallable(call::block).subscribeOn(Schedulers.boundedElastic());
  }

  @Test
  void aPublisherLoadsInTheThreadOfItsSubscriber() {
    Mono<String> where = accounts.reactive(3, Mono.fromCallable(() -> TENANT.get() + " " + Thread.currentThread().getName()));
    var loaded = CompletableFuture.supplyAsync(() -> {
      TENANT.set("globex");
      return where.block();
    }, task -> new Thread(task, "subscriber").start());
    assertThat(loaded.join()).isEqualTo("globex subscriber");
  }

  @Test
  void aCommitThatPostgresTurnsIntoARollbackStoresNothing() {
    transactions.executeWithoutResult(status -> {
      accounts.put(12);
      Assertions.assertThrows(DataAccessException.class, () -> application.getBean(JdbcTemplate.class).execute("SELECT 1 / 0"));
    });
    assertThat(accounts.find(12).version()).isZero();
  }

  /** For a longer run that prints its counts, pass -Dsteps=5000. */
  @Test
  void concurrentCallersGetOnlyTheirTenantsLatestCommittedRows() throws Exception {
    var counts = new ConcurrentSkipListMap<String, Integer>();
    var committed = new ConcurrentHashMap<String, Integer>();
    QUERIES.set(0);
    var threads = Executors.newFixedThreadPool(THREADS);
    List<Callable<Object>> users = IntStream.range(0, THREADS).mapToObj(seed -> Executors.callable(() -> {
      var random = new Random(seed);
      for (int step = Integer.getInteger("steps", 150); step > 0; step--) {
        TENANT.set(TENANTS.get(random.nextInt(2)));
        int id = random.nextInt(ROWS);
        String row = TENANT.get() + id;
        if (random.nextInt(5) == 0) {
          committed.merge(row, write(id, random.nextInt(6)), Math::max);
          counts.merge("writes", 1, Integer::sum);
        } else {
          int oldest = committed.getOrDefault(row, 0);
          Account read = read(id, random.nextInt(5));
          boolean isOwn = read.tenant().equals(TENANT.get());
          counts.merge(!isOwn ? "of the other tenant" : read.isDoomed() ? "uncommitted" : read.version() < oldest ? "outdated" : "right", 1, Integer::sum);
        }
      }
    })).toList();
    for (var user : threads.invokeAll(users)) user.get();
    threads.shutdown();
    if (System.getProperty("steps") != null) System.out.println(counts + ", " + QUERIES + " queries");
    assertThat(counts).containsOnlyKeys("right", "writes");
    assertThat(QUERIES.get()).isLessThan(counts.get("right"));
  }

  private static Account read(int id, int way) {
    return switch (way) {
      case 0 -> accounts.find(id);
      case 1 -> accounts.future(id).join();
      case 2 -> accounts.mono(id).block();
      case 3 -> accounts.withTwoAnnotations(id).join();
      default -> transactions.execute(status -> accounts.find(id));
    };
  }

  /** Returns the version that it has committed, or 0. */
  private static int write(int id, int way) {
    return switch (way) {
      case 0 -> accounts.evict(id).version();
      case 1 -> accounts.put(id).version();
      case 2 -> transactions.execute(status -> accounts.put(id)).version();
      case 3 -> rolledBack(() -> accounts.evictByItself(id)).version();
      case 4 -> rolledBack(() -> accounts.putByItself(id)).version();
      default -> rolledBack(() -> {
        accounts.change(id, true);
        accounts.find(id);
        return 0;
      });
    };
  }

  private static <T> T rolledBack(Supplier<T> work) {
    return transactions.execute(status -> {
      status.setRollbackOnly();
      return work.get();
    });
  }
}
