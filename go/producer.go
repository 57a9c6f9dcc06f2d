package rsc

import (
	"context"
	"errors"
	"fmt"
	"unicode/utf8"

	"rsc.invalid/rsc/internal/child"
)

const (
	// messageOverhead is the child process's memory for a message, in addition to its content.
	messageOverhead = 2048
	// fieldOverhead is that of a field's lengths in a frame.
	fieldOverhead = 8
)

// Producer publishes each message to the shard for its key. Share one between all goroutines: their
// messages travel to Redis in common batches, and calls wait while 16 MiB are pending.
//
// It connects when it is first used, and again after its child process has died. A failed call does
// not stop later ones, so retry it before you publish the key's next message.
type Producer[T any] struct {
	connection *connection
	window     *window
}

// Outgoing is a message to publish. Its key and its values can hold any bytes.
type Outgoing[T any] struct {
	// Key keeps messages in order: those with the same key are handled one after the other.
	Key  string
	Data T
	// Fields are raw fields beside "data".
	Fields map[string]string
}

// Published is the location of a published message.
type Published struct {
	Shard     int
	StreamKey string
	// ID and EntryID are those that the handler sees in its [Envelope].
	ID, EntryID string
}

// NewProducer returns a producer of payloads of the type T. It does not connect.
func NewProducer[T any](stream string, options ...ProducerOption) *Producer[T] {
	settings := newSettings(stream, options, ProducerOption.configureProducer)
	return &Producer[T]{connection: newConnection(settings, "produce", nil), window: newWindow()}
}

// Start connects, and waits until the stream is found. Call it to notice a wrong setting before any
// publish. It returns [ErrConfig], [ErrRejected], or [ErrStart] if it is not ready after 10 s.
func (p *Producer[T]) Start(ctx context.Context) error {
	_, err := p.connection.ask[struct{}](ctx, "ready", child.Object{})
	return err
}

// Ready returns nil if the producer can publish, or else the reason. It connects if necessary.
func (p *Producer[T]) Ready(ctx context.Context) error {
	session, err := p.connection.begin(ctx)
	if err != nil {
		return err
	}
	defer p.connection.pending.Done()
	return session.ready(ctx)
}

// Publish publishes one message, and waits until Redis has it. Its error is a [*PublishError].
//
// If ctx ends, the call returns at once. A message that was already on its way may still be
// published, as MayBePublished says, but not after a message of a later call with its key.
func (p *Producer[T]) Publish(ctx context.Context, key string, data T) (Published, error) {
	return p.PublishMessage(ctx, Outgoing[T]{Key: key, Data: data})
}

// PublishMessage is like [Producer.Publish], for a message with raw fields.
func (p *Producer[T]) PublishMessage(ctx context.Context, message Outgoing[T]) (Published, error) {
	results, err := p.send(ctx, []Outgoing[T]{message})
	if err != nil {
		return Published{}, err
	}
	if failure := results[0].Failure; failure != nil {
		return Published{}, newPublishError(failure)
	}
	return Published(results[0].Published), nil
}

// PublishBatch publishes several messages, and keeps the order of each key. All must be sent within
// [WithPublishTimeout].
//
// A batch is not atomic: a failed message stops the later ones with its key, and other keys go on.
// The [*PublishError] then has the error of each message, and the slice has the locations of the
// others. If a payload cannot be encoded, nothing is published.
func (p *Producer[T]) PublishBatch(ctx context.Context, messages []Outgoing[T]) ([]Published, error) {
	results, err := p.send(ctx, messages)
	if err != nil {
		return nil, err
	}
	published := make([]Published, len(results))
	for i, result := range results {
		published[i] = Published(result.Published)
		if result.Failure != nil && err == nil {
			err = newBatchError(results, result.Failure)
		}
	}
	return published, err
}

// Close rejects new messages, and waits for the pending ones, also if their contexts have ended. It
// always returns nil.
func (p *Producer[T]) Close() error {
	p.connection.close()
	return nil
}

