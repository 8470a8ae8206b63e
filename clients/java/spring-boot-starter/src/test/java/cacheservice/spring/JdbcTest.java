package cacheservice.spring;

import static cacheservice.spring.CachingTest.NO_QUERY;
import static cacheservice.spring.TransactionTest.asBean;
import static cacheservice.spring.TransactionTest.elsewhere;
import static cacheservice.spring.TransactionTest.unchecked;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import cacheservice.CacheClient;
import cacheservice.driver.v1.DriverServiceGrpc;
import cacheservice.driver.v1.GetRequest;
import cacheservice.driver.v1.LeaseOptions;
import cacheservice.spring.CachingTest.Style;
import cacheservice.spring.shop.Shop;
import com.zaxxer.hikari.HikariDataSource;
import io.micrometer.core.instrument.binder.MeterBinder;
import io.micrometer.core.instrument.simple.SimpleMeterRegistry;
import io.r2dbc.spi.ConnectionFactories;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import javax.sql.DataSource;
import net.ttddyy.dsproxy.support.ProxyDataSource;
import org.apache.ibatis.annotations.Select;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.mockito.Mockito;
import org.mybatis.spring.SqlSessionFactoryBean;
import org.mybatis.spring.SqlSessionTemplate;
import org.postgresql.PGConnection;
import org.postgresql.PGStatement;
import org.postgresql.jdbc.PgConnection;
import org.springframework.boot.jdbc.metadata.HikariDataSourcePoolMetadata;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.ConnectionCallback;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.r2dbc.connection.R2dbcTransactionManager;
import org.springframework.r2dbc.core.DatabaseClient;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.reactive.TransactionalOperator;
import org.springframework.transaction.support.TransactionTemplate;
import reactor.core.publisher.Mono;

/** What transactions on PostgreSQL and MariaDB leave in the cache, and send to their servers. */
@Timeout(120)
class JdbcTest {
  private static final String SELECT = "SELECT name FROM item";
  private static final String SNAPSHOTS =
      "&options=-c%20default_transaction_isolation=repeatable%5C%20read";
  private static ConfigurableApplicationContext application;
  private static Shop shop;
  private static Cache cache;

  private final List<HikariDataSource> pools = new ArrayList<>();
  private JdbcTemplate sql;
  private TransactionTemplate transactions;
  private UUID id = UUID.randomUUID();

  interface Items {
    @Select(SELECT)
    Map<String, String> find();
  }

  @BeforeAll
  static void start() {
    application = CachingTest.start("cacheservice.jdbc.read-only-functions=twice");
    shop = application.getBean(Shop.class);
    cache = application.getBean(CacheManager.class).getCache("products");
  }

  @AfterAll
  static void stop() {
    application.close();
  }

  @AfterEach
  void closePools() {
    pools.forEach(HikariDataSource::close);
  }

  private static String postgres() {
    return "jdbc:postgresql://127.0.0.1:%s/postgres?user=postgres"
        .formatted(Servers.portOf("postgres.py"));
  }

  private static String mariadb() {
    return "jdbc:mariadb://127.0.0.1:%s/shop?user=root".formatted(Servers.portOf("mariadb.py"));
  }

  private HikariDataSource pool(String url) {
    var pool = new HikariDataSource();
    pool.setJdbcUrl(url);
    pool.setMaximumPoolSize(3);
    pool.setMinimumIdle(0);
    pools.add(pool);
    return pool;
  }

  private void connect(DataSource source) {
    connect(application, source);
  }

  private void connect(ConfigurableApplicationContext owner, DataSource source) {
    DataSource bean = asBean(owner, source);
    sql = new JdbcTemplate(bean);
    transactions = new TransactionTemplate(asBean(owner, new JdbcTransactionManager(bean)));
    sql.execute("CREATE TABLE IF NOT EXISTS item (id int PRIMARY KEY, name varchar(20))");
    sql.execute("CREATE TABLE IF NOT EXISTS log (line int)");
    sql.execute("DELETE FROM item");
    sql.execute("INSERT INTO item VALUES (1, 'old')");
  }

  private String query() {
    return sql.queryForObject(SELECT, String.class);
  }

  private String load() {
    return unchecked(() -> shop.plain(id, this::query));
  }

  private int rename(String name) {
    return sql.update("UPDATE item SET name = ?", name);
  }

  private String shared() {
    return elsewhere(() -> cache.get(id, String.class));
  }

  /** Returns what the cache has after a transaction with a key of its own. */
  private String after(Consumer<TransactionStatus> work) {
    id = UUID.randomUUID();
    transactions.executeWithoutResult(work);
    return shared();
  }

