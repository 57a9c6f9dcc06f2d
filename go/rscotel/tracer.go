// Package rscotel continues OpenTelemetry traces from a publish to its handler.
//
//	traces := rsc.WithTracer(rscotel.Tracer{})
//	producer := rsc.NewProducer[Order]("order-events", traces)
//	err := rsc.Consume(ctx, "order-events", "billing", handle, traces)
package rscotel

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"rsc.invalid/rsc"
)

// Tracer is an [rsc.Tracer]. Each call of a handler gets a span such as "process order-events", which
// is a child of the span around the publish. A batch starts a trace of its own, with a link to each
// publish.
//
// Messages carry the W3C trace context, whichever propagator the application has configured, because
// other languages read it.
type Tracer struct {
	// Provider creates the spans. Default: the global one.
	Provider trace.TracerProvider
}

// TraceContext implements [rsc.Tracer].
func (Tracer) TraceContext(ctx context.Context) (traceparent, tracestate string) {
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, carrier)
	return carrier["traceparent"], carrier["tracestate"]
}

// StartCall implements [rsc.Tracer], by the semantic conventions for the messaging operation "process".
func (t Tracer) StartCall(ctx context.Context, call rsc.Call) (context.Context, func(error)) {
	attributes := []attribute.KeyValue{
		attribute.String("messaging.system", "redis"),
		attribute.String("messaging.operation.name", "process"),
		attribute.String("messaging.operation.type", "process"),
		attribute.String("messaging.destination.name", call.Stream),
		attribute.String("messaging.consumer.group.name", call.Group),
	}
	var links []trace.Link
	for _, message := range call.Messages {
		if publisher := publisherOf(message); publisher.IsValid() {
			links = append(links, trace.Link{SpanContext: publisher, Attributes: attributesOf(message)})
		}
	}
	// The span around Consume is not the parent, or one trace would get all messages.
	if surrounding := trace.LinkFromContext(ctx); surrounding.SpanContext.IsValid() {
		links = append(links, surrounding)
	}
	var parent trace.SpanContext
	if call.IsBatch {
		attributes = append(attributes, attribute.Int("messaging.batch.message_count", len(call.Messages)))
	} else {
		attributes = append(attributes, attributesOf(call.Messages[0])...)
		parent = publisherOf(call.Messages[0])
	}

	provider := t.Provider
	if provider == nil {
		provider = otel.GetTracerProvider()
	}
	ctx, span := provider.Tracer("rsc", trace.WithInstrumentationVersion(rsc.Version)).Start(
		trace.ContextWithSpanContext(ctx, parent),
		"process "+call.Stream,
		trace.WithSpanKind(trace.SpanKindConsumer),
		trace.WithAttributes(attributes...),
		trace.WithLinks(links...),
	)
	return ctx, func(err error) {
		_, isDeclined := errors.AsType[*rsc.DeclinedError](err)
		if err != nil && !isDeclined && !errors.Is(context.Cause(ctx), rsc.ErrSkipped) {
			span.SetStatus(codes.Error, "")
			span.SetAttributes(attribute.String("error.type", fmt.Sprintf("%T", err)))
			span.RecordError(err)
		}
		span.End()
	}
}

func attributesOf(message rsc.Envelope) []attribute.KeyValue {
	return []attribute.KeyValue{
		attribute.String("messaging.message.id", message.ID),
		attribute.String("messaging.destination.partition.id", strconv.Itoa(message.Shard)),
	}
}

func publisherOf(message rsc.Envelope) trace.SpanContext {
	carrier := propagation.MapCarrier{"traceparent": message.Traceparent, "tracestate": message.Tracestate}
	return trace.SpanContextFromContext(propagation.TraceContext{}.Extract(context.Background(), carrier))
}
