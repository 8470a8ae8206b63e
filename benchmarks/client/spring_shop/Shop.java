package shop;

import java.io.Serializable;
import java.util.Arrays;
import java.util.concurrent.atomic.AtomicInteger;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;

/** The service of the benchmark "spring". Its properties alone choose the cache. */
@SpringBootApplication
@EnableCaching
public class Shop {
  static final AtomicInteger QUERIES = new AtomicInteger();

  public record Product(long id, String name, String description, int cents) implements Serializable {}

  @Service
  public static class Catalog {
    private final JdbcTemplate database;

    Catalog(JdbcTemplate database) {
      this.database = database;
    }

    @Cacheable("products")
    public Product plain(long id) {
      QUERIES.incrementAndGet();
      database.execute("SELECT pg_sleep(0.25)");
      return new Product(id, "Teapot", "It holds a litre. ".repeat(10), 2500);
    }

    @Cacheable(cacheNames = "products", sync = true)
    public Product sync(long id) {
      return plain(id);
    }
  }

  @RestController
  record Pages(Catalog catalog, JdbcTemplate database) {
    @GetMapping("/plain/{id}")
    Product plain(@PathVariable long id) {
      return catalog.plain(id);
    }

    @GetMapping("/sync/{id}")
    Product sync(@PathVariable long id) {
      return catalog.sync(id);
    }

    @GetMapping("/other")
    Integer other() {
      return database.queryForObject("SELECT 1", Integer.class);
    }

    @GetMapping("/queries")
    int queries() {
      return QUERIES.getAndSet(0);
    }

    /** Returns the median and the p99 of sequential calls, in microseconds. */
    @GetMapping("/hits/{calls}")
    double[] hits(@PathVariable int calls) {
      long[] nanos = new long[calls];
      for (int i = 0; i < calls; i++) {
        long start = System.nanoTime();
        catalog.plain(0);
        nanos[i] = System.nanoTime() - start;
      }
      Arrays.sort(nanos);
      return new double[] {nanos[calls / 2] / 1e3, nanos[calls * 99 / 100] / 1e3};
    }
  }

  public static void main(String[] arguments) {
    SpringApplication.run(Shop.class, arguments);
  }
}
