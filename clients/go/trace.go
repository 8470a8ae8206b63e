package cacheservice

import (
	"context"
	"errors"
	"fmt"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"
)

// span records one call. Its zero value records nothing. It never contains keys, so it has no error messages either.
type span struct{ trace.Span }

// startSpan uses the provider of the caller's span, so tracing needs no setup and costs nothing while it is off.
func startSpan(ctx context.Context, name string) (context.Context, span) {
	parent := trace.SpanFromContext(ctx)
	if !parent.SpanContext().IsSampled() {
		return ctx, span{}
	}
	ctx, child := parent.TracerProvider().Tracer("cacheservice").Start(ctx, name, trace.WithSpanKind(trace.SpanKindClient),
		trace.WithAttributes(attribute.String("db.system.name", "cacheservice"), attribute.String("db.operation.name", name)))
	return ctx, span{child}
}

func (s span) end(err *error) {
	if s.Span == nil {
		return
	}
	switch err := *err; {
	case errors.Is(err, ErrCacheMiss), errors.Is(err, ErrNotFound):
		s.SetAttributes(attribute.String("cacheservice.outcome", "miss"))
	case err != nil && err != ErrConflict && err != ErrLockBusy:
		name := fmt.Sprintf("%T", err)
		if e, ok := errors.AsType[*Error](err); ok {
			name = e.Code.String()
		}
		s.SetAttributes(attribute.String("error.type", name))
		s.SetStatus(codes.Error, "")
	}
	s.End()
}

// traceparent returns the W3C trace context of a sampled span, or "".
func traceparent(ctx context.Context) string {
	if s := trace.SpanContextFromContext(ctx); s.IsSampled() {
		return fmt.Sprintf("00-%s-%s-01", s.TraceID(), s.SpanID())
	}
	return ""
}
