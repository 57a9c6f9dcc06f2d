package main

import (
	"context"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"math"
	"os"
	"sync/atomic"
	"time"

	"rsc.invalid/rsc"
)

type message = rsc.Message[jsontext.Value]

// action is what a message tells its handler to do.
type action struct {
	WaitMs             int64
	Gate               string
	Times              int64
	IsStubborn, Closes bool
	Outcome            string
}

type handler struct {
	calls atomic.Int64
	stop  func()
}

func (h *handler) handleOne(ctx context.Context, one *message) error {
	return h.handle(ctx, []*message{one})
}

func (h *handler) handle(ctx context.Context, messages []*message) error {
	call := h.calls.Add(1)
	var described []object
	for _, each := range messages {
		described = append(described, describe(each))
	}
	emit("started", object{"call": call, "messages": described})
	end := "threw"
	defer func() { emit("ended", object{"call": call, "end": end}) }()
	for _, each := range messages {
		if err := h.follow(ctx, each); err != nil {
			return err
		}
	}
	end = "returned"
	if ctx.Err() != nil {
		end = "cancelled"
	}
	return nil
}

func (h *handler) follow(ctx context.Context, m *message) error {
	a := action{Times: math.MaxInt64}
	if text, ok := m.Fields["action"]; ok {
		if err := json.Unmarshal([]byte(text), &a, anyCase); err != nil {
			return err
		}
	}
	isDue := func() bool {
		_, err := os.Stat(a.Gate)
		return m.DeliveryCount <= a.Times && err != nil
	}
	deadline := time.Now().Add(time.Duration(a.WaitMs) * time.Millisecond)
	for isDue() && time.Now().Before(deadline) && (a.IsStubborn || ctx.Err() == nil) {
		time.Sleep(20 * time.Millisecond)
	}
	if a.Closes {
		h.stop()
	}
	switch {
	case a.Outcome == "" || !isDue():
		return nil
	case a.Outcome == "permanent":
		return fmt.Errorf("cannot bill: %w", rsc.Permanent(errors.New("no account")))
	case a.Outcome == "declined":
		return fmt.Errorf("not yet: %w", rsc.Declined(300*time.Millisecond))
	default:
		return errors.New("out of stock \xff")
	}
}

func describe(m *message) object {
	fields := map[string][]byte{}
	for name, value := range m.Fields {
		fields[name] = []byte(value)
	}
	described := object{
		"id": m.ID, "entryId": m.EntryID, "key": []byte(m.Key), "data": m.Data, "fields": fields,
		"deliveryCount": m.DeliveryCount,
	}
	for name, text := range map[string]string{"lastError": m.LastError, "traceparent": m.Traceparent} {
		if text != "" {
			described[name] = text
		}
	}
	return described
}
