package rsctest

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"rsc.invalid/rsc"
	"rsc.invalid/rsc/internal/child"
)

// lastSequence makes each ID new, because an idempotent handler would skip a second message with it.
var lastSequence atomic.Uint64

// NewMessage returns the message that a handler would get for this content, with a new ID. It needs
// no servers.
func NewMessage[T any](t testing.TB, key string, data T) *rsc.Message[T] {
	t.Helper()
	encoded, err := child.EncodePayload(&data)
	check(t, err)
	now := time.Now().Truncate(time.Millisecond)
	entryID := fmt.Sprintf("%d-%d", now.UnixMilli(), lastSequence.Add(1))
	envelope := rsc.Envelope{
		Key:           key,
		Fields:        map[string]string{"data": string(encoded)},
		ID:            entryID + "@0",
		EntryID:       entryID,
		PublishedAt:   now,
		DeliveryCount: 1,
		FencingToken:  1,
	}
	decoded, err := envelope.Decode[T]()
	check(t, err)
	return &rsc.Message[T]{Envelope: envelope, Data: decoded}
}
