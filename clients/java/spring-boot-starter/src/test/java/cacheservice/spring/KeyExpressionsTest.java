package cacheservice.spring;

import static org.assertj.core.api.Assertions.assertThat;

import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.CacheConfig;
import org.springframework.cache.annotation.CachePut;
import org.springframework.cache.annotation.Cacheable;

class KeyExpressionsTest {
  static final AtomicInteger RUNS = new AtomicInteger();

  @CacheConfig(cacheNames = "members")
  public static class Members {
    @Cacheable
    public String greeting(String name) { return "Hello, " + name + " " + RUNS.incrementAndGet(); }

    @Cacheable({"members", "members::b"})
    public String greetingInTwo(String name) { return greeting(name); }

    @CachePut
    public String greet(String name) { return greeting(name); }

    @Cacheable(key = "#name + ':' + 'email'")
    public String email(String name) { return "address of " + name; }

    @Cacheable(key = "'order:' + #name + '/' + (#number + 1)")
    public String order(String name, int number) { return "order of " + name; }

    @Cacheable(key = "'all'")
    public String all() { return "everybody"; }
  }

  @Test
  void anArgumentCannotSpellTheKeyOfAnotherMethod() {
    new ApplicationContextRunner()
        .withUserConfiguration(CachingTest.Application.class, Members.class)
        .withPropertyValues("cacheservice.addresses=" + Node.SHARED.address, "cacheservice.timeout=30s")
        .run(context -> {
          Members members = context.getBean(Members.class);
          for (String typed : List.of("ada:email", "order:ada/8", "all")) {
            context.getBean(CacheManager.class).getCache("members").put(typed, "cached by another process");
            assertThat(List.of(members.greeting(typed), members.greetingInTwo(typed), members.greet(typed))).allMatch(each -> each.startsWith("Hello"));
          }
          assertThat(List.of(members.email("ada"), members.order("ada", 7), members.all())).containsExactly("address of ada", "order of ada", "everybody");
          assertThat(context.getBean(CacheManager.class).getCache("members").get("ada:email", String.class)).isEqualTo("address of ada");
          for (String name : List.of("ada", "ada:emails", "order:ada", "allen")) assertThat(members.greeting(name)).isEqualTo(members.greeting(name));
        });
  }
}
