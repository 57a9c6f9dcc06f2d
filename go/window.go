package rsc

import (
	"context"
	"runtime"
	"sync/atomic"

	"rsc.invalid/rsc/internal/child"
)

// windowBytes is about how much of a producer's messages the child process holds. One more call of
// any size is admitted while it holds less.
const windowBytes = 16 << 20

// window is a weighted semaphore, which admits calls in the order of their arrival.
type window struct {
	encoding chan struct{} // holds a value for each call from its encoding until its admission
	turn     chan struct{} // holds a value while one call is first in line
	freed    chan struct{} // wakes that call
	used     atomic.Int64
}

func newWindow() *window {
	return &window{
		encoding: make(chan struct{}, runtime.GOMAXPROCS(0)),
		turn:     make(chan struct{}, 1),
		freed:    make(chan struct{}, 1),
	}
}

// admit encodes a call, waits for room, and returns the bytes to release. Only one call for each core
// is encoded before it has room, so the goroutines that wait hold no copies of their payloads.
func (w *window) admit[T any](ctx context.Context, messages []Outgoing[T]) (child.Publish, int64, error) {
	select {
	case w.encoding <- struct{}{}:
		defer func() { <-w.encoding }()
	case <-ctx.Done():
		return child.Publish{}, 0, child.ContextError(ctx)
	}
	call, bytes, err := encodeMessages(messages)
	if err != nil {
		return call, 0, err
	}
	if ctx.Err() != nil {
		return call, 0, child.ContextError(ctx)
	}
	return call, bytes, w.acquire(ctx, bytes)
}

func (w *window) acquire(ctx context.Context, bytes int64) error {
	select {
	case w.turn <- struct{}{}:
		defer func() { <-w.turn }()
	case <-ctx.Done():
		return child.ContextError(ctx)
	}
	for w.used.Load() >= windowBytes {
		select {
		case <-w.freed:
		case <-ctx.Done():
			return child.ContextError(ctx)
		}
	}
	w.used.Add(bytes)
	return nil
}

func (w *window) release(bytes int64) {
	w.used.Add(-bytes)
	select {
	case w.freed <- struct{}{}:
	default:
	}
}
