package cacheservice;

import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.common.Attributes;

/** A class of its own, because OpenTelemetry may be absent. */
final class UncachedMetrics {
  private UncachedMetrics() {}

  /** Returns what ends the reports. */
  static Runnable observe(OpenTelemetry telemetry, UncachedCalls calls) {
    var counter =
        telemetry
            .getMeter("cacheservice")
            .counterBuilder("cacheservice.client.uncached")
            .setUnit("{call}")
            .buildWithCallback(measurement ->
                calls.counts().forEach(each -> measurement.record(each.calls(), of(each))));
    return counter::close;
  }

  private static Attributes of(Uncached.Count count) {
    return Attributes.builder()
        .put("cacheservice.namespace", count.namespace())
        .put("cacheservice.reason", count.reason().label())
        .build();
  }
}
