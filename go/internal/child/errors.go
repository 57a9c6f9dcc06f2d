package child

import (
	"context"
	"errors"
	"fmt"
)

// Package rsc exports and documents these errors.
var (
	ErrConfig         = errors.New("invalid option")
	ErrStart          = errors.New("failed to start")
	ErrRejected       = errors.New("rejected by the coordinator")
	ErrAuthentication = fmt.Errorf("credentials %w", ErrRejected)
	ErrCoordinator    = errors.New("no coordinator has answered")
	ErrClosed         = errors.New("the client is closed")
	ErrChildProcess   = errors.New("the rsc child process has failed")
	ErrIndeterminate  = errors.New("message may have been published")
	ErrUnavailable    = errors.New("no connection to Redis")
	ErrRouting        = errors.New("no valid routing")
	ErrRedisFull      = errors.New("no memory left in Redis")
	ErrInvalidMessage = errors.New("invalid message")
	ErrHandlerTimeout = errors.New("the handler has timed out")
	ErrSkipped        = errors.New("the call was cancelled on request")
	ErrShardLost      = errors.New("the shard was lost")

	errDied = fmt.Errorf("%w", ErrChildProcess)
)

// Failure is an error that the child has described. It wraps the error of its class.
type Failure struct {
	Class       string `json:"class"`
	Message     string `json:"message"`
	IsRetryable bool   `json:"isRetryable"`
}

func (f *Failure) Error() string { return f.Message }

func (f *Failure) Unwrap() error { return errorOfClass[f.Class] }

// errorOfClass also has the causes of an abort.
var errorOfClass = map[string]error{
	"ConfigError":         ErrConfig,
	"StartError":          ErrStart,
	"RejectedError":       ErrRejected,
	"AuthenticationError": ErrAuthentication,
	"CoordinatorError":    ErrCoordinator,
	"ClosedError":         ErrClosed,
	"ProducerClosedError": ErrClosed,
	"SidecarError":        ErrChildProcess,
	"IndeterminateError":  ErrIndeterminate,
	"UnavailableError":    ErrUnavailable,
	"RoutingError":        ErrRouting,
	"OutOfMemoryError":    ErrRedisFull,
	"InvalidMessageError": ErrInvalidMessage,
	"timeout":             ErrHandlerTimeout,
	"request":             ErrSkipped,
	"lease":               ErrShardLost,
	"frozen":              ErrShardLost,
}

// HasDied reports whether err is the end of a child that had started, so that another one may work.
func HasDied(err error) bool { return errors.Is(err, errDied) }

// ContextError returns an error that wraps both the error and the cause of a context that has ended.
func ContextError(ctx context.Context) error {
	cause := context.Cause(ctx)
	if errors.Is(cause, ctx.Err()) {
		return cause
	}
	return fmt.Errorf("%w: %w", ctx.Err(), cause)
}
