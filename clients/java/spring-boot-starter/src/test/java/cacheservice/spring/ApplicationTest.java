package cacheservice.spring;

import static cacheservice.spring.CachingTest.NO_QUERY;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import cacheservice.spring.shop.*;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import org.hibernate.LazyInitializationException;
import org.junit.jupiter.api.*;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.data.domain.PageRequest;
import org.springframework.data.domain.Sort;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** A whole application with Hibernate, a database and a web server, and nothing but the address set. */
@Timeout(60)
class ApplicationTest {
  static ConfigurableApplicationContext application;
  static Shop shop;
  static Owners owners;
  static TransactionTemplate transactions;
  final UUID id = UUID.randomUUID();

  static ConfigurableApplicationContext start(String... properties) {
    return new SpringApplicationBuilder(ShopApplication.class)
        .properties("cacheservice.addresses=" + Node.SHARED.address, "cacheservice.timeout=30s")
        .properties("server.port=0", "spring.main.banner-mode=off")
        .properties(properties)
        .run();
  }

  @BeforeAll
  static void startWithRows() {
    application = start();
    shop = application.getBean(Shop.class);
    owners = application.getBean(Owners.class);
    transactions = application.getBean(TransactionTemplate.class);
    Owner ada = owners.save(new Owner(1, "Ada", null));
    owners.saveAll(List.of(new Owner(2, "Bob", ada), new Owner(3, "Cy", ada)));
  }

  @AfterAll
  static void stop() {
    application.close();
  }

  static Cache cache(String name) {
    return application.getBean(CacheManager.class).getCache(name);
  }

  @Test
  void pagesOfEntitiesAreCached() {
    var request = PageRequest.of(1, 2, Sort.by("name"));
    owners.findAll(request);
    application.getBean(JdbcTemplate.class).update("UPDATE owner SET name = 'Di' WHERE id = 3");
    var page = owners.findAll(request);
    assertThat(page.map(Owner::getName)).containsExactly("Cy");
    assertThat(page.getTotalElements()).isEqualTo(3);
    assertThat(page.getPageable()).isEqualTo(request);
  }

  @Test
  void anAssociationThatWasNotLoadedIsNotEmpty() {
    owners.findById(2L);
    Owner bob = cache("owners").get(2, Owner.class);
    assertThat(bob.getParent().getId()).isEqualTo(1);
    assertThatThrownBy(bob.getParent()::getName).isInstanceOf(LazyInitializationException.class);
    assertThatThrownBy(bob.getChildren()::size).isInstanceOf(LazyInitializationException.class);
    owners.save(owners.findById(2L).orElseThrow());
    assertThat(application.getBean(JdbcTemplate.class).queryForObject("SELECT parent_id FROM owner WHERE id = 2", Long.class)).isOne();
  }

  @Test
  void loadedProxiesAndCollectionsKeepTheirCycles() {
    transactions.executeWithoutResult(status -> cache("owners").get(id, () -> {
      Owner proxy = owners.getReferenceById(1L);
      assertThat(proxy.getChildren()).hasSize(2);
      return proxy;
    }));
    Owner ada = cache("owners").get(id, Owner.class);
    assertThat(ada.getChildren()).hasSize(2).allMatch(child -> child.getParent() == ada);
  }

  @Test
  void anAssociationThatAGetterWrapsIsLoaded() {
    transactions.executeWithoutResult(status ->
        cache("owners").get(id, () -> Collections.unmodifiableSet(owners.getReferenceById(1L).getChildren())));
    assertThat(cache("owners").get(id, Set.class).size()).isEqualTo(2);
  }

  private String readElsewhere(String row) {
    return CompletableFuture.supplyAsync(() -> cache("products").get(id, () -> row)).join();
  }

