// The calls of the Java client and of Jedis. ../workers.py describes the input and the output.

import cacheservice.CacheClient;
import cacheservice.EntryOptions;
import cacheservice.TopicEvent;
import cacheservice.ValueCodec;
import redis.clients.jedis.BinaryJedisPubSub;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.Jedis;
import redis.clients.jedis.params.ScanParams;
import redis.clients.jedis.params.SetParams;
import redis.clients.jedis.params.ZRangeParams;

static final int TTL = 600;
static final byte[] VALUE = "x".repeat(100).getBytes();
static final ValueCodec<byte[]> BYTES = ValueCodec.bytes();
static final EntryOptions<byte[]> LASTING = EntryOptions.of(BYTES);
static final EntryOptions<byte[]> EXPIRING = LASTING.ttl(Duration.ofSeconds(TTL));
static final String ONE = "member00010";
static final List<String> FIVE = IntStream.range(0, 5).mapToObj(number -> "member%05d".formatted(4 * number)).toList();

/** What a call works on. `entries` is the batch of that key, for the features that take one. */
record Input(String key, int size, byte[] value, Map<String, byte[]> entries) {
  byte[][] keys() { return bytes(entries.keySet()); }
  String twin() { return "{" + key + "}:twin"; }
}

/** The digests of Redis's scripts. */
String gcra;
String unlock;

static byte[][] bytes(Collection<String> texts) { return texts.stream().map(String::getBytes).toArray(byte[][]::new); }

long one(boolean hasWorked) { return hasWorked ? 1 : 0; }

long found(List<?> values) { return values.stream().filter(Objects::nonNull).count(); }

<T> T unused() { throw new IllegalStateException("a read that should hit has called its loader"); }

long ours(CacheClient c, String feature, Input in) {
  return switch (feature) {
    case "get" -> c.get(in.key, BYTES).length;
    case "set" -> one(c.set(in.key, in.value, EXPIRING) != 0);
    case "set, if absent" -> one(c.setIfAbsent(in.key, in.value, EXPIRING));
    case "delete" -> one(c.delete(in.key));
    case "touch" -> one(c.touch(in.key, Duration.ofSeconds(TTL)));
    case "incr" -> one(c.incr(in.key, 1) > 0);
    case "rate_limit" -> one(c.rateLimit(in.key, 100_000, Duration.ofDays(1)).allowed());
    case "lock" -> one(c.tryLock(in.key, Duration.ofSeconds(30), Duration.ZERO).orElseThrow().release());
    case "get_or_load" -> c.getOrLoad(in.key, EXPIRING, this::unused).length;
    case "get_or_load, a miss" -> c.getOrLoad(in.key, EXPIRING, () -> in.value).length;
    case "get_or_load_many" -> c.getOrLoadMany(in.entries.keySet(), EXPIRING, _ -> unused()).size();
    case "get_many" -> c.getAll(in.entries.keySet(), BYTES).size();
    case "set_many" -> {
      c.setAll(in.entries, LASTING);
      yield in.entries.size();
    }
    case "delete_many" -> c.deleteAll(in.entries.keySet());
    case "invalidate_tag" -> c.invalidateTag(in.key);
    case "invalidate_prefix" -> c.invalidatePrefix(in.key + ":");
    case "scan" -> c.scan(in.key + ":").stream().toList().size();
    case "publish" -> {
      try (var messages = c.subscribe(in.key, BYTES)) {
        yield IntStream.range(0, in.size).filter(_ -> c.publish(in.key, VALUE, BYTES) > 0 && messages.receive() instanceof TopicEvent.Message).count();
      }
    }
    default -> ourCollection(c, feature, in.key, in);
  };
}

