package rsc

import (
	"errors"
	"fmt"
	"time"

	"rsc.invalid/rsc/internal/child"
)

// The kinds of errors that all clients return. Test for them with [errors.Is].
var (
	// ErrConfig means that an option is out of range, or that a name, URL or file is invalid.
	ErrConfig = child.ErrConfig
	// ErrStart means that a server cannot be reached or lacks the stream or group, or that Redis
	// rejects the settings.
	ErrStart = child.ErrStart
	// ErrRejected means that the coordinator has rejected the client or its request.
	ErrRejected = child.ErrRejected
	// ErrAuthentication is the [ErrRejected] for wrong credentials.
	ErrAuthentication = child.ErrAuthentication
	// ErrCoordinator means that no coordinator could answer a [Group]. A later call may succeed.
	ErrCoordinator = child.ErrCoordinator
	// ErrClosed means that the client is closed.
	ErrClosed = child.ErrClosed
	// ErrChildProcess means that the rsc program could not be started, or has died.
	ErrChildProcess = child.ErrChildProcess
	// ErrDecode means that a message's payload is missing, or does not fit its type.
	ErrDecode = errors.New("failed to decode the payload")
)

// The further kinds of errors that a [PublishError] can wrap.
var (
	// ErrIndeterminate means that the outcome is unknown, so the message may have been published.
	ErrIndeterminate = child.ErrIndeterminate
	// ErrUnavailable means that Redis is unreachable.
	ErrUnavailable = child.ErrUnavailable
	// ErrRouting means that the routing has expired or is denied, or that the shard does not exist.
	ErrRouting = child.ErrRouting
	// ErrRedisFull means that the stream's backlog is too large, or that Redis is at its maxmemory.
	ErrRedisFull = child.ErrRedisFull
	// ErrInvalidMessage means that the message is too large or empty, uses a reserved field name, or
	// has a payload that cannot be encoded.
	ErrInvalidMessage = child.ErrInvalidMessage
)

// The reasons for which a handler's context is cancelled, beside [ErrChildProcess]. Test
// [context.Cause] for them with [errors.Is].
var (
	// ErrHandlerTimeout means that the call has exceeded [WithHandlerTimeout].
	ErrHandlerTimeout = child.ErrHandlerTimeout
	// ErrSkipped means that [Group.Skip] or an operator has cancelled the call.
	ErrSkipped = child.ErrSkipped
	// ErrShardLost means that the message's shard was lost, or that the drain has ended.
	ErrShardLost = child.ErrShardLost
)

// PublishError is the type of every error that a publish returns.
type PublishError struct {
	// Retryable reports whether a retry may succeed without the help of an operator.
	Retryable bool
	// MayBePublished reports whether repeating the call could create a duplicate.
	MayBePublished bool
	// Err is the cause. For a batch, it is that of the first failed message.
	Err error
	// Messages has the error of each message of a batch, or nil for one that was published. It is
	// empty if the call has failed as a whole.
	Messages []*PublishError
}

func (e *PublishError) Error() string { return e.Err.Error() }

func (e *PublishError) Unwrap() error { return e.Err }

// Permanent marks a handler's error as one that no retry can fix. The message becomes a dead letter
// at once, and its key goes on without it. The result may be wrapped. If err is nil, so is the result.
func Permanent(err error) error {
	if err == nil {
		return nil
	}
	return &PermanentError{Err: err}
}

// PermanentError is the error that [Permanent] returns.
type PermanentError struct {
	Err error
}

func (e *PermanentError) Error() string { return e.Err.Error() }

func (e *PermanentError) Unwrap() error { return e.Err }

// Declined returns the error with which a handler has its message delivered again after delay,
// without counting a failure. The key's later messages wait meanwhile. The result may be wrapped.
// A delay below 1 ms counts as 1 ms.
func Declined(delay time.Duration) error {
	return &DeclinedError{Delay: delay}
}

// DeclinedError is the error that [Declined] returns.
type DeclinedError struct {
	Delay time.Duration
}

func (e *DeclinedError) Error() string {
	return fmt.Sprintf("the handler declined the message for %v", e.Delay)
}
