package rsc

import (
	"context"
	"fmt"
	"time"

	"rsc.invalid/rsc/internal/child"
)

// Group shows how one key of a consumer group is doing, and acts on it. It needs the KEYS role, but
// no Redis. It is safe for concurrent use, and connects when it is first used.
//
// Every call can return [ErrConfig], or [ErrRejected] if the group does not exist or the coordinator
// refuses the request. After [ErrCoordinator], [ErrChildProcess] or the end of its context, a call
// may have made its change.
type Group struct {
	connection *connection
}

// KeyState says how a key is doing. A later coordinator can add further states.
type KeyState string

// The states of a key.
const (
	KeyOK      KeyState = "OK"      // nothing is stuck; it may have no messages, or only dead letters
	KeyFailing KeyState = "FAILING" // a message has failed, and is being retried
	KeyRunning KeyState = "RUNNING" // a handler has been running for 2 s or more
	KeyOverdue KeyState = "OVERDUE" // a handler goes on after its timeout
	KeyDelayed KeyState = "DELAYED" // a handler has declined a message
	KeyHeld    KeyState = "HELD"    // after a resize, it still has older messages in another shard
	KeyBusy    KeyState = "BUSY"    // its messages succeed, but many are waiting
	KeyBehind  KeyState = "BEHIND"  // its shard does not keep up
	KeyUnknown KeyState = "UNKNOWN" // the consumers have not reported on it, which does not mean OK
)

// KeyStatus is the status of a key, as its consumers last reported it. The attempts, the error and
// the times are those of the key's oldest unfinished message. A time that does not apply is zero.
type KeyStatus struct {
	State KeyState `json:"state"`
	// Reason says why the state is KeyBehind or KeyUnknown.
	Reason string `json:"reason"`
	// BehindSince is the time from which the key's messages may not have started.
	BehindSince time.Time `json:"behindSince"`
	// Waiting is the number of unfinished messages, or nil if the state is KeyBehind or KeyUnknown.
	Waiting *int64 `json:"waiting"`
	// IsLowerBound reports whether there may be more messages than Waiting.
	IsLowerBound      bool      `json:"isLowerBound"`
	OldestPublishedAt time.Time `json:"oldestPublishedAt"`
	// Attempts are those that have started, including a running one.
	Attempts  int64  `json:"attempts"`
	LastError string `json:"lastError"`
	// NextAttemptAt can be in the past while no handler is free.
	NextAttemptAt time.Time `json:"nextAttemptAt"`
	// IsSkippingBacklog reports whether a skip of the key's backlog has not finished yet.
	IsSkippingBacklog bool `json:"isSkippingBacklog"`
}

// Retried is the result of [Group.Retry].
type Retried struct {
	// Count is the number of messages that are due now, or as soon as their running attempt fails.
	Count int64 `json:"count"`
	// Warnings say why a message may have been missed, or why the retry has to wait.
	Warnings []string `json:"warnings"`
}

// SkipOptions say what [Group.Skip] covers. The zero value covers the message that blocks the key.
type SkipOptions struct {
	// Backlog skips all of the key's unfinished messages, but none that is published after the call.
	Backlog bool `json:"backlog"`
	// Discard keeps no dead letters, so the messages are lost. It requires Backlog and a Reason.
	Discard bool `json:"discard"`
	// Cancel cancels the context of the key's running handler about a second later, with the cause
	// [ErrSkipped]. It requires Backlog. A batch that also has other keys is not cancelled.
	Cancel bool `json:"cancel"`
	// Reason goes into the audit log.
	Reason string `json:"reason"`
}

// Skipped is the result of [Group.Skip].
type Skipped struct {
	// Count is the number of messages, or nil for a backlog that has not been counted.
	Count *int64 `json:"count"`
	// IsLowerBound reports whether the skip may cover more messages than Count.
	IsLowerBound bool `json:"isLowerBound"`
	// IsFinished reports whether the key has moved past all of them. Otherwise the consumers go on
	// in the background.
	IsFinished bool `json:"isFinished"`
	// Warnings say why a message may have been missed, or why the skip has to wait.
	Warnings []string `json:"warnings"`
}

// NewGroup returns a client for the keys of a consumer group. It does not connect.
func NewGroup(stream, group string, options ...GroupOption) *Group {
	settings := newSettings(stream, options, GroupOption.configureGroup)
	return &Group{newConnection(settings, "openGroup", child.Object{"group": group})}
}

// KeyStatus returns the status of a key, which is a few seconds old at most.
func (g *Group) KeyStatus(ctx context.Context, key string) (KeyStatus, error) {
	return g.call[KeyStatus](ctx, key, "status")
}

// Retry makes the next attempt of the message that blocks a key due now. The key stays in order.
func (g *Group) Retry(ctx context.Context, key string) (Retried, error) {
	return g.call[Retried](ctx, key, "retry")
}

// Skip turns the message that blocks a key, or its backlog, into dead letters. Without Cancel, a
// running handler finishes first.
func (g *Group) Skip(ctx context.Context, key string, options SkipOptions) (Skipped, error) {
	return g.call[Skipped](ctx, key, child.Object{"skip": options})
}

// DeadLetters returns up to limit of a key's dead letters, oldest first. [Envelope.Decode] returns
// their payloads. The fields of one that exceeds 4 MiB are cut short.
func (g *Group) DeadLetters(ctx context.Context, key string, limit int) ([]Envelope, error) {
	if limit < 1 {
		return nil, fmt.Errorf("%w: the limit must be at least 1", ErrConfig)
	}
	letters, err := g.call[[]child.Delivery](ctx, key, child.Object{"deadLetters": child.Object{"limit": limit}})
	return toEnvelopes(letters), err
}

// Redrive publishes a key's dead letters again, for this group only, and returns their number. They
// keep their order, but follow any newer messages of the key.
func (g *Group) Redrive(ctx context.Context, key string) (int64, error) {
	return g.call[int64](ctx, key, "redrive")
}

// Close rejects new calls, and waits for the pending ones. It always returns nil.
func (g *Group) Close() error {
	g.connection.close()
	return nil
}

func (g *Group) call[T any](ctx context.Context, key string, operation any) (T, error) {
	request := child.Object{"key": child.Object{"base64": []byte(key)}, "operation": operation}
	return g.connection.ask[T](ctx, "key", request)
}
