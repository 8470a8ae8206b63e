package cacheservice;

import io.grpc.Metadata;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.Supplier;

/** Records nothing. Only {@link OpenTelemetryTracing} needs OpenTelemetry on the class path. */
class Tracing {
  /** The W3C headers of a span that is sampled. */
  record Parent(String header, String state) {
    private static final Metadata.Key<String> PARENT = Nodes.header("traceparent");
    private static final Metadata.Key<String> STATE = Nodes.header("tracestate");

    void addTo(Metadata headers) {
      headers.put(PARENT, header);
      if (!state.isEmpty()) {
        headers.put(STATE, state);
      }
    }
  }

  /** Returns null unless the current span is sampled. */
  Parent parent() {
    return null;
  }

  /** Runs a call in a span with the name that all clients give it. */
  <T, E extends Exception> T trace(String name, ValueLoader<T, E> call) throws E {
    return call.load();
  }

  /** The span ends with the future. */
  <T> CompletableFuture<T> traceAsync(String name, Supplier<CompletableFuture<T>> call) {
    return call.get();
  }

  /** Returns an executor whose tasks have the current span. */
  Executor following(Executor executor) {
    return executor;
  }
}
