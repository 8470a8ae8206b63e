package cacheservice.spring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import cacheservice.CacheClient;
import cacheservice.EntryOptions;
import cacheservice.ValueCodec;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.support.StaticListableBeanFactory;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.CachePut;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.transaction.TransactionAwareCacheManagerProxy;
import org.springframework.context.ApplicationContext;
import org.springframework.core.ResolvableType;
import tools.jackson.databind.PropertyNamingStrategies;
import tools.jackson.databind.json.JsonMapper;

/** Caches whose entries other languages read and write. */
class JsonTest {
  record User(long id, String fullName) {}

  static class Animal {
    public String name = "Rex";
  }

  static class Dog extends Animal {}

  record Typed(@JsonTypeInfo(use = JsonTypeInfo.Id.CLASS) Animal pet) {}

  @EnableCaching
  static class Users {
    @Cacheable(cacheNames = "json", key = "#key")
    public Optional<User> find(String key, User row) {
      return Optional.ofNullable(row);
    }

    @Cacheable(cacheNames = "json", key = "#key")
    public CompletableFuture<List<User>> team(String key, User row) {
      return completedFuture(List.of(row));
    }

    @Cacheable(cacheNames = "json", key = "#key", cacheManager = "decorated")
    public User decorated(String key, User row) {
      return row;
    }

    @CachePut(cacheNames = "json", key = "#key")
    public User save(String key, User row) {
      return row;
    }

    @Cacheable(cacheNames = "json", key = "#key")
    public Animal pet(String key, Animal row) {
      return row;
    }
  }

  static final EntryOptions<String> TEXT = EntryOptions.of(ValueCodec.text());
  static final User ADA = new User(7, "Ada");
  static final User OTHER = new User(8, "loaded again");
  static final String ADA_JSON = "{\"id\":7,\"full_name\":\"Ada\"}";

  final String key = UUID.randomUUID().toString();
  final ApplicationContextRunner runner =
      new ApplicationContextRunner()
          .withUserConfiguration(Users.class)
          .withConfiguration(AutoConfigurations.of(CacheserviceAutoConfiguration.class))
          .withBean(
              JsonMapper.class,
              () ->
                  JsonMapper.builder()
                      .propertyNamingStrategy(PropertyNamingStrategies.SNAKE_CASE)
                      .build())
          .withPropertyValues(
              "cacheservice.addresses=" + Node.SHARED.address,
              "cacheservice.timeout=30s",
              "cacheservice.caches.json.format=json");

  String stored(ApplicationContext context, String name) {
    return context.getBean(CacheClient.class).get("json:" + name, TEXT.codec());
  }

  @Test
  void entriesAreSharedWithOtherClients() {
    runner.run(context -> {
      var users = context.getBean(Users.class);
      assertThat(users.find(key, ADA)).contains(ADA);
      users.save(key + "put", ADA);
      assertThat(List.of(stored(context, key), stored(context, key + "put")))
          .containsOnly(ADA_JSON);

      var foreign = "[{\"full_name\": \"Ada\", \"id\": 7, \"unknown\": 1}]";
      context.getBean(CacheClient.class).set("json:" + key, foreign, TEXT);
      assertThat(users.team(key, OTHER).join()).containsExactly(ADA);
      assertThat(stored(context, key)).isEqualTo(foreign);
      assertThat(users.find(key, OTHER)).as("an entry of another type").contains(OTHER);

      context
          .getBeanFactory()
          .registerSingleton(
              "decorated",
              new TransactionAwareCacheManagerProxy(context.getBean(CacheManager.class)));
      assertThat(users.decorated(key + "put", OTHER)).isEqualTo(ADA);
      assertThat(List.of(users.decorated(key + "new", ADA), users.decorated(key + "new", OTHER)))
          .containsOnly(ADA);
    });
  }

  @Test
  void subclassIsReturnedButNotCached() {
    runner.run(context -> {
      assertThat(context.getBean(Users.class).pet(key, new Dog())).isInstanceOf(Dog.class);
      assertThat(stored(context, key)).isNull();
      context.getBean(Users.class).pet(key, new Animal());
      assertThat(stored(context, key)).isEqualTo("{\"name\":\"Rex\"}");
    });
  }

  @Test
  void directReadNeedsItsType() {
    runner.run(context -> {
      var cache = context.getBean(CacheManager.class).getCache("json");
      assertThat(cache.putIfAbsent(key, ADA)).isNull();
      assertThat(cache.putIfAbsent(key, OTHER).get()).isEqualTo(ADA);
      assertThat(cache.get(key, User.class)).isEqualTo(ADA);
      assertThatThrownBy(() -> cache.get(key)).hasMessageContaining("get(key, type)");
    });
  }

  record Product(Long id, String name) {}

  record Event(Map<String, Object> details) {}

  @Test
  void entryOfAnotherTypeIsUndecodable() throws Exception {
    var beans = new StaticListableBeanFactory();
    for (var mapper : List.of(Jackson2Mapper.of(beans), Jackson3Mapper.of(beans))) {
      var products =
          new JsonFormat(mapper)
              .codec(ResolvableType.forClassWithGenerics(List.class, Product.class));
      for (var other : List.of("[{\"id\":1,\"title\":\"Pen\"}]", "[{\"sku\":\"a\"}]")) {
        assertThatThrownBy(() -> products.decode(other.getBytes(UTF_8)))
            .hasMessageContaining("other properties");
      }
      var lessAndMore = "[{\"id\":1},{\"id\":2,\"name\":\"Pen\",\"price\":3}]";
      assertThat(products.decode(lessAndMore.getBytes(UTF_8)))
          .isEqualTo(List.of(new Product(1L, null), new Product(2L, "Pen")));
    }
  }

  @Test
  void fieldThatWouldChangeItsClassIsRefused() throws Exception {
    var format = new JsonFormat(Jackson3Mapper.of(new StaticListableBeanFactory()));
    var events = format.codec(ResolvableType.forClass(Event.class));
    var faithful = new Event(Map.of("count", 1, "name", "a"));
    assertThat(events.decode(events.encode(faithful))).isEqualTo(faithful);
    assertThatThrownBy(() -> events.encode(new Event(Map.of("count", 1L))))
        .hasMessageContaining("changed");
  }

  @Test
  void noEntryNamesItsClass() throws Exception {
    var beans = new StaticListableBeanFactory();
    for (var mapper : List.of(Jackson2Mapper.of(beans), Jackson3Mapper.of(beans))) {
      var format = new JsonFormat(mapper);
      var users = format.codec(ResolvableType.forClassWithGenerics(List.class, User.class));
      assertThat(users.decode(users.encode(List.of(ADA)))).isEqualTo(List.of(ADA));
      var named = "{\"pet\":{\"@class\":\"" + Dog.class.getName() + "\"}}";
      assertThatThrownBy(() ->
              format.codec(ResolvableType.forClass(Typed.class)).decode(named.getBytes(UTF_8)))
          .hasMessageContaining("denied resolution");
    }
  }
}
