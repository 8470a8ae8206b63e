import java.util.Arrays;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.RedisClient;

/** Usage: java -ea Programs jedis PORT. See test_programs.py. */
public class Programs {
  public static void main(String[] args) {
    var patient = DefaultJedisClientConfig.builder().timeoutMillis(60_000).build(); // For busy test machines.
    var builder = RedisClient.builder().hostAndPort("127.0.0.1", Integer.parseInt(args[1]));
    try (var client = builder.clientConfig(patient).build()) {
      assert client.set("a", "1").equals("OK");
      assert client.get("a").equals("1");
      assert client.incr("b") == 1;
      assert client.mget("a", "none", "b").equals(Arrays.asList("1", null, "1"));
      assert client.expire("b", 3600) == 1;
      assert client.del("a", "none", "b") == 2;
    }
  }
}
