package rsc

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"rsc.invalid/rsc/internal/child"
)

// Handler handles one message. Returning nil acknowledges it. An error or a panic is a failed
// attempt, after which the message is retried while its key waits. See also [Permanent] and
// [Declined]. A payload that does not decode is a failed attempt too, without a call.
//
// The context has the values of the consumer's context. It is cancelled at the handler timeout, by a
// skip, when the shard is lost, when the drain ends, and when the child process dies.
// [context.Cause] says which. The result then no longer counts, and the key waits until the handler
// has returned.
//
// A handler must wait for the goroutines that it starts, or they run beside the key's next message.
type Handler[T any] func(ctx context.Context, message *Message[T]) error

// BatchHandler is like a [Handler] for several messages, of which those with the same key are in
// order. A batch that fails is halved until the faulty messages are alone.
type BatchHandler[T any] func(ctx context.Context, messages []*Message[T]) error

// Consume joins a group, and calls handler for each message until ctx ends. Different keys run
// concurrently, and the messages of each key in order.
//
// Once ctx has ended, no new call starts. Running calls keep their own contexts until the drain
// ends ([WithDrainTimeout]). Consume then returns nil. It cancels the calls that outlast the drain,
// but does not wait for them, so a handler may still be running after Consume has returned.
// [Consumer.Run] reports that in [StopReport.Unconfirmed].
//
// A consumer that has joined outlasts outages of Redis and of the coordinators. Consume returns
// [ErrConfig] for an invalid option, [ErrStart] if it cannot join within 10 s, and [ErrRejected] if
// the coordinator rejects it. If the child process dies, Consume cancels the handlers, waits for
// them, and returns [ErrChildProcess].
func Consume[T any](ctx context.Context, stream, group string, handler Handler[T], options ...ConsumerOption) error {
	_, err := NewConsumer(stream, group, options...).Run(ctx, handler)
	return err
}

// ConsumeBatches is like [Consume], but passes the available messages to each call, up to
// [WithMaxMessages]. It does not wait for a batch to fill.
func ConsumeBatches[T any](
	ctx context.Context, stream, group string, handler BatchHandler[T], options ...ConsumerOption,
) error {
	_, err := NewConsumer(stream, group, options...).RunBatches(ctx, handler)
	return err
}

// Consumer is for applications that need a readiness probe or a [StopReport]. Others can call
// [Consume].
type Consumer struct {
	group    string
	settings *settings
	running  atomic.Pointer[session]
}

// StopReport says how a consumer has stopped.
type StopReport struct {
	// Drained are the shards whose running handlers have finished.
	Drained []int `json:"drained"`
	// Abandoned are the shards that were lost, or whose drain timed out. Another consumer repeats
	// their running messages.
	Abandoned []int `json:"abandoned"`
	// Unconfirmed reports that the consumer has not left its group: no coordinator has answered, or
	// a handler is still running.
	Unconfirmed bool `json:"unconfirmed"`
}

// NewConsumer returns a consumer that is not running yet.
func NewConsumer(stream, group string, options ...ConsumerOption) *Consumer {
	return &Consumer{group: group, settings: newSettings(stream, options, ConsumerOption.configureConsumer)}
}

// Run works like [Consume]. It may be called again once it has returned.
func (c *Consumer) Run[T any](ctx context.Context, handler Handler[T]) (StopReport, error) {
	return c.run(ctx, nil, func(ctx context.Context, deliveries []child.Delivery) error {
		message, err := newMessage[T](deliveries[0])
		if err != nil {
			return err
		}
		return handler(ctx, message)
	})
}

// RunBatches works like [ConsumeBatches]. It may be called again once it has returned.
func (c *Consumer) RunBatches[T any](ctx context.Context, handler BatchHandler[T]) (StopReport, error) {
	if c.settings.batches.MaxMessages < 1 {
		return StopReport{}, fmt.Errorf("%w: WithMaxMessages must be at least 1", ErrConfig)
	}
	if c.settings.batches.PerKey && c.isInShardOrder() {
		return StopReport{}, fmt.Errorf("%w: WithPerKey cannot be combined with WithOrder(ByShard)", ErrConfig)
	}
	return c.run(ctx, &c.settings.batches, func(ctx context.Context, deliveries []child.Delivery) (err error) {
		messages := make([]*Message[T], len(deliveries))
		for i, delivery := range deliveries {
			if messages[i], err = newMessage[T](delivery); err != nil {
				return err
			}
		}
		return handler(ctx, messages)
	})
}

// Ready returns nil if the consumer has joined its group and is still running, or else the reason.
// A later outage does not change that.
func (c *Consumer) Ready(ctx context.Context) error {
	running := c.running.Load()
	if running == nil {
		return errors.New("the consumer is not running")
	}
	return running.ready(ctx)
}

func (c *Consumer) isInShardOrder() bool {
	return c.settings.options["order"] == ByShard
}

type deliveryHandler = func(context.Context, []child.Delivery) error

func (c *Consumer) run(ctx context.Context, batches *batches, handle deliveryHandler) (StopReport, error) {
	if ctx.Err() != nil {
		return StopReport{}, nil
	}
	if err := c.settings.check(); err != nil {
		return StopReport{}, err
	}
	log := &child.Log{Stream: c.settings.stream, Group: c.group, Logger: c.settings.logger}
	process, err := child.Acquire(c.settings.program, log)
	if err != nil {
		return StopReport{}, err
	}
	defer process.Release(log)
	running := &session{process: process, id: process.NextID()}
	if !c.running.CompareAndSwap(nil, running) {
		return StopReport{}, errors.New("the consumer is already running")
	}
	defer c.running.Store(nil)

	if c.settings.tracer != nil {
		handle = c.traced(handle, batches != nil)
	}
	receiver := &child.Receiver{Log: log, IsInShardOrder: c.isInShardOrder(), Handle: handle, OutcomeOf: outcomeOf}
	request := child.Object{"group": c.group, "batches": batches, "settings": c.settings}
	return process.Consume[StopReport](ctx, running.id, request, receiver)
}

func (c *Consumer) traced(handle deliveryHandler, isBatch bool) deliveryHandler {
	return func(ctx context.Context, deliveries []child.Delivery) error {
		call := Call{Stream: c.settings.stream, Group: c.group, Messages: toEnvelopes(deliveries), IsBatch: isBatch}
		ctx, end := c.settings.tracer.StartCall(ctx, call)
		err := errNotReturned
		defer func() { end(err) }()
		err = handle(ctx, deliveries)
		return err
	}
}

var errNotReturned = errors.New("the handler panicked or called runtime.Goexit")

func newMessage[T any](delivery child.Delivery) (*Message[T], error) {
	message := &Message[T]{Envelope: Envelope(delivery)}
	return message, message.decodeInto(&message.Data)
}

func toEnvelopes(deliveries []child.Delivery) []Envelope {
	envelopes := make([]Envelope, len(deliveries))
	for i, delivery := range deliveries {
		envelopes[i] = Envelope(delivery)
	}
	return envelopes
}

func outcomeOf(err error) child.Outcome {
	if _, ok := errors.AsType[*PermanentError](err); ok {
		return child.Permanent(err.Error())
	}
	if declined, ok := errors.AsType[*DeclinedError](err); ok {
		return child.Declined(declined.Delay)
	}
	return child.Failed(err.Error())
}