// send makes one call of the child process's producer. Its error is that of the call as a whole.
func (p *Producer[T]) send(ctx context.Context, messages []Outgoing[T]) ([]child.Result, error) {
	session, err := p.connection.begin(ctx)
	if err != nil {
		return nil, notSent(ctx, err)
	}
	// It is deferred, because a payload's own encoding may panic.
	defer p.connection.pending.Done()
	unsent := session.stamps.Begin()
	defer unsent.End()
	var traceparent, tracestate string
	if tracer := p.connection.settings.tracer; tracer != nil {
		traceparent, tracestate = tracer.TraceContext(ctx)
	}
	call, bytes, err := p.window.admit(ctx, messages)
	if err != nil {
		return nil, notSent(ctx, err)
	}
	call.Traceparent, call.Tracestate = traceparent, tracestate
	call.Stamp = unsent.Stamp()
	// The message stays pending, and keeps its part of the window, until the reply, even if the caller
	// has left.
	p.connection.pending.Add(1)
	finish := func() {
		p.window.release(bytes)
		p.connection.pending.Done()
	}
	replies := make(chan child.Reply, 1)
	err = session.process.Publish(session.id, call, func(reply child.Reply) {
		session.stamps.NoteFailures(reply.FailureCount)
		finish()
		replies <- reply
	})
	unsent.End()
	if err != nil {
		finish()
		return nil, notSent(ctx, err)
	}
	select {
	case reply := <-replies:
		if reply.Err != nil {
			return nil, indeterminate(reply.Err)
		}
		return reply.Results, nil
	case <-ctx.Done():
		return nil, indeterminate(child.ContextError(ctx))
	}
}

// encodeMessages also returns about how much memory the child process needs for the messages.
func encodeMessages[T any](messages []Outgoing[T]) (call child.Publish, bytes int64, err error) {
	call.Messages = make([]child.Outgoing, len(messages))
	for i := range messages {
		message := &messages[i]
		data, err := child.EncodePayload(&message.Data)
		if err != nil {
			return call, 0, fmt.Errorf("%w: failed to encode the payload of message %d: %w", ErrInvalidMessage, i, err)
		}
		bytes += int64(messageOverhead + len(message.Key) + len(data))
		for name, value := range message.Fields {
			if !utf8.ValidString(name) {
				return call, 0, fmt.Errorf("%w: the field name %q is not UTF-8", ErrInvalidMessage, name)
			}
			if name == dataField && data != nil {
				return call, 0, fmt.Errorf("%w: the field %q is that of the payload", ErrInvalidMessage, name)
			}
			bytes += int64(fieldOverhead + len(name) + len(value))
		}
		if bytes > child.MaxFrameBytes {
			return call, 0, fmt.Errorf("%w: one call takes 1 GiB or 500,000 messages at most", ErrInvalidMessage)
		}
		call.Messages[i] = child.Outgoing{Key: message.Key, Data: data, Fields: message.Fields}
	}
	return call, bytes, nil
}

func notSent(ctx context.Context, err error) *PublishError {
	isRetryable := child.HasDied(err) || ctx.Err() != nil && errors.Is(err, ctx.Err())
	return &PublishError{Retryable: isRetryable, Err: err}
}

func indeterminate(err error) *PublishError {
	return &PublishError{Retryable: true, MayBePublished: true, Err: fmt.Errorf("%w: %w", ErrIndeterminate, err)}
}

func newPublishError(failure *child.Failure) *PublishError {
	mayBePublished := errors.Is(failure, ErrIndeterminate)
	return &PublishError{Retryable: failure.IsRetryable, MayBePublished: mayBePublished, Err: failure}
}

func newBatchError(results []child.Result, first *child.Failure) *PublishError {
	batch := &PublishError{Retryable: true, Messages: make([]*PublishError, len(results))}
	failed := 0
	for i, result := range results {
		if result.Failure == nil {
			batch.MayBePublished = true
			continue
		}
		failed++
		err := newPublishError(result.Failure)
		batch.Messages[i] = err
		batch.Retryable = batch.Retryable && err.Retryable
		batch.MayBePublished = batch.MayBePublished || err.MayBePublished
	}
	batch.Err = fmt.Errorf("%d of %d messages failed: %w", failed, len(results), first)
	return batch
}
