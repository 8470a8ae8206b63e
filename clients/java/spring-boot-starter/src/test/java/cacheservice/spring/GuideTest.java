package cacheservice.spring;

import static org.assertj.core.api.Assertions.assertThat;

import cacheservice.CacheClient;
import cacheservice.ValueCodec;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import org.junit.jupiter.api.Test;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.Cacheable;

/** The sample in docs/guides/spring.md. */
class GuideTest {
  public record User(long id, String name) {}

  public static class Users {
    private final Map<Long, User> rows = new HashMap<>();

    @Cacheable("users")
    public Optional<User> find(long id) {
      return Optional.ofNullable(rows.get(id));
    }

    @CacheEvict(cacheNames = "users", key = "#user.id")
    public void save(User user) {
      rows.put(user.id(), user);
    }
  }

  @Test
  void aUserIsCachedUnderItsIdUntilItIsSaved() {
    new ApplicationContextRunner()
        .withUserConfiguration(CachingTest.Application.class, Users.class)
        .withPropertyValues("cacheservice.addresses=" + Node.SHARED.address, "cacheservice.timeout=30s")
        .withPropertyValues("cacheservice.allowed-packages=cacheservice.spring")
        .run(context -> {
          Users users = context.getBean(Users.class);
          for (User user : new User[] {new User(42, "Ada"), new User(42, "Grace")}) {
            users.save(user);
            assertThat(users.find(42)).contains(user);
            assertThat(context.getBean(CacheClient.class).get("users:42", ValueCodec.bytes())).isNotEmpty();
          }
        });
  }
}
