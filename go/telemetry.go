package rsc

import (
	"context"
	"errors"

	"rsc.invalid/rsc/internal/child"
)

// Metrics returns the metrics of all clients in this process, in the text format of Prometheus. It
// returns nothing while no client is running. Package rscprom adds them to a registry.
//
// Each path of [WithProgram] has its own child process. If several are running, Metrics covers only
// the clients of the oldest.
func Metrics(ctx context.Context) (string, error) {
	process := child.Running()
	if process == nil {
		return "", nil
	}
	text, err := process.Ask[string](ctx, "metrics", child.Object{})
	if errors.Is(err, ErrChildProcess) {
		// Its last client has closed meanwhile, or reports this error itself.
		return "", nil
	}
	return text, err
}

// Tracer connects the clients to a tracing library. It must be safe for concurrent use.
type Tracer interface {
	// TraceContext returns the W3C trace context that a publish stores, or empty strings.
	TraceContext(ctx context.Context) (traceparent, tracestate string)
	// StartCall starts the span of a call, and returns the handler's context. The consumer calls end
	// with the handler's error.
	StartCall(ctx context.Context, call Call) (_ context.Context, end func(error))
}

// Call describes one call of a handler to a [Tracer].
type Call struct {
	Stream, Group string
	Messages      []Envelope
	// IsBatch reports whether it is a call of a [BatchHandler], even with one message.
	IsBatch bool
}
