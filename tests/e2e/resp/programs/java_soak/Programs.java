import static java.util.concurrent.TimeUnit.HOURS;

import io.lettuce.core.RedisClient;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.redisson.Redisson;
import org.redisson.config.Config;
import org.springframework.data.redis.cache.RedisCacheManager;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.RedisTemplate;
import org.springframework.data.redis.core.ScanOptions;
import org.springframework.data.redis.serializer.RedisSerializer;
import org.springframework.session.Session;
import org.springframework.session.SessionRepository;
import org.springframework.session.data.redis.RedisIndexedSessionRepository;
import org.springframework.session.data.redis.RedisSessionRepository;
import org.springframework.session.data.redis.config.ConfigureNotifyKeyspaceEventsAction;

/** Usage: java -ea Programs NAME PORT. See test_programs.py. */
public class Programs {
  static int port;

  public static void main(String[] args) {
    port = Integer.parseInt(args[1]);
    try {
      Programs.class.getDeclaredMethod(args[0]).invoke(null);
      System.exit(0);
    } catch (Exception error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  static void lettuce() {
    var client = RedisClient.create("redis://127.0.0.1:" + port).connect().sync();
    assert client.setex("a", 3600, "1").equals("OK");
    assert client.get("a").equals("1");
    assert client.incr("b") == 1;
    var values = client.mget("a", "none", "b").stream().map(each -> each.getValueOrElse("missing"));
    assert values.toList().equals(List.of("1", "missing", "1"));
    assert client.expire("b", 3600);
    assert client.del("a", "none", "b") == 2;
  }

  /** With Lettuce, put, evict and clear return before the server has replied. */
  static void spring_cache() throws Exception {
    var cache = RedisCacheManager.create(connections()).getCache("users");
    assert cache.get("a", () -> "Ada").equals("Ada");
    assert cache.get("a", () -> "not loaded").equals("Ada");
    cache.put("b", "Bob");
    while (!"Bob".equals(cache.get("b", String.class))) Thread.sleep(10);
    cache.evict("b");
    while (cache.get("b") != null) Thread.sleep(10);
    cache.clear();
    while (cache.get("a") != null) Thread.sleep(10);
  }

  static void spring_template() {
    var template = template();
    template.opsForValue().set("a", List.of(1));
    assert template.opsForValue().get("a").equals(List.of(1));
    template.opsForHash().put("b", "name", "Ada");
    assert template.opsForHash().entries("b").equals(Map.of("name", "Ada"));
    assert template.expire("b", Duration.ofHours(1));
    var pattern = ScanOptions.scanOptions().match(RedisSerializer.java().serialize("?")).build();
    assert Set.copyOf(template.scan(pattern).stream().toList()).equals(Set.of("a", "b"));
    assert template.delete(List.of("a", "none", "b")) == 2;
  }

  static void spring_session() {
    logInAndOut(new RedisSessionRepository(sessionTemplate()));
  }

  static void spring_session_indexed() {
    // EnableRedisIndexedHttpSession does this when the application starts.
    new ConfigureNotifyKeyspaceEventsAction().configure(connections().getConnection());
    logInAndOut(new RedisIndexedSessionRepository(sessionTemplate()));
  }

  static void redisson() throws Exception {
    var config = new Config();
    config.useSingleServer().setAddress("redis://127.0.0.1:" + port);
    var client = Redisson.create(config);
    var bucket = client.getBucket("a");
    bucket.set("Ada", Duration.ofHours(1));
    assert bucket.get().equals("Ada");
    assert bucket.delete();

    var map = client.getMapCache("users");
    assert map.put("a", "Ada", 1, HOURS) == null;
    assert map.get("a").equals("Ada");
    assert map.remainTimeToLive("a") > 0;
    assert map.remove("a").equals("Ada");
    assert map.get("a") == null;

    var lock = client.getLock("lock");
    var other = Redisson.create(config).getLock("lock");
    lock.lock();
    assert !other.tryLock();
    var waiting = other.lockAsync();
    lock.unlock();
    waiting.get();
    assert !lock.tryLock();
  }

  static <S extends Session> void logInAndOut(SessionRepository<S> sessions) {
    var created = sessions.createSession();
    created.setAttribute("user", "Ada");
    sessions.save(created);
    var found = sessions.findById(created.getId());
    var newId = found.changeSessionId();
    sessions.save(found);
    assert sessions.findById(created.getId()) == null;
    assert sessions.findById(newId).getAttribute("user").equals("Ada");
    sessions.deleteById(newId);
    assert sessions.findById(newId) == null;
  }

  static LettuceConnectionFactory connections() {
    var factory = new LettuceConnectionFactory("127.0.0.1", port);
    factory.start();
    return factory;
  }

  static RedisTemplate<String, Object> template() {
    var template = new RedisTemplate<String, Object>();
    template.setConnectionFactory(connections());
    template.afterPropertiesSet();
    return template;
  }

  /** Has the serializers of Spring Session's own configuration. */
  static RedisTemplate<String, Object> sessionTemplate() {
    var template = template();
    template.setKeySerializer(RedisSerializer.string());
    template.setHashKeySerializer(RedisSerializer.string());
    return template;
  }
}
