package rsctest

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"testing"

	"rsc.invalid/rsc"
)

// earlierMessages is how many of a key's earlier messages are repeated.
const earlierMessages = 2

// Repeat returns a handler that calls handler again with a key's latest messages after each success.
//
// For the messages A, B and C, the calls are A, A, B, A, B, C, A, B, C. That is what a consumer does
// if it crashes after each new message. An idempotent handler has the same effect as without the
// repeats. If it returns an error for a repeat, the test fails.
func Repeat[T any](t testing.TB, handler rsc.Handler[T]) rsc.Handler[T] {
	repeating := RepeatBatches(t, func(ctx context.Context, messages []*rsc.Message[T]) error {
		return handler(ctx, messages[0])
	})
	return func(ctx context.Context, message *rsc.Message[T]) error {
		return repeating(ctx, []*rsc.Message[T]{message})
	}
}

// RepeatBatches is like [Repeat]. No batch of repeats is longer than the one that has succeeded.
func RepeatBatches[T any](t testing.TB, handler rsc.BatchHandler[T]) rsc.BatchHandler[T] {
	history := history{latest: map[sequence][]rsc.Envelope{}}
	return func(ctx context.Context, messages []*rsc.Message[T]) error {
		// The handler may change its messages.
		byKey := map[sequence][]rsc.Envelope{}
		for _, message := range messages {
			key := sequenceOf(message.Envelope)
			byKey[key] = append(byKey[key], redelivered(message.Envelope))
		}
		if err := handler(ctx, messages); err != nil {
			return err
		}
		for key, added := range byKey {
			for batch := range slices.Chunk(history.extend(key, added), len(messages)) {
				err := repeat(ctx, batch, handler)
				if _, isDeclined := errors.AsType[*rsc.DeclinedError](err); isDeclined || ctx.Err() != nil {
					return err
				}
				if err != nil {
					// Returning it would blame the new message for an earlier one.
					t.Errorf("rsctest: the handler failed for message %s, which it had handled: %v", batch[0].ID, err)
					return nil
				}
			}
		}
		return nil
	}
}

func repeat[T any](ctx context.Context, batch []rsc.Envelope, handler rsc.BatchHandler[T]) error {
	messages := make([]*rsc.Message[T], len(batch))
	for i, envelope := range batch {
		envelope.Fields = maps.Clone(envelope.Fields)
		data, err := envelope.Decode[T]()
		if err != nil {
			return err
		}
		messages[i] = &rsc.Message[T]{Envelope: envelope, Data: data}
	}
	return handler(ctx, messages)
}

func redelivered(envelope rsc.Envelope) rsc.Envelope {
	envelope.Fields = maps.Clone(envelope.Fields)
	envelope.DeliveryCount++
	envelope.LastError = ""
	return envelope
}

// sequence identifies the messages that are in order: those of a key, or a shard's without a key.
type sequence struct {
	key   string
	shard int
}

func sequenceOf(envelope rsc.Envelope) sequence {
	if envelope.Key == "" {
		return sequence{shard: envelope.Shard}
	}
	return sequence{key: envelope.Key}
}

// history has the latest messages of each key.
type history struct {
	mu     sync.Mutex
	latest map[sequence][]rsc.Envelope
}

// extend records a key's new messages, and returns them after the earlier ones.
func (h *history) extend(key sequence, added []rsc.Envelope) []rsc.Envelope {
	h.mu.Lock()
	defer h.mu.Unlock()
	// A message comes again if one of its repeats was declined.
	earlier := slices.DeleteFunc(slices.Clone(h.latest[key]), func(old rsc.Envelope) bool {
		return slices.ContainsFunc(added, func(message rsc.Envelope) bool { return message.ID == old.ID })
	})
	run := append(earlier, added...)
	h.latest[key] = run[max(0, len(run)-earlierMessages):]
	return run
}
