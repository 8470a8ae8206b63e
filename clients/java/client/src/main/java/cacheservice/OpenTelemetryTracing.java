package cacheservice;

import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.Tracer;
import io.opentelemetry.context.Context;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.Supplier;

/** Records calls within sampled spans. No span has a key, and so none has an error's message. */
final class OpenTelemetryTracing extends Tracing {
  private static final int MAX_STATE_BYTES = 512;

  private final Tracer tracer;

  private OpenTelemetryTracing(Tracer tracer) {
    this.tracer = tracer;
  }

  static Tracing of(OpenTelemetry telemetry) {
    return new OpenTelemetryTracing(telemetry.getTracer("cacheservice"));
  }

  @Override
  Parent parent() {
    var span = Span.current().getSpanContext();
    if (!span.isSampled()) {
      return null;
    }
    var state = new StringBuilder();
    span.getTraceState()
        .forEach((key, value) -> {
          var member = (state.isEmpty() ? "" : ",") + key + "=" + value;
          if (state.length() + member.length() <= MAX_STATE_BYTES) {
            state.append(member);
          }
        });
    return new Parent("00-" + span.getTraceId() + "-" + span.getSpanId() + "-01", state.toString());
  }

  @Override
  <T, E extends Exception> T trace(String name, ValueLoader<T, E> call) throws E {
    if (!Span.current().getSpanContext().isSampled()) {
      return call.load();
    }
    var span = start(name);
    Throwable failure = null;
    try (var _ = span.makeCurrent()) {
      return call.load();
    } catch (Exception | Error error) {
      failure = error;
      throw error;
    } finally {
      end(span, failure);
    }
  }

  @Override
  <T> CompletableFuture<T> traceAsync(String name, Supplier<CompletableFuture<T>> call) {
    if (!Span.current().getSpanContext().isSampled()) {
      return call.get();
    }
    var span = start(name);
    try (var _ = span.makeCurrent()) {
      var result = call.get();
      result.whenComplete((_, error) -> end(span, Nodes.unwrapped(error)));
      return result;
    } catch (RuntimeException | Error error) {
      end(span, error);
      throw error;
    }
  }

  @Override
  Executor following(Executor executor) {
    return Context.current().wrap(executor);
  }

  private Span start(String name) {
    return tracer
        .spanBuilder(name)
        .setSpanKind(SpanKind.CLIENT)
        .setAttribute("db.system.name", "cacheservice")
        .setAttribute("db.operation.name", name)
        .startSpan();
  }

  private static void end(Span span, Throwable error) {
    if (error != null) {
      var type =
          error instanceof CacheServiceException own ? own.reason() : error.getClass().getName();
      span.setAttribute("error.type", type).setStatus(StatusCode.ERROR);
    }
    span.end();
  }
}
