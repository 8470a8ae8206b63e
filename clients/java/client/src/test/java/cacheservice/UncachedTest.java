package cacheservice;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cacheservice.driver.v1.ReleaseLeaseRequest;
import io.opentelemetry.api.common.AttributeKey;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.metrics.SdkMeterProvider;
import io.opentelemetry.sdk.testing.exporter.InMemoryMetricReader;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

@Timeout(60)
class UncachedTest {
  private static final EntryOptions<String> TEXT = EntryOptions.of(ValueCodec.text());

  private final UncachedCalls calls = new UncachedCalls((_, _) -> {});

  private void add(int times, String key, Uncached reason) {
    for (int i = 0; i < times; i++) {
      calls.add(key, reason);
    }
  }

  @Test
  void reasonIsLoggedOnceIfNothingIsStoredMeanwhile() {
    var warnings = new ArrayList<String>();
    Log.LOGGER.setFilter(
        line -> !(line.getMessage().contains("\"logged\"") && warnings.add(line.getMessage())));
    try {
      add(UncachedCalls.WARN_AFTER - 1, "logged:1", Uncached.NO_TENANT);
      calls.stored("logged:2");
      add(UncachedCalls.WARN_AFTER - 1, "logged:1", Uncached.NO_TENANT);
      add(100, "logged:1", Uncached.DECLINED);
      assertEquals(List.of(), warnings);
      add(1, "logged:1", Uncached.NO_TENANT);
      calls.stored("logged:2");
      add(100, "logged:1", Uncached.NO_TENANT);
    } finally {
      Log.LOGGER.setFilter(null);
    }
    assertEquals(1, warnings.size());
    assertTrue(warnings.getFirst().contains("(no_tenant): set the tenant"));
  }

  @Test
  void furtherNamespacesCountTogether() {
    for (int i = 0; i < UncachedCalls.MAX_NAMESPACES + 5; i++) {
      calls.add(i + ":key", Uncached.DECLINED);
    }
    var others = calls.counts().stream().filter(count -> count.namespace().equals("*"));
    assertEquals(List.of(5L), others.map(Uncached.Count::calls).toList());
  }

  @Test
  void reportsAddUpAndAreBoundedWhileOthersAreInFlight() {
    var sent = new ArrayList<ReleaseLeaseRequest>();
    var response = new CompletableFuture<Void>();
    var reports = new UncachedReports(each -> sent.add(each) ? response : null, Runnable::run);
    reports.add("first", Uncached.NO_TENANT);
    for (int i = 0; i < 6 * UncachedReports.MAX_WAITING; i++) {
      reports.add("key" + i % (2 * UncachedReports.MAX_WAITING), Uncached.LOST_LEASE);
    }
    assertEquals(1, sent.size());
    response.completeExceptionally(new IllegalStateException());
    assertEquals(1 + UncachedReports.MAX_WAITING, sent.size());
    assertEquals(3, sent.getLast().getUncached().getCalls());
  }

  @Test
  void oldReadsFillOnlyUnchangedKeysAndAreCountedOtherwise() {
    var reader = InMemoryMetricReader.create();
    var meters = SdkMeterProvider.builder().registerMetricReader(reader).build();
    var telemetry = OpenTelemetrySdk.builder().setMeterProvider(meters).build();
    try (var client = Fixtures.builder().metrics(telemetry).build()) {
      var changed = "aged:" + UUID.randomUUID();
      var unchanged = "aged:" + UUID.randomUUID();
      var snapshot = ReadTime.now();
      client.delete(changed);
      ValueLoader<String, RuntimeException> query =
          () -> {
            Claim.current().orElseThrow().readSince(snapshot);
            return "old";
          };
      client.getOrLoad(changed, TEXT, () -> client.getOrLoad(unchanged, TEXT, query));
      assertNull(client.get(changed, ValueCodec.text()));
      assertEquals("old", client.get(unchanged, ValueCodec.text()));
      assertFalse(client.reserveAsync(changed, snapshot).join().store("old", TEXT).join());

      var points =
          reader.collectAllMetrics().stream()
              .filter(metric -> metric.getName().equals("cacheservice.client.uncached"))
              .flatMap(metric -> metric.getLongSumData().getPoints().stream())
              .map(point ->
                  point.getAttributes().get(AttributeKey.stringKey("cacheservice.reason"))
                      + point.getValue());
      assertEquals(List.of("old_reads1"), points.toList());
    }
  }
}
