// Usage: Programs HOST PORT... See test_failover.py.
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisURI;
import io.lettuce.core.cluster.RedisClusterClient;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.function.BiConsumer;
import java.util.function.Function;
import org.redisson.Redisson;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.RedisSentinelClient;

public class Programs {
  static final String PASSWORD = "secret";
  static final int COUNTED = 50;

  public static void main(String[] args) {
    List<HostAndPort> nodes =
        Arrays.stream(args).skip(1).map(port -> new HostAndPort(args[0], Integer.parseInt(port))).toList();
    String[] urls = nodes.stream().map(node -> "redis://" + node).toArray(String[]::new);

    var login = DefaultJedisClientConfig.builder().password(PASSWORD).build();
    var jedisCluster =
        redis.clients.jedis.RedisClusterClient.builder().nodes(Set.copyOf(nodes)).clientConfig(login).build();
    var scanned = jedisCluster.scanIteration(100, "counted:*").collect(new java.util.ArrayList<>());
    assert scanned.size() == COUNTED : scanned;
    work("jedis/cluster", jedisCluster::set, jedisCluster::get);
    var jedisSentinel =
        RedisSentinelClient.builder().masterName("orders").sentinels(Set.copyOf(nodes)).clientConfig(login).build();
    work("jedis/sentinel", jedisSentinel::set, jedisSentinel::get);

    var uris = nodes.stream().map(node -> RedisURI.create("redis://" + PASSWORD + "@" + node)).toList();
    var lettuceCluster = RedisClusterClient.create(uris).connect().sync();
    assert lettuceCluster.keys("counted:*").size() == COUNTED && lettuceCluster.dbsize() < 2 * COUNTED;
    work("lettuce/cluster", lettuceCluster::set, lettuceCluster::get);
    var uri = RedisURI.builder().withSentinelMasterId("orders").withPassword(PASSWORD.toCharArray());
    nodes.forEach(node -> uri.withSentinel(RedisURI.create(node.getHost(), node.getPort())));
    var lettuceSentinel = RedisClient.create(uri.build()).connect().sync();
    work("lettuce/sentinel", lettuceSentinel::set, lettuceSentinel::get);

    Config cluster = new Config().setPassword(PASSWORD);
    cluster.useClusterServers().addNodeAddress(urls);
    work("redisson/cluster", Redisson.create(cluster));
    Config sentinel = new Config().setPassword(PASSWORD);
    sentinel.useSentinelServers().setMasterName("orders").addSentinelAddress(urls)
        .setCheckSentinelsList(urls.length > 1); // Redisson otherwise insists on two addresses.
    work("redisson/sentinel", Redisson.create(sentinel));
  }

  static void work(String name, RedissonClient client) {
    var pattern = org.redisson.api.options.KeysScanOptions.defaults().pattern("counted:*");
    assert client.getKeys().getKeysStream(pattern).count() == COUNTED && client.getKeys().count() < 2 * COUNTED;
    var lock = client.getLock(name + "/lock");
    lock.lock();
    lock.unlock();
    client.getTopic(name).addListener(String.class, (channel, message) -> {});
    assert client.getTopic(name).publish("news") == 1;
    work(name, (key, value) -> client.getBucket(key).set(value), key -> client.<String>getBucket(key).get());
  }

  static void work(String name, BiConsumer<String, String> set, Function<String, String> get) {
    new Thread(() -> {
      for (int count = 0; ; count++) {
        try {
          set.accept(name, "" + count);
          System.out.println(name + (("" + count).equals(get.apply(name)) ? " ok" : " wrong"));
        } catch (RuntimeException error) {
          System.out.println(name + " failed " + error);
        }
        java.util.concurrent.locks.LockSupport.parkNanos(100_000_000);
      }
    }).start();
  }
}
