package cacheservice.spring;

import static cacheservice.spring.TransactionTest.elsewhere;
import static cacheservice.spring.TransactionTest.unchecked;
import static org.assertj.core.api.Assertions.assertThat;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import cacheservice.spring.CachingTest.Style;
import cacheservice.spring.shop.Shop;
import com.zaxxer.hikari.HikariDataSource;
import io.r2dbc.spi.ConnectionFactories;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import org.junit.jupiter.api.*;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.r2dbc.connection.R2dbcTransactionManager;
import org.springframework.r2dbc.core.DatabaseClient;
import org.springframework.transaction.reactive.TransactionalOperator;
import org.springframework.transaction.support.TransactionTemplate;
import reactor.core.publisher.Mono;

/** The databases' own default is REPEATABLE READ, so no annotation tells the starter about it. */
@Timeout(120)
class SnapshotTest {
  static final String SELECT = "SELECT name FROM product";
  static final List<Process> SERVERS = new ArrayList<>();
  static ConfigurableApplicationContext application;
  static Shop shop;
  static Cache cache;
  final UUID id = UUID.randomUUID();

  @BeforeAll
  static void start() {
    shop = (application = CachingTest.start()).getBean(Shop.class);
    cache = application.getBean(CacheManager.class).getCache("products");
  }

  @AfterAll
  static void stop() throws Exception {
    application.close();
    for (Process server : SERVERS) server.getOutputStream().close();
  }

  static String portOf(String script) throws Exception {
    Process server = Node.python(script);
    SERVERS.add(server);
    String port = server.inputReader().readLine();
    assumeTrue(port != null || System.getenv("CI") != null, "the database has not started");
    return port;
  }

  @Test
  void mariaDbSharesNoRowFromASnapshotThatIsOlderThanItsLoad() throws Exception {
    checkJdbc("jdbc:mariadb://127.0.0.1:" + portOf("mariadb.py") + "/shop?user=root");
  }

  @Test
  void postgresSharesNoRowFromASnapshotThatIsOlderThanItsLoad() throws Exception {
    String port = portOf("postgres.py");
    checkJdbc("jdbc:postgresql://127.0.0.1:" + port + "/postgres?user=postgres&options=-c%20default_transaction_isolation=repeatable%5C%20read");

    var database = ConnectionFactories.get("r2dbc:postgresql://postgres@127.0.0.1:" + port + "/postgres");
    var sql = DatabaseClient.create(database);
    sql.sql("ALTER ROLE postgres SET default_transaction_isolation = 'repeatable read'").then().block();
    Mono<String> query = sql.sql(SELECT).mapValue(String.class).one();
    Mono<Void> change = Mono.fromRunnable(() -> elsewhere(() -> sql.sql("UPDATE product SET name = 'newest'").then().block()));
    Mono<String> read = query.then(change).then(shop.mono(id, query));
    assertThat(TransactionalOperator.create(new R2dbcTransactionManager(database)).transactional(read).block()).isEqualTo("new");
    assertThat(cache.get(id)).isNull();
  }

  private void checkJdbc(String url) {
    try (var pool = new HikariDataSource()) {
      pool.setJdbcUrl(url);
      pool.setMaximumPoolSize(2);
      var sql = new JdbcTemplate(pool);
      var transactions = new TransactionTemplate(new JdbcTransactionManager(pool));
      sql.execute("CREATE TABLE product AS SELECT 'old or new' AS name");
      Callable<String> query = () -> sql.queryForObject(SELECT, String.class);
      var calls = new ArrayList<Callable<String>>(List.of(() -> shop.update(id, query)));
      for (Style style : Style.values()) calls.add(() -> style.call(shop, id, query));
      for (boolean isReadOnly : new boolean[] {false, true}) {
        transactions.setReadOnly(isReadOnly);
        for (var call : calls) {
          sql.update("UPDATE product SET name = 'old'");
          transactions.executeWithoutResult(status -> {
            unchecked(query);
            elsewhere(() -> sql.update("UPDATE product SET name = 'new'"));
            assertThat(unchecked(call)).isEqualTo("old");
          });
          assertThat(cache.get(id)).isNull();

          // This snapshot begins within the load.
          transactions.execute(status -> unchecked(call));
          assertThat(cache.get(id, String.class)).isEqualTo("new");
          cache.evict(id);
        }
      }
    }
  }
}
