#!/usr/bin/env bash
# A key that exists, and that `keys` does not find by its exact name.
#
# One would guess that RedisTemplate sends a pattern as it sends a key. Its default serializer starts both with
# the bytes AC ED, which are not UTF-8. With Lettuce, Spring Data Redis 4.2.1 converts the pattern of KEYS to a
# String, so each of these bytes reaches the server as U+FFFD (EF BF BD), and nothing matches. There is no error,
# so `delete(keys(...))` deletes nothing. SCAN with the same bytes finds the key.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/valkey" --channel conda-forge valkey-server=9.1.0
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
valkey/bin/valkey-server --bind 127.0.0.1 --port "$port" --save "" --slowlog-log-slower-than 0 > log &

cat > pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>keys</artifactId><version>0</version>
  <dependencies>
    <dependency><groupId>io.lettuce</groupId><artifactId>lettuce-core</artifactId><version>7.9.0.RELEASE</version></dependency>
    <dependency><groupId>org.springframework.data</groupId><artifactId>spring-data-redis</artifactId><version>4.2.1</version></dependency>
  </dependencies>
</project>
XML
mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies

cat > Keys.java <<'JAVA'
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.RedisTemplate;
import org.springframework.data.redis.core.ScanOptions;
import org.springframework.data.redis.serializer.RedisSerializer;

public class Keys {
  public static void main(String[] args) {
    var factory = new LettuceConnectionFactory("127.0.0.1", Integer.parseInt(args[0]));
    factory.start();
    var template = new RedisTemplate<String, String>();
    template.setConnectionFactory(factory);
    template.afterPropertiesSet();

    template.opsForValue().set("user", "Ada");
    var pattern = ScanOptions.scanOptions().match(RedisSerializer.java().serialize("user")).build();
    var scanned = template.scan(pattern).stream().toList();
    var listed = template.keys("user");
    System.out.printf("hasKey: %s, scan: %s, keys: %s%n", template.hasKey("user"), scanned, listed);
    System.exit(scanned.size() == 1 && listed.isEmpty() ? 0 : 1);
  }
}
JAVA
java -cp 'target/dependency/*' Keys.java "$port"
echo "The pattern that the server received:"
valkey/bin/valkey-cli -p "$port" --no-raw slowlog get | grep -F '\xef\xbf\xbd'