  /** Returns what others get while the transaction is open. */
  private String during(Runnable before) {
    id = UUID.randomUUID();
    return transactions.execute(status -> {
      status.setRollbackOnly();
      before.run();
      load();
      return shared();
    });
  }

  private void onConnection(ConnectionCallback<?> work) {
    sql.execute(work);
  }

  @Test
  void theConnectionGetsExactlyTheStatementsOfTheApplication() {
    connect(pool(mariadb()));
    var server = new JdbcTemplate(new DriverManagerDataSource(mariadb()));
    server.execute("SET GLOBAL log_output = 'TABLE', general_log = 1");
    assertThat(during(() -> {})).isEqualTo("old"); // Our own connection has been returned.
    var logs = new ArrayList<List<String>>();
    for (Runnable read : List.<Runnable>of(this::query, this::loadAndPut)) {
      server.execute("TRUNCATE mysql.general_log");
      after(_ -> {
        read.run();
        rename("new");
        read.run();
      });
      logs.add(
          server.queryForList(
              "SELECT argument FROM mysql.general_log WHERE command_type = 'Query' AND thread_id ="
                  + " (SELECT thread_id FROM mysql.general_log WHERE argument LIKE 'UPDATE%')",
              String.class));
    }
    server.execute("SET GLOBAL general_log = 0");
    assertThat(logs.getLast()).contains(SELECT, "COMMIT").isEqualTo(logs.getFirst());
  }

