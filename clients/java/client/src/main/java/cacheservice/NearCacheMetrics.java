package cacheservice;

import cacheservice.near.Holder;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.common.Attributes;

/** A class of its own, because OpenTelemetry may be absent. */
final class NearCacheMetrics {
  private NearCacheMetrics() {}

  /** Returns what ends the reports. */
  static Runnable observe(OpenTelemetry telemetry, String address, Holder holder) {
    int colon = address.lastIndexOf(':');
    var server = Attributes.builder().put("server.address", address.substring(0, colon).replaceAll("[\\[\\]]", ""))
        .put("server.port", Long.parseLong(address.substring(colon + 1))).build();
    var meter = telemetry.getMeter("cacheservice");
    var hits = meter.counterBuilder("cacheservice.client.near_cache.hits").setUnit("{key}").buildObserver();
    var copies = meter.upDownCounterBuilder("cacheservice.client.near_cache.copies").setUnit("{key}").buildObserver();
    var size = meter.upDownCounterBuilder("cacheservice.client.near_cache.size").setUnit("By").buildObserver();
    return meter.batchCallback(() -> {
      var stats = holder.stats();
      hits.record(stats.hits(), server);
      copies.record(stats.copies(), server);
      size.record(stats.bytes(), server);
    }, hits, copies, size)::close;
  }
}
