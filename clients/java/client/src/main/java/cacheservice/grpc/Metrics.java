package cacheservice.grpc;

import cacheservice.Removals;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.common.Attributes;

/** The metrics of docs/guides/grpc-services.md. Only {@link #of} needs OpenTelemetry on the class path. */
class Metrics {
  void count(boolean isCached, String method, String outcome) {}

  /** Returns what ends the reports. */
  Runnable observe(Removals queue) { return () -> {}; }

  static Metrics of(OpenTelemetry telemetry) {
    var meter = telemetry.getMeter("cacheservice");
    var calls = meter.counterBuilder("cacheservice.grpc.calls").setUnit("{call}").build();
    var invalidations = meter.counterBuilder("cacheservice.grpc.invalidations").setUnit("{call}").build();
    var pending = meter.upDownCounterBuilder("cacheservice.grpc.invalidations.pending").setUnit("{name}").buildObserver();
    var dropped = meter.counterBuilder("cacheservice.grpc.invalidations.dropped").setUnit("{name}").buildObserver();
    return new Metrics() {
      @Override void count(boolean isCached, String method, String outcome) {
        (isCached ? calls : invalidations).add(1, Attributes.builder().put("rpc.method", method).put("cacheservice.outcome", outcome).build());
      }

      @Override Runnable observe(Removals queue) {
        return meter.batchCallback(() -> {
          pending.record(queue.pending());
          dropped.record(queue.dropped());
        }, pending, dropped)::close;
      }
    };
  }
}
