package cacheservice;

import static cacheservice.Nodes.SECOND;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cacheservice.CacheServiceException.WrongKind;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.testing.exporter.InMemorySpanExporter;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.data.SpanData;
import io.opentelemetry.sdk.trace.export.SimpleSpanProcessor;
import java.util.ArrayDeque;
import java.util.List;
import java.util.UUID;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class TracingTest {
  static final EntryOptions<String> TEXT = EntryOptions.of(ValueCodec.text());
  final InMemorySpanExporter spans = InMemorySpanExporter.create();
  final OpenTelemetrySdk telemetry =
      OpenTelemetrySdk.builder()
          .setTracerProvider(
              SdkTracerProvider.builder()
                  .addSpanProcessor(SimpleSpanProcessor.create(spans))
                  .build())
          .build();
  final String key = "test:" + UUID.randomUUID();

  @Test
  void callsInSampledSpanAreRecordedWithoutTheirKeys() {
    var request = telemetry.getTracer("test").spanBuilder("request").startSpan();
    try (var client = Fixtures.builder().tracing(telemetry).build()) {
      client.delete(key);
      try (var _ = request.makeCurrent()) {
        client.getOrLoad(key, TEXT, () -> "row");
        assertThrows(WrongKind.class, client.unsortedSet(key)::size);
        client.invalidatePrefix(key);

        var call =
            new KeyCall(client.stored.nodes, Operation.value(key, false), SECOND, Call.DIRECT);
        var sent = new Batch(new ArrayDeque<>(List.of(call))).request(1, new ClockReading(1, 0), 0);
        var parent = request.getSpanContext();
        assertEquals(
            List.of("00-" + parent.getTraceId() + "-" + parent.getSpanId() + "-01"),
            sent.getTraceparentsList());
      }
    }
    var ended = spans.getFinishedSpanItems();
    assertEquals(
        List.of("load", "get_or_load", "unsorted_set.size", "invalidate_prefix"),
        ended.stream().map(SpanData::getName).toList());
    assertEquals(ended.get(1).getSpanId(), ended.get(0).getParentSpanId());
    assertTrue(ended.get(2).getAttributes().asMap().containsValue("WRONG_KIND"));
    assertFalse(ended.toString().contains(key));
  }
}
