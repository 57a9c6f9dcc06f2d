package rsc

import (
	"fmt"
	"reflect"
	"time"
)

const dataField = "data"

// Message is a message that a handler receives, with a payload of the type T.
type Message[T any] struct {
	Envelope
	// Data is the decoded field "data".
	Data T
}

// Envelope is a message whose payload has not been decoded. Its strings can hold any bytes.
type Envelope struct {
	// Key is empty if the message has none.
	Key string
	// Fields are all raw fields, including "data".
	Fields map[string]string
	// ID identifies the message in its stream, as in "1796000000000-0@3". A retry or a replay keeps
	// it. A second publish or a redrive gets a new one.
	ID string
	// EntryID is the ID that Redis and the log use. Other shards can have the same one.
	EntryID string
	Shard   int
	// PublishedAt is when Redis stored the message. A redriven one has the time of its redrive.
	PublishedAt time.Time
	// DeliveryCount is the number of deliveries, including this one.
	DeliveryCount int64
	// FencingToken is higher than that of any former owner of the key. A dead letter has 0.
	FencingToken int64
	// LastError is the error of the previous attempt, if there was one.
	LastError string
	// Traceparent and Tracestate are the W3C trace context of the publish, if it had one.
	Traceparent, Tracestate string
}

// Decode returns the payload as a T. Its error wraps [ErrDecode] and the cause, and its text quotes no
// value of the payload.
func (e *Envelope) Decode[T any]() (T, error) {
	var payload T
	err := e.decodeInto(&payload)
	return payload, err
}

func (e *Envelope) decodeInto[T any](payload *T) error {
	data, ok := e.Fields[dataField]
	if bytes, wantsBytes := any(payload).(*[]byte); wantsBytes {
		if ok {
			*bytes = []byte(data)
		}
		return nil
	}
	if !ok {
		return fmt.Errorf("%w of message %s: it has no field %q", ErrDecode, e.ID, dataField)
	}
	if err := decodeJSON(data, payload); err != nil {
		return &decodeError{messageID: e.ID, payloadType: reflect.TypeFor[T](), cause: err}
	}
	return nil
}
