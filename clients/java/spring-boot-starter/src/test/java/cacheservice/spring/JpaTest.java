package cacheservice.spring;

import static cacheservice.spring.TransactionTest.elsewhere;
import static cacheservice.spring.store.StoreApplication.LOADS;
import static cacheservice.spring.store.StoreApplication.PAUSE;
import static org.assertj.core.api.Assertions.assertThat;

import cacheservice.spring.store.Customer;
import cacheservice.spring.store.Product;
import cacheservice.spring.store.StoreApplication;
import cacheservice.spring.store.StoreApplication.Catalog;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.List;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Consumer;
import java.util.function.LongFunction;
import java.util.stream.IntStream;
import org.hibernate.SessionFactory;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** An application with Spring Boot's defaults, on PostgreSQL. */
@Timeout(120)
class JpaTest {
  private static final int CLIENTS = 6;
  private static final int DELETIONS = 3;
  private static final int REQUESTS_PER_DELETION = 8;
  private static final AtomicLong KEYS = new AtomicLong();
  private static ConfigurableApplicationContext application;
  private static EntityManagerFactory factory;
  private static EntityManager entities;
  private static Catalog catalog;
  private static Cache names;

  private final TransactionTemplate transactions =
      new TransactionTemplate(application.getBean(PlatformTransactionManager.class));
  private long key;

  @BeforeAll
  static void start() {
    application =
        new SpringApplicationBuilder(StoreApplication.class)
            .properties(
                "cacheservice.addresses=" + Node.SHARED.address,
                "cacheservice.timeout=30s",
                "redis.port=" + Servers.portOf("redis_server.py"),
                "spring.datasource.url=jdbc:postgresql://127.0.0.1:%s/postgres?user=postgres"
                    .formatted(Servers.portOf("postgres.py")),
                "spring.jpa.hibernate.ddl-auto=create",
                "server.port=0",
                "spring.main.banner-mode=off")
            .run();
    factory = application.getBean(EntityManagerFactory.class);
    entities = SharedEntityManagerCreator.createSharedEntityManager(factory);
    catalog = application.getBean(Catalog.class);
    names = application.getBean(CacheManager.class).getCache("names");
  }

  @AfterAll
  static void stop() {
    if (application != null) {
      application.close();
    }
  }

