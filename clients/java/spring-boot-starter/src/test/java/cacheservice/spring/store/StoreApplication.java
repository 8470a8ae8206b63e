package cacheservice.spring.store;

import jakarta.persistence.EntityManager;
import java.util.concurrent.Phaser;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.LongFunction;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.Caching;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.interceptor.CacheResolver;
import org.springframework.cache.interceptor.SimpleCacheResolver;
import org.springframework.context.annotation.Bean;
import org.springframework.data.jpa.repository.JpaRepository;
import org.springframework.data.jpa.repository.config.EnableJpaRepositories;
import org.springframework.data.redis.cache.RedisCacheManager;
import org.springframework.data.redis.cache.RedisCacheWriter;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;

/** An ordinary application with JPA and open-in-view, which can use either of two caches. */
@SpringBootApplication
@EnableCaching
@EnableJpaRepositories(considerNestedRepositories = true)
public class StoreApplication {
  /** The runs of the cached methods that the pages call. */
  public static final AtomicInteger LOADS = new AtomicInteger();

  /** A request that is told to pause passes it twice after it has loaded its customer. */
  public static final Phaser PAUSE = new Phaser();

  @Bean
  LettuceConnectionFactory redisConnections(@Value("${redis.port}") int port) {
    return new LettuceConnectionFactory("127.0.0.1", port);
  }

  /** It is no CacheManager, which would take the place of the starter's. */
  @Bean
  CacheResolver redis(LettuceConnectionFactory connections) {
    var writer = RedisCacheWriter.create(connections, options -> options.immediateWrites());
    return new SimpleCacheResolver(RedisCacheManager.builder(writer).build());
  }

  interface Customers extends JpaRepository<Customer, Long> {}

  interface Products extends JpaRepository<Product, Long> {
    Product findByNameContainingIgnoreCase(String name);
  }

  /** The cached methods. */
  @Service
  public static class Catalog {
    private final Products products;
    private final EntityManager entities;
    private volatile LongFunction<String> body;

    Catalog(Products products, EntityManager entities) {
      this.products = products;
      this.entities = entities;
    }

    @Cacheable("teas")
    Product inCacheservice(long id) {
      return load(id);
    }

    @Cacheable(cacheNames = "teas", cacheResolver = "redis")
    Product inRedis(long id) {
      return load(id);
    }

    /** Deletes the product from both caches. */
    @CacheEvict("teas")
    @Caching(evict = @CacheEvict(cacheNames = "teas", cacheResolver = "redis"))
    public void evict(long id) {}

    /** Has a plain argument, and does what {@link #willRun} has set. */
    @Cacheable("names")
    public String name(long id) {
      return body.apply(id);
    }

    /** Sets the body of {@link #name}. */
    public void willRun(LongFunction<String> body) {
      this.body = body;
    }

    /** Gets an entity, and makes a query too. */
    @Cacheable(cacheNames = "names", key = "#id")
    public String nameFor(long id, Customer customer) {
      entities.createQuery("select count(*) from Product").getSingleResult();
      return customer.name;
    }

    /** Runs a query that Spring Data has derived. */
    public String search(String name) {
      return products.findByNameContainingIgnoreCase(name).name;
    }

    private Product load(long id) {
      LOADS.incrementAndGet();
      return products.findById(id).orElseThrow();
    }
  }

  @Service
  static class Visits {
    private final Customers customers;

    Visits(Customers customers) {
      this.customers = customers;
    }

    @Transactional
    Product record(Customer customer, LongFunction<Product> catalog) {
      customer.visits++;
      customers.saveAndFlush(customer);
      return catalog.apply(1);
    }
  }

  @RestController
  record Pages(Customers customers, Catalog catalog, Visits visits) {
    @GetMapping("/{cache}/{customer}")
    String product(
        @PathVariable String cache, @PathVariable long customer, boolean writes, boolean pauses) {
      Customer current = customers.findById(customer).orElseThrow();
      if (pauses) {
        PAUSE.arriveAndAwaitAdvance();
        PAUSE.arriveAndAwaitAdvance();
      }
      LongFunction<Product> cached =
          cache.equals("redis") ? catalog::inRedis : catalog::inCacheservice;
      return (writes ? visits.record(current, cached) : cached.apply(1)).name;
    }
  }
}
