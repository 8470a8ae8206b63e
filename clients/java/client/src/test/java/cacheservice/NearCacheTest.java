package cacheservice;

import static cacheservice.Fixtures.untilLocal;
import static org.junit.jupiter.api.Assertions.*;

import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.v1.Attempt;
import cacheservice.v1.CacheServiceGrpc;
import cacheservice.v1.IncrementRequest;
import io.grpc.Context;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.metrics.SdkMeterProvider;
import io.opentelemetry.sdk.metrics.data.MetricData;
import io.opentelemetry.sdk.testing.exporter.InMemoryMetricReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.*;

/** Java's own hazards, with a real node. The shared scenarios are in clients/conformance. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class NearCacheTest {
  static final EntryOptions<String> TEXT = EntryOptions.of(ValueCodec.text());
  final CacheClient client = Fixtures.builder().nearCache(NearCache.of("asked:")).build();
  final String key = "exact:" + UUID.randomUUID();

  @AfterEach void close() { client.close(); }

  /** docs/guides/java.md quotes this. */
  @Test void theGuide() throws Exception {
    var addresses = Fixtures.address();

    var cache = CacheClient.builder(addresses).nearCache(NearCache.of("country:").maxBytes(64 << 20)).build();
    var options = EntryOptions.of(ValueCodec.text()).ttl(Duration.ofHours(1));

    try (cache) {
      assertEquals("Norway", untilLocal(cache, () -> cache.getOrLoad("country:no", options, () -> "Norway")));
    }
    assertEquals(0, cache.nearCacheStats().bytes());
  }

  @Test void eachKindOfReadIsServed() throws Exception {
    String missing = key + ":missing", absent = key + ":absent", plain = "plain:" + key;
    client.setAll(Map.of(key, "tea", plain, "milk"), TEXT);
    client.set(absent, null, TEXT);
    assertEquals("tea", untilLocal(client, () -> client.getAsync(key, TEXT.codec()).join()));
    assertEquals("tea", untilLocal(client, () -> client.getOrLoadAsync(key, TEXT, () -> fail("it is cached")).join()));
    assertEquals("tea", untilLocal(client, () -> client.claim(key, TEXT).value()));
    assertEquals(Optional.empty(), untilLocal(client, () -> client.find(missing, TEXT.codec())));
    assertEquals(Optional.of(new Cached<>(null, false)), untilLocal(client, () -> client.find(absent, TEXT.codec())));
    var all = untilLocal(client, () -> client.getAll(List.of(plain, missing, key, absent), TEXT.codec()));
    assertEquals(List.of(Map.entry(plain, "milk"), Map.entry(key, "tea")), List.copyOf(all.entrySet()));
  }

  @Test void onlyImmutableValuesAreShared() throws Exception {
    var message = Attempt.newBuilder().setRequestId(7).build();
    client.set(key, message, EntryOptions.of(ValueCodec.protobuf(Attempt.parser())));
    Callable<Attempt> read = () -> client.get(key, ValueCodec.protobuf(Attempt.parser()));
    assertSame(untilLocal(client, read), untilLocal(client, read));
    Arrays.fill(untilLocal(client, () -> client.get(key, ValueCodec.bytes())), (byte) 0);
    assertArrayEquals(message.toByteArray(), untilLocal(client, () -> client.get(key, ValueCodec.bytes())));
  }

  @Test void aLoadReplacesWhatACopyCannotServe() throws Exception {
    client.set(key, new byte[] {-1}, EntryOptions.of(ValueCodec.bytes()));
    untilLocal(client, () -> client.get(key, ValueCodec.bytes()));
    assertEquals("tea", client.getOrLoad(key, TEXT, () -> "tea"));

    var reserved = key + ":reserved";
    client.reserveAsync(reserved).join();
    assertNull(untilLocal(client, () -> client.get(reserved, TEXT.codec())));
    assertEquals("tea", client.getOrLoad(reserved, TEXT, () -> "tea"));
  }

  @Test void noLoaderReadsACopy() throws Exception {
    client.set(key, "tea", TEXT);
    Callable<String> read = () -> client.getOrLoad(key, TEXT, () -> "milk") + client.get(key, TEXT.codec());
    untilLocal(client, read);
    long hits = client.nearCacheStats().hits();
    try (var other = Fixtures.client()) {
      assertEquals("teatea", other.getOrLoad(key + ":outer", TEXT, read::call));
    }
    assertEquals("teatea", NearCache.bypassedIn(Context.current()).call(read));
    assertEquals(hits, client.nearCacheStats().hits());
  }

  @Test void aWriteByAStubIsSeenAtOnce() throws Exception {
    var counter = "asked:" + key;
    var stub = CacheServiceGrpc.newBlockingStub(client.channel());
    for (long count = 1; count <= 10; count++) {
      stub.increment(IncrementRequest.newBuilder().setKey(counter).setDelta(1).build());
      assertEquals(0, client.nearCacheStats().copies());
      assertEquals("" + count, untilLocal(client, () -> client.get(counter, TEXT.codec())));
    }
  }

  @Test void noThreadReadsAValueThatHasBeenReplaced() throws Exception {
    var acknowledged = new AtomicLong();
    client.set(key, "0", TEXT);
    var readers = Stream.generate(() -> new FutureTask<Void>(() -> {
      for (long least; (least = acknowledged.get()) >= 0; Thread.yield()) assertTrue(Long.parseLong(client.get(key, TEXT.codec())) >= least);
    }, null)).limit(2).toList();
    readers.forEach(reader -> new Thread(reader).start());
    try (var writer = Fixtures.client()) {
      for (long value = 1; value <= 30; value++) {
        untilLocal(client, () -> client.get(key, TEXT.codec()));
        writer.set(key, "" + value, TEXT);
        acknowledged.set(value);
      }
    } finally {
      acknowledged.set(-1);
    }
    for (var reader : readers) reader.get();
  }

  @Test void metrics() throws Exception {
    var reader = InMemoryMetricReader.create();
    var telemetry = OpenTelemetrySdk.builder().setMeterProvider(SdkMeterProvider.builder().registerMetricReader(reader).build()).build();
    try (var observed = Fixtures.builder().metrics(telemetry).build()) {
      untilLocal(observed, () -> observed.get(key, TEXT.codec()));
      var stats = observed.nearCacheStats();
      var name = "cacheservice.client.near_cache.";
      assertEquals(Map.of(name + "hits", stats.hits(), name + "copies", 1L, name + "size", stats.bytes()), reader.collectAllMetrics().stream()
          .collect(Collectors.toMap(MetricData::getName, metric -> metric.getLongSumData().getPoints().iterator().next().getValue())));
    }
    assertEquals(List.of(), List.copyOf(reader.collectAllMetrics()));
  }

  @Test void wrongOptionsAreRefused() {
    assertThrows(InvalidArgument.class, () -> NearCache.EXACT_ONLY.maxBytes(0));
    assertThrows(InvalidArgument.class, () -> NearCache.of(Collections.nCopies(101, "a:")));
  }
}
