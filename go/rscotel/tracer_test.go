package rscotel_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"rsc.invalid/rsc"
	"rsc.invalid/rsc/rscotel"
	"rsc.invalid/rsc/rsctest"
)

// publishInSpan returns a stream with one message, and the span around its publish.
func publishInSpan(t *testing.T) (*rsctest.Stream, rsc.Option, *tracetest.SpanRecorder, trace.SpanContext) {
	recorder := tracetest.NewSpanRecorder()
	provider := sdk.NewTracerProvider(sdk.WithSpanProcessor(recorder))
	traces := rsc.WithTracer(rscotel.Tracer{Provider: provider})
	orders := rsctest.Config{Timeout: time.Minute}.Start(t).CreateStream("orders", "billing")
	ctx, request := provider.Tracer("test").Start(t.Context(), "request")
	if _, err := orders.Producer[int](traces).Publish(ctx, "a", 1); err != nil {
		t.Fatal(err)
	}
	return orders, traces, recorder, request.SpanContext()
}

func TestEachAttemptIsAChildOfThePublish(t *testing.T) {
	t.Parallel()
	orders, traces, recorder, request := publishInSpan(t)
	var active []trace.SpanID

	orders.Consume(func(ctx context.Context, _ *rsc.Message[int]) error {
		active = append(active, trace.SpanContextFromContext(ctx).SpanID())
		switch len(active) {
		case 1:
			return errors.New("out of stock")
		case 2:
			panic("out of stock")
		case 3:
			return rsc.Declined(0)
		}
		return nil
	}, traces)

	var statuses []codes.Code
	for i, span := range recorder.Ended() {
		statuses = append(statuses, span.Status().Code)
		hasGroup := slices.Contains(span.Attributes(), attribute.String("messaging.consumer.group.name", "billing"))
		isActive := span.SpanContext().SpanID() == active[i]
		if span.Name() != "process orders" || span.Parent().SpanID() != request.SpanID() || !hasGroup || !isActive {
			t.Errorf("got the span %+v", tracetest.SpanStubFromReadOnlySpan(span))
		}
	}
	if want := []codes.Code{codes.Error, codes.Error, codes.Unset, codes.Unset}; !slices.Equal(statuses, want) {
		t.Errorf("got %v, want %v", statuses, want)
	}
}

func TestBatchLinksToThePublish(t *testing.T) {
	t.Parallel()
	orders, traces, recorder, request := publishInSpan(t)

	orders.ConsumeBatches(func(context.Context, []*rsc.Message[int]) error { return nil }, traces)

	span := recorder.Ended()[0]
	if span.Parent().IsValid() || len(span.Links()) != 1 || span.Links()[0].SpanContext.SpanID() != request.SpanID() {
		t.Errorf("got the span %+v", tracetest.SpanStubFromReadOnlySpan(span))
	}
}