long ourCollection(CacheClient c, String feature, String key, Input in) {
  return switch (feature) {
    case "hash.set" -> c.hash(key, BYTES).set("new", VALUE).added();
    case "hash.get" -> c.hash(key, BYTES).get(ONE).length;
    case "hash.get_many" -> c.hash(key, BYTES).getMany(FIVE).size();
    case "hash.all" -> c.hash(key, BYTES).all().size();
    case "hash.get_or_load" -> c.hash(key, BYTES).getOrLoad(this::unused).size();
    case "hash.incr" -> one(c.hash(key, BYTES).incr("n", 1).value() > 0);
    case "hash.remove" -> c.hash(key, BYTES).remove(ONE).removed();
    case "hash.size" -> c.hash(key, BYTES).size();
    case "list.push" -> one(c.list(key, BYTES).push(VALUE).done());
    case "list.pop" -> one(c.list(key, BYTES).pop().isPresent());
    case "list.range" -> c.list(key, BYTES).range(0, in.size / 2).size();
    case "list.get_or_load" -> c.list(key, BYTES).getOrLoad(0, 10, this::unused).size();
    case "list.size" -> c.list(key, BYTES).size();
    case "unsorted_set.add" -> c.unsortedSet(key).add("new").added();
    case "unsorted_set.remove" -> c.unsortedSet(key).remove(ONE).removed();
    case "unsorted_set.contains" -> one(c.unsortedSet(key).contains(ONE));
    case "unsorted_set.contains_many" -> c.unsortedSet(key).containsMany(FIVE).size();
    case "unsorted_set.members" -> c.unsortedSet(key).members().size();
    case "unsorted_set.get_or_load" -> c.unsortedSet(key).getOrLoad(this::unused).size();
    case "unsorted_set.random" -> c.unsortedSet(key).random(1).size();
    case "unsorted_set.union" -> c.unsortedSet(key).union(in.twin()).size();
    case "unsorted_set.intersection" -> c.unsortedSet(key).intersection(in.twin()).size();
    case "unsorted_set.size" -> c.unsortedSet(key).size();
    case "sorted_set.add" -> c.sortedSet(key).add("new", 9.5).added();
    case "sorted_set.incr" -> one(c.sortedSet(key).incr(ONE, 1).value() > 0);
    case "sorted_set.remove" -> c.sortedSet(key).remove(ONE).removed();
    case "sorted_set.remove_ranks" -> c.sortedSet(key).removeRanks(0, 5).removed();
    case "sorted_set.remove_scores" -> c.sortedSet(key).removeScores(0, 4).removed();
    case "sorted_set.range" -> c.sortedSet(key).range(0, in.size / 2).size();
    case "sorted_set.range_by_score" -> c.sortedSet(key).rangeByScore(5, 14).size();
    case "sorted_set.entries" -> c.sortedSet(key).entries(key, BYTES, 0, 10).stream().filter(entry -> entry.value() != null).count();
    case "sorted_set.get_or_load" -> c.sortedSet(key).getOrLoad(0, 10, this::unused).size();
    case "sorted_set.scores" -> c.sortedSet(key).scores(ONE).size();
    case "sorted_set.rank" -> one(c.sortedSet(key).rank(ONE).isPresent());
    case "sorted_set.count" -> c.sortedSet(key).count(5, 14);
    case "sorted_set.size" -> c.sortedSet(key).size();
    default -> throw new IllegalArgumentException(feature);
  };
}

/** `subscriber` gives another connection to the same server. */
long theirs(Jedis r, Supplier<Jedis> subscriber, String feature, Input in) {
  var key = in.key.getBytes();
  return switch (feature) {
    case "get", "get_or_load" -> r.get(key).length;
    case "set" -> one(r.set(key, in.value, new SetParams().ex(TTL)) != null);
    case "set, if absent" -> one(r.set(key, in.value, new SetParams().ex(TTL).nx()) != null);
    case "delete" -> r.del(key);
    case "touch" -> r.expire(key, TTL);
    case "incr" -> one(r.incr(key) > 0);
    case "rate_limit" -> (Long) r.evalsha(gcra, 1, in.key, "100000", "86400");
    case "lock" -> {
      var token = UUID.randomUUID().toString();
      yield r.set(in.key, token, new SetParams().ex(30).nx()) == null ? 0 : (Long) r.evalsha(unlock, 1, in.key, token);
    }
    case "get_or_load, a miss" -> one(r.get(key) == null) * theirs(r, subscriber, "set", in) * in.value.length;
    case "get_many", "get_or_load_many" -> found(r.mget(in.keys()));
    case "set_many" -> {
      var words = new ArrayList<byte[]>();
      in.entries.forEach((name, value) -> Collections.addAll(words, name.getBytes(), value));
      r.mset(words.toArray(byte[][]::new));
      yield in.entries.size();
    }
    case "delete_many" -> r.del(in.keys());
    case "invalidate_tag" -> r.unlink(Stream.concat(Stream.of(key), r.smembers(key).stream()).toArray(byte[][]::new)) - 1;
    case "invalidate_prefix" -> r.unlink(scan(r, in.key).toArray(String[]::new));
    case "scan" -> scan(r, in.key).size();
    case "publish" -> {
      var messages = new BinaryJedisPubSub() {
        long received;

        @Override public void onSubscribe(byte[] topic, int count) { r.publish(topic, VALUE); }

        @Override public void onMessage(byte[] topic, byte[] message) {
          if (++received < in.size) r.publish(topic, VALUE);
          else unsubscribe();
        }
      };
      subscriber.get().subscribe(messages, key);
      yield messages.received;
    }
    default -> theirCollection(r, feature, in.key, in);
  };
}

