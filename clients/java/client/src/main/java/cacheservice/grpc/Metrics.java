package cacheservice.grpc;

import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.common.Attributes;

/** The metrics of docs/guides/grpc-services.md. Only {@link #of} needs OpenTelemetry on the class path. */
class Metrics {
  void count(boolean isCached, String method, String outcome) {}
  void pending(int change) {}
  void dropped() {}

  static Metrics of(OpenTelemetry telemetry) {
    var meter = telemetry.getMeter("cacheservice");
    var calls = meter.counterBuilder("cacheservice.grpc.calls").setUnit("{call}").build();
    var invalidations = meter.counterBuilder("cacheservice.grpc.invalidations").setUnit("{call}").build();
    var pending = meter.upDownCounterBuilder("cacheservice.grpc.invalidations.pending").setUnit("{name}").build();
    var dropped = meter.counterBuilder("cacheservice.grpc.invalidations.dropped").setUnit("{name}").build();
    pending.add(0);
    dropped.add(0); // An alert on its growth needs a first value.
    return new Metrics() {
      @Override void count(boolean isCached, String method, String outcome) {
        (isCached ? calls : invalidations).add(1, Attributes.builder().put("rpc.method", method).put("cacheservice.outcome", outcome).build());
      }

      @Override void pending(int change) { pending.add(change); }
      @Override void dropped() { dropped.add(1); }
    };
  }
}