  @Test
  void aReaderCannotCacheTheOldRowBeforeTheCommit() {
    List<Runnable> changes = List.of(() -> shop.evict(id), () -> shop.evictFirst(id), shop::clear, () -> shop.put(id, "new"));
    for (Runnable change : changes) {
      shop.evict(id);
      transactions.executeWithoutResult(status -> {
        change.run();
        assertThat(readElsewhere("old")).isEqualTo("old");
        assertThat(cache("products").get(id, () -> "own")).isEqualTo("own");
        assertThat(readElsewhere("old")).isEqualTo("old");
      });
      assertThat(readElsewhere("new")).isEqualTo("new");
    }
  }

  @Test
  void aRollbackLeavesNothingOfItsTransaction() {
    shop.put(id, "old");
    transactions.executeWithoutResult(status -> {
      shop.put(id, "uncommitted");
      owners.saveAndFlush(new Owner(4, "Di", null));
      cache("products").get("inserted", () -> "uncommitted");
      status.setRollbackOnly();
    });
    assertThat(cache("products").get(id)).isNull();
    assertThat(cache("products").get("inserted")).isNull();

    var nested = new TransactionTemplate(new JdbcTransactionManager(application.getBean(javax.sql.DataSource.class)));
    nested.setPropagationBehavior(TransactionDefinition.PROPAGATION_NESTED);
    nested.executeWithoutResult(outer -> nested.executeWithoutResult(inner -> {
      shop.put(id, "uncommitted");
      inner.setRollbackOnly();
    }));
    assertThat(readElsewhere("old")).isEqualTo("old");
  }

  @Test
  void anEntityThatIsChangedButNotFlushedIsNotShared() {
    transactions.executeWithoutResult(status -> {
      Owner ada = owners.getReferenceById(1L);
      cache("owners").get("before", ada::getName);
      ada.setName("Eve");
      assertThat(cache("owners").get("after", ada::getName)).isEqualTo("Eve");
      status.setRollbackOnly();
    });
    assertThat(cache("owners").get("before", String.class)).isEqualTo("Ada");
    assertThat(cache("owners").get("after")).isNull();
  }

  @Test
  void anEvictionInACallbackAfterTheCommitIsNotLost() {
    shop.put(id, "old");
    transactions.executeWithoutResult(status -> TransactionSynchronizationManager.registerSynchronization(
        new TransactionSynchronization() {
          @Override public void afterCommit() { shop.evict(id); }
        }));
    assertThat(cache("products").get(id)).isNull();
  }

  @Test
  void aListenerAfterTheCommitDoesNotFindTheOldValue() {
    shop.put(id, "old");
    var seen = new CompletableFuture<String>();
    transactions.executeWithoutResult(status -> {
      TransactionSynchronizationManager.registerSynchronization(
          new TransactionSynchronization() {
            @Override public void afterCompletion(int outcome) { seen.complete(cache("products").get(id, () -> "new")); }
          });
      shop.evict(id);
    });
    assertThat(seen).isCompletedWithValue("new");
  }

  @Test
  void aRefusedLoadIsA503InMvcAndWebFlux() throws Exception {
    for (int i = 0; i < 2; i++) assertThatThrownBy(() -> shop.failing("tea", NO_QUERY)).isInstanceOf(IllegalStateException.class);
    try (var reactive = start("spring.main.web-application-type=reactive",
        "spring.autoconfigure.exclude=org.springframework.boot.jdbc.autoconfigure.DataSourceAutoConfiguration")) {
      for (var server : List.of(application, reactive)) {
        for (String path : List.of("/plain/tea", "/mono/tea")) {
          var uri = URI.create("http://127.0.0.1:" + server.getEnvironment().getProperty("local.server.port") + path);
          var response = HttpClient.newHttpClient().send(HttpRequest.newBuilder(uri).build(), HttpResponse.BodyHandlers.ofString());
          assertThat(response.statusCode()).isEqualTo(503);
          assertThat(response.headers().firstValueAsLong("Retry-After").orElseThrow()).isBetween(2L, 600L);
        }
      }
    }
  }
}