  private void loadAndPut() {
    id = UUID.randomUUID();
    shop.put(UUID.randomUUID(), load());
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void snapshotFillsOnlyKeysThatAreUnchanged(boolean isPostgres) {
    connect(pool(isPostgres ? postgres() + SNAPSHOTS : mariadb()));
    var calls = new ArrayList<Callable<String>>(List.of(() -> shop.update(id, this::query)));
    for (Style style : Style.values()) {
      calls.add(() -> style.call(shop, id, this::query));
    }
    for (var call : calls) {
      rename("old");
      Consumer<TransactionStatus> overtaken =
          _ -> {
            query();
            elsewhere(() -> rename("new") + "" + cache.evictIfPresent(id));
            assertThat(unchecked(call)).isEqualTo("old");
          };
      assertThat(after(overtaken)).isNull();
      assertThat(after(_ -> List.of(query(), unchecked(call)))).isEqualTo("new");
    }
  }

  @Test
  void readCommittedFillsKeysThatWereJustEvicted() {
    connect(pool(postgres()));
    assertThat(during(() -> List.of(query(), elsewhere(() -> cache.evictIfPresent(id)))))
        .isEqualTo("old");
  }

  @Test
  void reactiveSnapshotFillsOnlyKeysThatAreUnchanged() {
    connect(pool(postgres()));
    sql.execute("CREATE ROLE reader SUPERUSER LOGIN");
    sql.execute("ALTER ROLE reader SET default_transaction_isolation = 'repeatable read'");
    var database =
        ConnectionFactories.get(
            "r2dbc:postgresql://reader@127.0.0.1:%s/postgres"
                .formatted(Servers.portOf("postgres.py")));
    var operator =
        TransactionalOperator.create(asBean(application, new R2dbcTransactionManager(database)));
    var query = DatabaseClient.create(database).sql(SELECT).mapValue(String.class).one();
    var change =
        Mono.fromRunnable(() -> elsewhere(() -> rename("new") + "" + cache.evictIfPresent(id)));
    var overtaken = query.then(change).then(shop.mono(id, query));
    assertThat(operator.transactional(overtaken).block()).isEqualTo("old");
    assertThat(shared()).isNull();
    id = UUID.randomUUID();
    operator.transactional(query.then(shop.mono(id, query))).block();
    assertThat(shared()).isEqualTo("new");
  }

  @Test
  void inDoubtTransactionsHaveWritten() {
    connect(pool(postgres()));
    sql.execute("CREATE FUNCTION twice(n int) RETURNS int RETURN 2 * n");
    sql.execute("CREATE FUNCTION thrice(n int) RETURNS int RETURN 3 * n");
    assertThat(during(() -> sql.execute("SELECT twice(1), 'update'"))).isEqualTo("old");
    List<Runnable> writes =
        List.of(
            () -> sql.execute("SELECT thrice(1)"),
            () -> sql.execute("WITH gone AS (DELETE FROM log RETURNING *) SELECT * FROM gone"),
            () -> sql.batchUpdate("DELETE FROM log", "DELETE FROM log"),
            () -> onConnection(own -> own.prepareCall("SELECT 1").execute()),
            () -> onConnection(own -> own.unwrap(PGConnection.class)),
            () ->
                onConnection(own -> own.createStatement().unwrap(Statement.class).execute(SELECT)),
            () -> onConnection(JdbcTest::renameInResult));
    for (Runnable write : writes) {
      assertThat(during(write)).as("write %d", writes.indexOf(write)).isNull();
    }
  }

  private static boolean renameInResult(Connection connection) throws SQLException {
    var rows =
        connection
            .createStatement(ResultSet.TYPE_FORWARD_ONLY, ResultSet.CONCUR_UPDATABLE)
            .executeQuery("SELECT id, name FROM item");
    rows.next();
    rows.updateString("name", "new");
    rows.updateRow();
    return true;
  }

  /** Returns what the cache has after a transaction that writes, loads and then does more. */
  private String afterLoadAnd(Consumer<TransactionStatus> more) {
    return after(status -> {
      rename("new");
      assertThat(load()).isEqualTo("new");
      assertThat(shared()).isNull();
      more.accept(status);
    });
  }

  @Test
  void writersStoreWhatTheyCommit() {
    connect(pool(postgres()));
    assertThat(afterLoadAnd(_ -> unchecked(() -> shop.plain(id, NO_QUERY)))).isEqualTo("new");
    assertThat(afterLoadAnd(_ -> List.of(sql.update("DELETE FROM log"), query()))).isEqualTo("new");
    assertThat(afterLoadAnd(TransactionStatus::setRollbackOnly)).isNull();
    assertThat(afterLoadAnd(_ -> rename("newer"))).isNull();
    assertThat(afterLoadAnd(_ -> sql.execute("DO $$ BEGIN END $$"))).isNull();
    assertThat(afterLoadAnd(_ -> sql.execute("ROLLBACK"))).isNull();
    assertThat(afterLoadAnd(_ -> elsewhere(() -> cache.evictIfPresent(id)))).isNull();
  }

  @Test
  void writerSeesTheEvictionOfWhatItHolds() {
    connect(pool(postgres()));
    afterLoadAnd(_ -> {
      elsewhere(() -> cache.evictIfPresent(id));
      assertThat(unchecked(() -> shop.plain(id, () -> "again"))).isEqualTo("again");
    });
  }

  @Test
  void valuesThatUseHeldOnesAreDroppedWithThem() {
    connect(pool(postgres()));
    var outer = UUID.randomUUID();
    afterLoadAnd(_ -> List.of(rename("newer"), unchecked(() -> shop.plain(outer, this::load))));
    assertThat(cache.get(outer)).isNull();
  }

  @Test
  void silentRollbacksStoreNothing() {
    connect(pool(postgres()));
    var streaming = new JdbcTemplate(sql.getDataSource());
    streaming.setFetchSize(1);
    for (JdbcTemplate failing : List.of(sql, streaming)) {
      Runnable fail = () -> failing.queryForList("SELECT 1 / (3 - n) FROM generate_series(1, 3) n");
      Consumer<TransactionStatus> caught =
          _ -> assertThatThrownBy(fail::run).isInstanceOf(DataAccessException.class);
      assertThat(afterLoadAnd(caught)).isNull();
      Consumer<TransactionStatus> put = _ -> shop.put(id, "renamed " + rename("new"));
      assertThat(after(put.andThen(caught))).isNull();
    }
    assertThat(query()).isEqualTo("old");
    Consumer<TransactionStatus> undone =
        _ -> {
          sql.execute("SAVEPOINT one");
          rename("new");
          load();
          sql.execute("ROLLBACK TO SAVEPOINT one");
          assertThat(load()).isEqualTo("old");
        };
    assertThat(after(undone)).isNull();
  }

  @Test
  void methodThatRollsBackItsOwnWriteIsNotStored() {
    connect(pool(postgres()));
    unchecked(() -> shop.plain(id, () -> transactions.execute(this::renameAndRollBack)));
    assertThat(shared()).isNull();
  }

  private String renameAndRollBack(TransactionStatus status) {
    status.setRollbackOnly();
    rename("new");
    return query();
  }

  @Test
  void newTransactionSharesAlthoughTheSuspendedOneHasWritten() {
    connect(pool(postgres()));
    transactions.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
    after(_ -> {
      rename("new");
      assertThat(during(() -> {})).isEqualTo("old");
    });
  }

  @Test
  void readUncommittedNeverStores() {
    var configured = pool(mariadb());
    configured.setTransactionIsolation("TRANSACTION_READ_UNCOMMITTED");
    var initialised = pool(mariadb());
    initialised.setConnectionInitSql("SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED");
    for (var pool : List.of(configured, initialised)) {
      connect(pool);
      assertThat(after(_ -> load())).isNull();
      assertThat(after(_ -> unchecked(() -> shop.update(id, this::query)))).isNull();
      load();
      assertThat(shared()).isNull();
    }
  }

  @Test
  void statedIsolationLastsAsLongAsOnTheServer() {
    var pool = pool(mariadb());
    pool.setMaximumPoolSize(1);
    connect(pool);
    load(); // It waits until our own connection has had its turn.
    assertThat(during(() -> sql.execute("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")))
        .isNull();
    assertThat(during(() -> {})).isEqualTo("old");
    sql.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED");
    assertThat(during(() -> {})).isNull();
    sql.execute("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ");
    assertThat(during(() -> {})).isEqualTo("old");
  }

  @Test
  void parameterMayNameTheIsolation() {
    connect(pool(postgres()));
    var set = "SELECT set_config(?, ?, false)";
    assertThat(during(() -> sql.queryForList(set, "app.tenant", "acme"))).isEqualTo("old");
    sql.queryForList(set, "default_transaction_isolation", "repeatable read");
    assertThat(during(() -> List.of(query(), elsewhere(() -> cache.evictIfPresent(id))))).isNull();
  }

  @Test
  void eachTargetOfLazyRouterHasItsOwnIsolation() {
    var dirty = pool(mariadb());
    dirty.setTransactionIsolation("TRANSACTION_READ_UNCOMMITTED");
    var route = new ThreadLocal<String>();
    var router =
        new AbstractRoutingDataSource() {
          @Override
          protected Object determineCurrentLookupKey() {
            return route.get();
          }
        };
    router.setDefaultTargetDataSource(pool(mariadb()));
    router.setTargetDataSources(Map.of("dirty", dirty));
    router.afterPropertiesSet();
    var lazy = new LazyConnectionDataSourceProxy(router);
    connect(lazy);
    assertThat(sql.getDataSource()).isSameAs(lazy);
    assertThat(during(() -> {})).isEqualTo("old");
    assertThat(during(() -> rename("new"))).isNull();
    Runnable chooseLate =
        () -> {
          cache.get(UUID.randomUUID(), () -> "no query");
          route.set("dirty");
        };
    assertThat(during(chooseLate)).isNull();
  }

  @Test
  void poolKeepsItsTypeItsMetricsAndItsTransaction() {
    var pool = pool(postgres());
    connect(pool);
    var metadata = new HikariDataSourcePoolMetadata((HikariDataSource) sql.getDataSource());
    Runnable throughTarget =
        () -> {
          assertThat(metadata.getActive()).isPositive();
          new JdbcTemplate(pool).update("UPDATE item SET name = 'new'");
        };
    assertThat(during(throughTarget)).isNull();
    assertThat(query()).isEqualTo("old");
  }

  @Test
  void spyOfThePoolCanBeVerified() throws SQLException {
    var spy = Mockito.spy(asBean(application, pool(postgres())));
    spy.getConnection().close();
    Mockito.verify(spy).getConnection();
  }

  @Test
  void statementsKeepTheInterfacesOfTheirDriver() {
    connect(new DriverManagerDataSource(postgres()));
    onConnection(own -> {
      var all =
          List.of(own.createStatement(), own.prepareStatement(SELECT), own.prepareCall(SELECT));
      return assertThat(all).hasOnlyElementsOfType(PGStatement.class).containsAll(all);
    });
    assertThat(during(() -> {})).isEqualTo("old");
    assertThat(during(() -> rename("new"))).isNull();
    ConnectionCallback<?> cast = own -> ((PGStatement) own.createStatement()).getLastOID();
    assertThat(during(() -> onConnection(cast))).isNull();
  }

  @Test
  void poolWithItsOwnTypeOfConnectionsIsLeftAlone() {
    var pool =
        new DriverManagerDataSource(postgres()) {
          @Override
          public PgConnection getConnection() throws SQLException {
            return (PgConnection) super.getConnection();
          }
        };
    connect(pool);
    assertThat(sql.getDataSource()).isSameAs(pool);
  }

  @Test
  void wrappedSingleConnectionIsNotBorrowed() {
    var borrowers = ConcurrentHashMap.<Thread>newKeySet();
    try (var single =
        new SingleConnectionDataSource(postgres(), true) {
          @Override
          public Connection getConnection() throws SQLException {
            borrowers.add(Thread.currentThread());
            return super.getConnection();
          }
        }) {
      connect(new ProxyDataSource(single));
      assertThat(during(() -> {})).isEqualTo("old");
    }
    assertThat(borrowers).containsOnly(Thread.currentThread());
  }

  @Test
  void sqliteInMemoryKeepsItsConnection() {
    var borrowers = ConcurrentHashMap.<Thread>newKeySet();
    var pool =
        new HikariDataSource() {
          @Override
          public Connection getConnection() throws SQLException {
            borrowers.add(Thread.currentThread());
            return super.getConnection();
          }
        };
    pools.add(pool);
    pool.setJdbcUrl("jdbc:sqlite::memory:");
    connect(pool);
    assertThat(during(() -> {})).isEqualTo("old");
    assertThat(borrowers).containsOnly(Thread.currentThread());
  }

  @Test
  void slowConnectionOfOurOwnDelaysNoStatement() {
    var release = new CountDownLatch(1);
    var caller = Thread.currentThread();
    connect(
        new DriverManagerDataSource(postgres()) {
          @Override
          public Connection getConnection() throws SQLException {
            if (Thread.currentThread() != caller) {
              Mono.fromCallable(() -> release.await(1, TimeUnit.HOURS)).block();
            }
            return super.getConnection();
          }
        });
    assertThat(during(() -> {})).isNull();
    release.countDown();
  }

  @Test
  void withoutObservationOnlyReadOnlyTransactionsShareAtOnce() {
    try (var blind = CachingTest.start("cacheservice.jdbc.observe=false")) {
      var pool = pool(mariadb());
      connect(blind, pool);
      assertThat(sql.getDataSource()).isSameAs(pool);
      assertThat(during(() -> {})).isNull();
      assertThat(after(_ -> load())).isEqualTo("old");
      transactions.setReadOnly(true);
      assertThat(during(this::query)).isEqualTo("old");
      assertThat(during(() -> List.of(query(), elsewhere(() -> cache.evictIfPresent(id)))))
          .isNull();
    }
  }

  @Test
  void mybatisReadsItsRowsAgain() throws Exception {
    connect(pool(postgres()));
    var factory = new SqlSessionFactoryBean();
    factory.setDataSource(sql.getDataSource());
    factory.getObject().getConfiguration().addMapper(Items.class);
    var items = new SqlSessionTemplate(factory.getObject()).getMapper(Items.class);
    for (Style style : List.of(Style.PLAIN, Style.TWO_ANNOTATIONS)) {
      Consumer<TransactionStatus> work =
          _ -> {
            items.find().put("name", "unsaved");
            unchecked(() -> style.call(shop, id, () -> items.find().get("name")));
          };
      assertThat(after(work)).isEqualTo("old");
    }
  }

  @Test
  void writersNeedPermitsToo() {
    connect(pool(postgres()));
    var limited = application.getBean(CacheManager.class).getCache("limited");
    var node = DriverServiceGrpc.newBlockingStub(application.getBean(CacheClient.class).channel());
    var other = GetRequest.newBuilder().setKey("limited:other").setLease(LeaseOptions.newBuilder());
    Callable<String> holdsThePermit =
        () -> {
          assertThat(node.get(other.build()).getLoadFailure().getMayWait()).isTrue();
          return "loaded";
        };
    var reserved = UUID.randomUUID();
    after(_ -> {
      rename("new");
      limited.get(reserved, holdsThePermit);
      Consumer<TransactionStatus> beside =
          _ -> List.of(sql.update("DELETE FROM log"), limited.get(reserved, holdsThePermit));
      elsewhere(() -> after(beside));
      limited.evict(id);
      limited.get(id, holdsThePermit);
    });
  }

  @Test
  void uncachedCallsAreCountedByReason() {
    connect(pool(mariadb()));
    var registry = new SimpleMeterRegistry();
    application.getBean(MeterBinder.class).bindTo(registry);
    var counted = application.getBean(CacheManager.class).getCache("counted");
    after(status -> counted.get(id, () -> renameAndRollBack(status)));
    after(_ -> {
      query();
      elsewhere(() -> counted.evictIfPresent(id));
      counted.get(id, this::query);
    });
    counted.get(UUID.randomUUID(), Thread::currentThread);
    counted.put(id, Thread.currentThread());
    counted.get(id, () -> elsewhere(() -> counted.evictIfPresent(id)));
    var counters =
        registry.get("cacheservice.client.uncached").tag("cacheservice.namespace", "counted");
    assertThat(counters.functionCounters())
        .allMatch(counter -> counter.count() == 1)
        .map(counter -> counter.getId().getTag("cacheservice.reason"))
        .containsExactlyInAnyOrder(
            "transaction", "old_reads", "unstorable", "set_became_deletion", "lost_lease");
  }
}
