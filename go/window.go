package rsc

import (
	"context"
	"sync/atomic"

	"rsc.invalid/rsc/internal/child"
)

// windowBytes is about how much of a producer's messages the child process holds. One more call of
// any size is admitted while it holds less.
const windowBytes = 16 << 20

// window is a weighted semaphore, which admits calls in the order of their arrival.
type window struct {
	turn  chan struct{} // holds a value while one call is first in line
	freed chan struct{} // wakes that call
	used  atomic.Int64
}

func newWindow() *window {
	return &window{turn: make(chan struct{}, 1), freed: make(chan struct{}, 1)}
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
