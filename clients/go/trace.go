package cacheservice

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/metadata"
)

const maxTracestateBytes = 512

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

// traceContext has the W3C headers of a sampled span, and is otherwise empty.
type traceContext struct{ parent, state string }

func traceContextOf(ctx context.Context) traceContext {
	s := trace.SpanContextFromContext(ctx)
	if !s.IsSampled() {
		return traceContext{}
	}
	state := s.TraceState().String()
	if len(state) > maxTracestateBytes { // Only whole members may be dropped.
		state = state[:max(0, strings.LastIndexByte(state[:maxTracestateBytes+1], ','))]
	}
	return traceContext{fmt.Sprintf("00-%s-%s-01", s.TraceID(), s.SpanID()), state}
}

// outgoing adds the headers to those of a unary call.
func (t traceContext) outgoing(ctx context.Context) context.Context {
	if t.parent != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "traceparent", t.parent)
	}
	if t.state != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "tracestate", t.state)
	}
	return ctx
}

// traceColumns returns the fields of an ExchangeRequest. There are no states unless a span has one.
func traceColumns(traces []traceContext) (parents, states []string) {
	hasState := slices.ContainsFunc(traces, func(t traceContext) bool { return t.state != "" })
	for _, t := range traces {
		if parents = append(parents, t.parent); hasState {
			states = append(states, t.state)
		}
	}
	return parents, states
}
