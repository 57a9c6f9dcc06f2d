package child

import (
	"context"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
)

// Object is the body of a JSON request.
type Object = map[string]any

// Reply is the answer to a request.
type Reply struct {
	Err          error
	Results      []Result // of a publish
	FailureCount uint64   // of its producer, for [Stamps]

	value       jsontext.Value
	deadLetters []Delivery
}

// NextID returns the ID for a request. A client has that of the request that opens it.
func (p *Process) NextID() uint64 { return p.lastID.Add(1) }

// Request sends a request, and calls done once with its reply. done must not block.
func (p *Process) Request(id uint64, kind string, body Object, done func(Reply)) {
	body["id"] = id
	// Only a text of the application can fail here, by not being UTF-8.
	request, err := json.Marshal(Object{kind: body})
	if len(request) > MaxFrameBytes {
		err = errors.New("the request exceeds 1 GiB")
	}
	if err != nil {
		done(Reply{Err: fmt.Errorf("%w: %w", ErrConfig, err)})
		return
	}
	if err := p.expect(id, done); err != nil {
		done(Reply{Err: err})
		return
	}
	p.outbox.add(func(e *encoder) { e.jsonFrame(request) })
}

// Ask sends a request, and waits for its value. For a list of dead letters, T is []Delivery.
func (p *Process) Ask[T any](ctx context.Context, kind string, body Object) (T, error) {
	replies := make(chan Reply, 1)
	p.Request(p.NextID(), kind, body, func(reply Reply) { replies <- reply })
	select {
	case reply := <-replies:
		return reply.decode[T]()
	case <-ctx.Done():
		var none T
		return none, ContextError(ctx)
	}
}

// Publish makes one call of a producer. If it returns an error, nothing was sent, and done is not
// called. done must not block.
func (p *Process) Publish(client uint64, call Publish, done func(Reply)) error {
	id := p.NextID()
	if err := p.expect(id, done); err != nil {
		return err
	}
	p.outbox.add(func(e *encoder) { e.publishFrame(id, client, call) })
	return nil
}

// Stop starts a consumer's shutdown, or drops another client.
func (p *Process) Stop(client uint64) { p.send("stop", Object{"client": client}) }

// send sends an object that gets no reply.
func (p *Process) send(kind string, body Object) {
	// Its texts are made valid UTF-8, so it cannot fail.
	request, _ := json.Marshal(Object{kind: body}, jsontext.AllowInvalidUTF8(true))
	p.outbox.add(func(e *encoder) { e.jsonFrame(request) })
}

func (p *Process) expect(id uint64, done func(Reply)) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.err == nil {
		p.requests[id] = done
	}
	return p.err
}

func (p *Process) complete(id uint64, reply Reply) {
	p.mu.Lock()
	done := p.requests[id]
	delete(p.requests, id)
	p.mu.Unlock()
	if done != nil {
		done(reply)
	}
}

func (r Reply) decode[T any]() (value T, err error) {
	if r.Err != nil {
		return value, r.Err
	}
	if letters, ok := any(&value).(*[]Delivery); ok {
		*letters = r.deadLetters
		return value, nil
	}
	err = json.Unmarshal(r.value, &value)
	return value, err
}
