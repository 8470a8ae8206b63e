package cacheservice.spring;

import static org.junit.jupiter.api.Assertions.*;

import java.io.IOException;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.interceptor.CacheResolver;
import org.springframework.cache.transaction.TransactionAwareCacheDecorator;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;

/** An application that has decorators of its own around our caches. */
class DecoratorTest {
  private static final int CALLERS = 20;
  private static final CountDownLatch MISSES = new CountDownLatch(CALLERS);

  private static ConfigurableApplicationContext context;
  private static Users users;

  public static class Users {
    @Cacheable(cacheNames = "decorated", cacheResolver = "prefixing", key = "#p0", unless = "#result == 'draft'")
    public String decorated(int id, Callable<String> query) throws Exception { return query.call(); }

    @Cacheable(cacheNames = "careless", cacheResolver = "prefixing", key = "#p0")
    public String careless(int id, Callable<String> query) throws Exception { return query.call(); }
  }

  @ImportAutoConfiguration(CacheserviceAutoConfiguration.class)
  @EnableCaching
  static class Application {
    @Bean Users users() { return new Users(); }

    @Bean CacheResolver prefixing(CacheManager manager) {
      return call -> call.getOperation().getCacheNames().stream()
          .map(name -> prefixed(new TransactionAwareCacheDecorator(manager.getCache(name)))).toList();
    }
  }

  /** The cache "careless" forgets its prefix in the method with a loader. */
  private static Cache prefixed(Cache cache) {
    return (Cache) Proxy.newProxyInstance(Cache.class.getClassLoader(), new Class<?>[] {Cache.class}, (proxy, method, arguments) -> {
      boolean hasLoader = List.of(method.getParameterTypes()).contains(Callable.class);
      if (arguments != null && !(hasLoader && cache.getName().equals("careless"))) arguments[0] = "a-" + arguments[0];
      try {
        Object result = method.invoke(cache, arguments);
        if (result == null && method.getName().equals("get") && arguments[0].equals("a-1") && cache.getName().equals("decorated")) MISSES.countDown();
        return result;
      } catch (InvocationTargetException error) {
        throw error.getCause();
      }
    });
  }

  @BeforeAll
  static void start() {
    context = SpringApplication.run(Application.class, "--cacheservice.addresses=" + Node.SHARED.address,
        "--cacheservice.timeout=60s", "--spring.main.web-application-type=none", "--spring.main.banner-mode=off");
    users = context.getBean(Users.class);
  }

  @AfterAll
  static void stop() {
    context.close();
  }

  private static Cache cache(String name) { return context.getBean(CacheManager.class).getCache(name); }

  @Test
  void callersBehindADecoratorShareOneQuery() throws Exception {
    var queries = new AtomicInteger();
    var calls = new ArrayList<FutureTask<String>>();
    for (int n = 0; n < CALLERS; n++) {
      calls.add(new FutureTask<>(() -> users.decorated(1, () -> {
        MISSES.await();
        return "row " + queries.incrementAndGet();
      })));
      new Thread(calls.get(n)).start();
    }
    for (var call : calls) assertEquals("row 1", call.get());
    assertEquals("row 1", cache("decorated").get("a-1", String.class));
  }

  @Test
  void behindADecoratorNoFailedRefusedOrEvictedValueIsStored() throws Exception {
    assertThrows(IOException.class, () -> users.decorated(2, () -> { throw new IOException(); }));
    assertEquals("draft", users.decorated(2, () -> "draft"));
    assertEquals("old", users.decorated(2, () -> {
      cache("decorated").evict("a-2");
      return "old";
    }));
    assertEquals("new", users.decorated(2, () -> "new"));
  }

  @Test
  void aDecoratorThatLoadsUnderAnotherKeyIsOnlyReadAndWritten() throws Exception {
    cache("careless").put(1, "somebody else's");
    assertEquals(List.of("own", "own"), List.of(users.careless(1, () -> "own"), users.careless(1, () -> "again")));
  }
}
