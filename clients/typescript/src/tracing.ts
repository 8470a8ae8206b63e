import { context, SpanKind, SpanStatusCode, trace, type Tracer } from "@opentelemetry/api";
import type { Scope } from "./call.js";
import { CacheError } from "./errors.js";

const MAX_TRACESTATE_BYTES = 512;
const SPAN_OPTIONS = { kind: SpanKind.CLIENT, attributes: { "db.system.name": "cacheservice" } };

/** Runs one call of the client in a span. Spans have neither keys nor error messages, which may contain keys. */
export function traced<T>(
  tracer: Tracer,
  name: string,
  signal: AbortSignal | undefined,
  run: (scope: Scope) => Promise<T>,
): Promise<T> {
  const span = tracer.startSpan(name, SPAN_OPTIONS);
  if (!span.isRecording()) return rejecting(run, { signal });
  span.setAttribute("db.operation.name", name);
  const { traceId, spanId, traceFlags, traceState } = span.spanContext();
  const headers = { parent: `00-${traceId}-${spanId}-0${traceFlags & 1}`, state: bounded(traceState?.serialize()) };
  return context
    .with(trace.setSpan(context.active(), span), () => rejecting(run, { signal, trace: headers }))
    .catch((error) => {
      span.setAttribute("error.type", error instanceof CacheError ? error.reason : (error?.name ?? "_OTHER"));
      span.setStatus({ code: SpanStatusCode.ERROR });
      throw error;
    })
    .finally(() => span.end());
}

/** Drops whole members from the end of a tracestate until it fits, and all of one that is no valid header. */
function bounded(state = ""): string {
  if (/[^ -~]/.test(state)) return "";
  if (state.length <= MAX_TRACESTATE_BYTES) return state;
  return state.slice(0, Math.max(0, state.lastIndexOf(",", MAX_TRACESTATE_BYTES)));
}

/** Turns an exception into a rejection, without the extra promise of an async function. */
function rejecting<T>(run: (scope: Scope) => Promise<T>, scope: Scope): Promise<T> {
  try {
    return run(scope);
  } catch (error) {
    return Promise.reject(error);
  }
}
