package shop;

import java.io.Serializable;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;
import java.util.stream.LongStream;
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
      return teapot(id);
    }

    @Cacheable(cacheNames = "products", sync = true)
    public Product sync(long id) {
      return plain(id);
    }

    /** This cache's namespace has near_cache = true. A record is immutable, so its callers share it. */
    @Cacheable("popular")
    public Product popular(long id) {
      return teapot(id);
    }

    /** A list is not, so each caller decodes its own. */
    @Cacheable("popular")
    public List<Product> page(String name) {
      return LongStream.range(0, 100).mapToObj(Catalog::teapot).collect(Collectors.toList());
    }

    private static Product teapot(long id) {
      return new Product(id, "Teapot", "It holds a litre. ".repeat(10), 2500);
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
    @GetMapping("/hits/{method}/{calls}")
    double[] hits(@PathVariable String method, @PathVariable int calls) {
      Runnable call = switch (method) {
        case "plain" -> () -> catalog.plain(0);
        case "popular" -> () -> catalog.popular(0);
        case "page" -> () -> catalog.page("first");
        default -> throw new IllegalArgumentException(method);
      };
      long[] nanos = new long[calls];
      for (int i = 0; i < calls; i++) {
        long start = System.nanoTime();
        call.run();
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
