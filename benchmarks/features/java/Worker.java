// The calls of the Java client and of Jedis. ../workers.py describes the input and the output.

import cacheservice.CacheClient;
import cacheservice.EntryOptions;
import cacheservice.ValueCodec;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.Jedis;
import redis.clients.jedis.params.ScanParams;
import redis.clients.jedis.params.SetParams;

static final int TTL = 600;
static final byte[] VALUE = "x".repeat(100).getBytes();
static final ValueCodec<byte[]> BYTES = ValueCodec.bytes();
static final EntryOptions<byte[]> LASTING = EntryOptions.of(BYTES), EXPIRING = LASTING.ttl(Duration.ofSeconds(TTL));

/** What a call works on. `entries` is the batch of that key, for the features that take one. */
record Input(String key, byte[] value, Map<String, byte[]> entries) {
  byte[][] keys() { return entries.keySet().stream().map(String::getBytes).toArray(byte[][]::new); }
}

long one(boolean hasWorked) { return hasWorked ? 1 : 0; }

long ours(CacheClient c, String feature, Input in) {
  return switch (feature) {
    case "get" -> c.get(in.key, BYTES).length;
    case "set" -> one(c.set(in.key, in.value, EXPIRING) != 0);
    case "set, if absent" -> one(c.setIfAbsent(in.key, in.value, EXPIRING));
    case "delete" -> one(c.delete(in.key));
    case "get_or_load" -> c.getOrLoad(in.key, EXPIRING, () -> new byte[0]).length;
    case "get_or_load, a miss" -> c.getOrLoad(in.key, EXPIRING, () -> in.value).length;
    case "get_many" -> c.getAll(in.entries.keySet(), BYTES).size();
    case "set_many" -> {
      c.setAll(in.entries, LASTING);
      yield in.entries.size();
    }
    case "delete_many" -> c.deleteAll(in.entries.keySet());
    case "invalidate_tag" -> c.invalidateTag(in.key);
    case "invalidate_prefix" -> c.invalidatePrefix(in.key + ":");
    default -> throw new IllegalArgumentException(feature);
  };
}

long theirs(Jedis r, String feature, Input in) {
  var key = in.key.getBytes();
  return switch (feature) {
    case "get", "get_or_load" -> r.get(key).length;
    case "set" -> one(r.set(key, in.value, new SetParams().ex(TTL)) != null);
    case "set, if absent" -> one(r.set(key, in.value, new SetParams().ex(TTL).nx()) != null);
    case "delete" -> r.del(key);
    case "get_or_load, a miss" -> one(r.get(key) == null) * theirs(r, "set", in) * in.value.length;
    case "get_many" -> r.mget(in.keys()).stream().filter(Objects::nonNull).count();
    case "set_many" -> {
      var words = new ArrayList<byte[]>();
      in.entries.forEach((name, value) -> Collections.addAll(words, name.getBytes(), value));
      r.mset(words.toArray(byte[][]::new));
      yield in.entries.size();
    }
    case "delete_many" -> r.del(in.keys());
    case "invalidate_tag" -> r.unlink(Stream.concat(Stream.of(key), r.smembers(key).stream()).toArray(byte[][]::new)) - 1;
    case "invalidate_prefix" -> {
      var keys = new ArrayList<String>();
      var cursor = ScanParams.SCAN_POINTER_START;
      do {
        var page = r.scan(cursor, new ScanParams().match(in.key + ":*").count(1_000));
        keys.addAll(page.getResult());
        cursor = page.getCursor();
      } while (!cursor.equals(ScanParams.SCAN_POINTER_START));
      yield r.unlink(keys.toArray(String[]::new));
    }
    default -> throw new IllegalArgumentException(feature);
  };
}

final Map<String, CacheClient> clients = new HashMap<>();
/** By address and caller, since threads cannot share a Jedis. */
final Map<String, Jedis> peers = new HashMap<>();
final ExecutorService threads = Executors.newCachedThreadPool();

String turn(String feature, String side, String address, int size, int keyLength, int keys, int calls, int callers) throws Exception {
  var value = "x".repeat(size).getBytes();
  var inputs = IntStream.range(0, keys).mapToObj(number -> {
    var key = ("user:%0" + (keyLength - 5) + "d").formatted(number);
    var entries = new LinkedHashMap<String, byte[]>();
    for (int each = 0; feature.endsWith("_many") && each < size; each++) entries.put(key + ":" + each, VALUE);
    return new Input(key, value, entries);
  }).toList();
  var work = IntStream.range(0, callers).<Callable<Long>>mapToObj(caller -> {
    ToLongFunction<Input> call;
    if (side.equals("ours")) {
      var client = clients.computeIfAbsent(address, _ -> CacheClient.builder(address).timeout(Duration.ofMinutes(1)).build());
      call = input -> ours(client, feature, input);
    } else {
      var peer = peers.computeIfAbsent(address + "/" + caller, _ -> new Jedis(HostAndPort.from(address)));
      call = input -> theirs(peer, feature, input);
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

void main() throws Exception {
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