long theirCollection(Jedis r, String feature, String key, Input in) {
  return switch (feature) {
    case "hash.set" -> r.hset(key.getBytes(), "new".getBytes(), VALUE);
    case "hash.get" -> r.hget(key.getBytes(), ONE.getBytes()).length;
    case "hash.get_many" -> found(r.hmget(key.getBytes(), bytes(FIVE)));
    case "hash.all", "hash.get_or_load" -> r.hgetAll(key.getBytes()).size();
    case "hash.incr" -> one(r.hincrBy(key, "n", 1) > 0);
    case "hash.remove" -> r.hdel(key, ONE);
    case "hash.size" -> r.hlen(key);
    case "list.push" -> one(r.rpush(key.getBytes(), VALUE) > 0);
    case "list.pop" -> one(r.rpop(key.getBytes()) != null);
    case "list.range" -> r.lrange(key.getBytes(), 0, in.size / 2 - 1).size();
    case "list.get_or_load" -> r.lrange(key.getBytes(), 0, 9).size();
    case "list.size" -> r.llen(key);
    case "unsorted_set.add" -> r.sadd(key, "new");
    case "unsorted_set.remove" -> r.srem(key, ONE);
    case "unsorted_set.contains" -> one(r.sismember(key, ONE));
    case "unsorted_set.contains_many" -> r.smismember(key, FIVE.toArray(String[]::new)).stream().filter(isFound -> isFound).count();
    case "unsorted_set.members", "unsorted_set.get_or_load" -> r.smembers(key).size();
    case "unsorted_set.random" -> r.srandmember(key, 1).size();
    case "unsorted_set.union" -> r.sunion(key, in.twin()).size();
    case "unsorted_set.intersection" -> r.sinter(key, in.twin()).size();
    case "unsorted_set.size" -> r.scard(key);
    case "sorted_set.add" -> r.zadd(key, 9.5, "new");
    case "sorted_set.incr" -> one(r.zincrby(key, 1, ONE) > 0);
    case "sorted_set.remove" -> r.zrem(key, ONE);
    case "sorted_set.remove_ranks" -> r.zremrangeByRank(key, 0, 4);
    case "sorted_set.remove_scores" -> r.zremrangeByScore(key, 0, 4);
    case "sorted_set.range" -> r.zrangeWithScores(key, 0, in.size / 2 - 1).size();
    case "sorted_set.range_by_score" -> r.zrangeWithScores(key, ZRangeParams.zrangeByScoreParams(5, 14)).size();
    case "sorted_set.entries" -> found(r.mget(bytes(r.zrange(key, new ZRangeParams(0, 9).rev()).stream().map(id -> key + id).toList())));
    case "sorted_set.get_or_load" -> r.zrangeWithScores(key, 0, 9).size();
    case "sorted_set.scores" -> one(r.zscore(key, ONE) != null);
    case "sorted_set.rank" -> one(r.zrank(key, ONE) != null);
    case "sorted_set.count" -> r.zcount(key, 5, 14);
    case "sorted_set.size" -> r.zcard(key);
    default -> throw new IllegalArgumentException(feature);
  };
}

List<String> scan(Jedis r, String key) {
  var keys = new ArrayList<String>();
  var cursor = ScanParams.SCAN_POINTER_START;
  do {
    var page = r.scan(cursor, new ScanParams().match(key + ":*").count(1_000));
    keys.addAll(page.getResult());
    cursor = page.getCursor();
  } while (!cursor.equals(ScanParams.SCAN_POINTER_START));
  return keys;
}

final Map<String, CacheClient> clients = new HashMap<>();
/** By address and caller, since threads cannot share a Jedis. */
final Map<String, Jedis> peers = new ConcurrentHashMap<>();
final ExecutorService threads = Executors.newCachedThreadPool();

Jedis peer(String address, Object caller) { return peers.computeIfAbsent(address + "/" + caller, _ -> new Jedis(HostAndPort.from(address))); }

String turn(String feature, String side, String address, int size, int keyLength, int keys, int calls, int callers) throws Exception {
  var value = "x".repeat(size).getBytes();
  var inputs = IntStream.range(0, keys).mapToObj(number -> {
    var key = ("user:%0" + (keyLength - 5) + "d").formatted(number);
    var entries = new LinkedHashMap<String, byte[]>();
    for (int each = 0; feature.endsWith("_many") && !feature.contains(".") && each < size; each++) entries.put(key + ":" + each, VALUE);
    return new Input(key, size, value, entries);
  }).toList();
  var work = IntStream.range(0, callers).<Callable<Long>>mapToObj(caller -> {
    ToLongFunction<Input> call;
    if (side.equals("ours")) {
      var client = clients.computeIfAbsent(address, _ -> CacheClient.builder(address).timeout(Duration.ofMinutes(1)).build());
      call = input -> ours(client, feature, input);
    } else {
      var peer = peer(address, caller);
      Supplier<Jedis> subscriber = () -> peer(address, "subscriber");
      call = input -> theirs(peer, subscriber, feature, input);
    }
    return () -> {
      long items = 0;
      for (int number = caller; number < calls; number += callers) items += call.applyAsLong(inputs.get(number % keys));
      return items;
    };
  }).toList();
  long began = System.nanoTime(), items = 0;
  for (var done : threads.invokeAll(work)) items += done.get();
  return (System.nanoTime() - began) / 1e9 + " " + items;
}

void main(String[] scripts) throws Exception {
  gcra = scripts[0];
  unlock = scripts[1];
  try (threads) {
    for (String line; (line = IO.readln()) != null; ) {
      var words = line.split("\t");
      var numbers = Arrays.stream(words).skip(3).mapToInt(Integer::parseInt).toArray();
      IO.println(turn(words[0], words[1], words[2], numbers[0], numbers[1], numbers[2], numbers[3], numbers[4]));
    }
  } finally {
    clients.values().forEach(CacheClient::close);
  }
}