  @BeforeEach
  void resetRows() {
    application
        .getBean(JdbcTemplate.class)
        .execute(
            """
            DELETE FROM product; DELETE FROM customer_notes; DELETE FROM customer;
            INSERT INTO customer (id, name, visits) SELECT generate_series(0, 9), 'Ada', 0;
            INSERT INTO product (id, name, seller_id) VALUES (1, 'Tea', null), (2, 'Pot', 1)\
            """);
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void requestsMakeAtMostOneTenthMoreQueriesThanWithRedis(boolean writes) throws Exception {
    long withRedis = queriesOfRequests("redis", writes);
    long own = queriesOfRequests("cacheservice", writes);
    assertThat(own).isLessThanOrEqualTo(withRedis + withRedis / 10);
    if (!writes) {
      assertThat(LOADS).hasValue(DELETIONS);
    }
  }

  /** Each deletion comes when all clients have loaded their customers, and are about to miss. */
  private long queriesOfRequests(String cache, boolean writes) throws Exception {
    var statistics = factory.unwrap(SessionFactory.class).getStatistics();
    statistics.setStatisticsEnabled(true);
    statistics.clear();
    LOADS.set(0);
    PAUSE.bulkRegister(CLIENTS + 1 - PAUSE.getRegisteredParties());
    try (var http = HttpClient.newHttpClient();
        var threads = Executors.newVirtualThreadPerTaskExecutor()) {
      for (int deletion = 0; deletion < DELETIONS; deletion++) {
        final var clients =
            IntStream.range(0, CLIENTS)
                .mapToObj(each -> "/%s/%d?writes=%b".formatted(cache, each, writes))
                .map(page -> threads.submit(() -> browse(http, page)))
                .toList();
        PAUSE.arriveAndAwaitAdvance();
        catalog.evict(1);
        PAUSE.arriveAndAwaitAdvance();
        for (var client : clients) {
          client.get();
        }
      }
    }
    return statistics.getPrepareStatementCount();
  }

  private static Void browse(HttpClient http, String page) throws Exception {
    String port = application.getEnvironment().getProperty("local.server.port");
    for (int i = 0; i < REQUESTS_PER_DELETION; i++) {
      var uri = URI.create("http://127.0.0.1:" + port + page + "&pauses=" + (i == 0));
      var response = http.send(HttpRequest.newBuilder(uri).build(), BodyHandlers.ofString());
      assertThat(response.body()).isEqualTo("Tea");
    }
    return null;
  }

  private String shared() {
    return elsewhere(() -> names.get(key, String.class));
  }

  private String call(LongFunction<String> body) {
    catalog.willRun(body);
    return catalog.name(key);
  }

  /** Returns what a request leaves in the cache, whose session has a customer before the call. */
  private String afterRequest(boolean isEvicted, Consumer<Customer> call) {
    key = KEYS.incrementAndGet();
    try (var session = factory.createEntityManager()) {
      TransactionSynchronizationManager.bindResource(factory, new EntityManagerHolder(session));
      var customer = entities.find(Customer.class, 1L);
      if (isEvicted) {
        elsewhere(() -> names.evictIfPresent(key));
      }
      call.accept(customer);
    } finally {
      TransactionSynchronizationManager.unbindResource(factory);
    }
    return shared();
  }

  @Test
  void oldEntitiesCountIfTheMethodCanHaveUsedThem() {
    var byId = "from Customer where id = 1";
    List<Consumer<Customer>> uses =
        List.of(
            customer -> catalog.nameFor(key, customer),
            customer -> call(_ -> customer.name),
            _ -> call(_ -> catalog.search("tea") + entities.find(Customer.class, 1L).name),
            _ -> call(_ -> entities.createQuery(byId, Customer.class).getSingleResult().name),
            _ -> call(_ -> entities.find(Product.class, 2L).seller.name),
            _ -> call(_ -> catalog.search("pot")));
    for (var use : uses) {
      assertThat(afterRequest(true, use)).as("use %d", uses.indexOf(use)).isNull();
      assertThat(afterRequest(false, use)).as("use %d", uses.indexOf(use)).isNotNull();
    }
  }

  @Test
  void otherEntitiesDoNotCount() {
    Consumer<Customer> search = _ -> call(_ -> catalog.search("tea"));
    List<Consumer<Customer>> calls =
        List.of(
            search,
            _ -> call(_ -> entities.find(Product.class, 1L).name),
            _ -> call(_ -> transactions.execute(_ -> catalog.search("tea"))),
            customer -> transactions.executeWithoutResult(_ -> search.accept(customer)),
            search.andThen(customer -> customer.name = "unsaved"));
    for (var call : calls) {
      assertThat(afterRequest(true, call)).as("call %d", calls.indexOf(call)).isEqualTo("Tea");
    }
  }

  /** Returns what the cache has after a transaction that changes an entity, loads, and goes on. */
  private String afterChange(Consumer<Product> change, Consumer<TransactionStatus> more) {
    resetRows();
    key = KEYS.incrementAndGet();
    transactions.executeWithoutResult(status -> {
      change.accept(entities.find(Product.class, 2L));
      call(_ -> entities.find(Product.class, 2L) instanceof Product pot ? pot.name : "gone");
      assertThat(shared()).isNull();
      more.accept(status);
    });
    return shared();
  }

  @Test
  void changesThatAreNotFlushedAreStoredOnlyIfTheyAreCommitted() {
    Consumer<Product> rename = pot -> pot.name = "Jug";
    assertThat(afterChange(rename, _ -> {})).isEqualTo("Jug");
    assertThat(afterChange(rename, TransactionStatus::setRollbackOnly)).isNull();
    assertThat(afterChange(rename, _ -> entities.find(Product.class, 2L).name = "Pot")).isNull();
    assertThat(afterChange(rename, _ -> entities.clear())).isNull();
    assertThat(afterChange(entities::remove, _ -> {})).isEqualTo("gone");
    assertThat(afterChange(entities::remove, _ -> entities.clear())).isNull();
    assertThat(afterChange(pot -> pot.seller.notes.add("late"), _ -> {})).isNull();
    transactions.setReadOnly(true);
    assertThat(afterChange(rename, _ -> {})).isNull();
  }

  @Test
  void entityThatTheMethodPersistsWaitsForTheCommit() {
    for (boolean commits : new boolean[] {false, true}) {
      key = KEYS.incrementAndGet();
      transactions.executeWithoutResult(status -> {
        call(JpaTest::persistProduct);
        assertThat(shared()).isNull();
        if (!commits) {
          status.setRollbackOnly();
        }
      });
      assertThat(shared()).isEqualTo(commits ? "Cup" : null);
    }
  }

  private static String persistProduct(long id) {
    var cup = new Product();
    cup.id = 100 + id;
    cup.name = "Cup";
    entities.persist(cup);
    return cup.name;
  }

  @Test
  void unchangedReadOnlyEntitiesFillTheCache() {
    key = KEYS.incrementAndGet();
    transactions.setReadOnly(true);
    transactions.execute(_ -> catalog.nameFor(key, entities.find(Customer.class, 1L)));
    assertThat(shared()).isEqualTo("Ada");
  }

  @Test
  void entitiesThatMayNeverHaveBeenCommittedAreNotStored() {
    var sql = application.getBean(JdbcTemplate.class);
    LongFunction<String> name = _ -> entities.find(Product.class, 1L).name;
    Consumer<TransactionStatus> undone =
        _ -> {
          sql.execute("SAVEPOINT one; UPDATE product SET name = 'undone'");
          name.apply(1);
          sql.execute("ROLLBACK TO SAVEPOINT one");
          assertThat(call(name)).isEqualTo("undone");
        };
    assertThat(afterRequest(false, _ -> transactions.executeWithoutResult(undone))).isNull();

    transactions.setIsolationLevel(TransactionDefinition.ISOLATION_READ_UNCOMMITTED);
    Consumer<Customer> dirtyRead = _ -> transactions.execute(_ -> name.apply(1));
    assertThat(afterRequest(false, dirtyRead.andThen(_ -> call(name)))).isNull();
  }

  @Test
  void changeOutsideOfTransactionsIsNotStored() {
    Consumer<Customer> call =
        customer -> {
          customer.name = "unsaved";
          call(_ -> entities.find(Customer.class, 1L).name);
        };
    assertThat(afterRequest(false, call)).isNull();
  }
}
