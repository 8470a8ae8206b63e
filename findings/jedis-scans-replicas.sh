#!/usr/bin/env bash
# Jedis's scan of a cluster returns each key once more for every replica.
#
# One would guess that `scanIteration` visits the primaries, as Jedis's `keys` does, and the scans of redis-py
# and Redisson. Jedis 8.0.2 visits every node that `CLUSTER SLOTS` names, so a program that counts or sums what
# it scans is wrong by the number of copies, although nothing changes during the scan.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/valkey" --channel conda-forge valkey-server=9.1.0
primary=$((12000 + RANDOM % 1000)) replica=$((13000 + RANDOM % 1000))
cli() { valkey/bin/valkey-cli -p "$@"; }
for port in $primary $replica; do
  valkey/bin/valkey-server --port "$port" --bind 127.0.0.1 --save "" --cluster-enabled yes \
    --cluster-config-file "$port.conf" --cluster-node-timeout 2000 --repl-diskless-sync-delay 0 > "$port.log" &
  until cli "$port" ping &> /dev/null; do sleep 0.1; done
done
cli $primary cluster addslotsrange 0 16383 > /dev/null
cli $replica cluster meet 127.0.0.1 $primary > /dev/null
until cli $replica cluster replicate "$(cli $primary cluster myid)" | grep -q OK; do sleep 0.1; done
until cli $primary set key value | grep -q OK && cli $primary cluster slots | grep -qx $replica &&
  test "$(cli $replica dbsize)" = 1; do sleep 0.1; done

cat > pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>finding</groupId><artifactId>finding</artifactId><version>0</version>
  <dependencies>
    <dependency><groupId>redis.clients</groupId><artifactId>jedis</artifactId><version>8.0.2</version></dependency>
  </dependencies>
</project>
XML
cat > Scan.java <<'JAVA'
import redis.clients.jedis.*;

class Scan {
  public static void main(String[] args) {
    var client = RedisClusterClient.create(new HostAndPort("127.0.0.1", Integer.parseInt(args[0])));
    var found = client.scanIteration(100, "*").collect(new java.util.ArrayList<>());
    System.out.println("the cluster has one key, and the scan returns " + found);
    System.exit(found.size() == 2 ? 0 : 1);
  }
}
JAVA
mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies
java -cp 'target/dependency/*' Scan.java $primary
