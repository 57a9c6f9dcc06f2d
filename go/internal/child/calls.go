package child

import (
	"context"
	"fmt"
	"runtime/debug"
	"sync"
	"time"
)

const (
	maxErrorBytes = 4096
	// keyTakenDelay is how long a message is declined while an abandoned call still runs its key.
	keyTakenDelay = 500 * time.Millisecond
)

// Receiver handles the calls of one consumer.
type Receiver struct {
	Log            *Log
	IsInShardOrder bool
	Handle         func(context.Context, []Delivery) error
	// OutcomeOf classifies an error of Handle.
	OutcomeOf func(error) Outcome
}

// Outcome is how a call has ended. It is nil for a success.
type Outcome Object

// Failed returns the outcome of a failed attempt.
func Failed(text string) Outcome { return Outcome{"failed": text[:min(len(text), maxErrorBytes)]} }

// Permanent returns the outcome of a failure that no retry can fix.
func Permanent(text string) Outcome {
	return Outcome{"permanent": text[:min(len(text), maxErrorBytes)]}
}

// Declined returns the outcome of a call that is to be repeated, without counting a failure.
func Declined(delay time.Duration) Outcome { return Outcome{"declined": max(0, delay.Milliseconds())} }

type consumer struct {
	*Receiver
	running context.Context // no call starts once it has ended
	values  context.Context // the parent of the handlers' contexts
	calls   sync.WaitGroup
}

// call is one call of a handler, from its frame until its goroutine has left the handler.
type call struct {
	id         uint64
	startBy    int64 // on the clock of Process.now
	deliveries []Delivery
	consumer   *consumer

	// The process's lock guards these.
	cancel      context.CancelCauseFunc // set when the handler starts
	isAborted   bool
	isAbandoned bool
}

// Consume runs a consumer until ctx ends or the consumer fails, and returns the value of its reply.
// If the child dies, it waits for the handlers.
func (p *Process) Consume[T any](ctx context.Context, id uint64, body Object, receiver *Receiver) (T, error) {
	c := &consumer{Receiver: receiver, running: ctx, values: context.WithoutCancel(ctx)}
	p.mu.Lock()
	p.consumers[id] = c
	p.mu.Unlock()

	replies := make(chan Reply, 1)
	p.Request(id, "consume", body, func(reply Reply) { replies <- reply })
	defer context.AfterFunc(ctx, func() { p.Stop(id) })()
	reply := <-replies

	p.mu.Lock()
	delete(p.consumers, id)
	p.mu.Unlock()
	if HasDied(reply.Err) {
		c.calls.Wait()
	}
	return reply.decode[T]()
}

func (p *Process) startCall(client uint64, c *call) {
	p.mu.Lock()
	defer p.mu.Unlock()
	c.consumer = p.consumers[client]
	if c.consumer == nil {
		p.sendOutcome(c.id, Declined(0))
		return
	}
	p.calls[c.id] = c
	c.consumer.calls.Add(1)
	select {
	case p.idle <- c:
	default:
		go p.work(c)
	}
}

// work runs one call after another, because growing the stack of a new goroutine costs more than a
// quick handler. There are about as many workers as calls have run at once.
func (p *Process) work(c *call) {
	for ok := true; ok; c, ok = <-p.idle {
		p.run(c)
	}
}

func (p *Process) run(c *call) {
	var outcome Outcome
	defer func() { p.end(c, outcome) }()
	if abandoned.overlap(c) {
		outcome = Declined(keyTakenDelay)
		return
	}
	ctx := p.begin(c)
	if ctx == nil {
		outcome = Declined(0)
		return
	}
	hasReturned := false
	defer func() {
		if !hasReturned {
			outcome = c.reportPanic(ctx, recover())
		}
	}()
	if err := c.consumer.Handle(ctx, c.deliveries); err != nil {
		// This runs the error's own methods, which may panic too.
		outcome = c.consumer.OutcomeOf(err)
	}
	hasReturned = true
}

// begin returns the handler's context, or nil if the call must not start.
func (p *Process) begin(c *call) (ctx context.Context) {
	// After a freeze, the frame that aborts this call may not have been read yet.
	if c.consumer.running.Err() != nil || p.now() >= c.startBy {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if !c.isAborted && p.err == nil {
		ctx, c.cancel = context.WithCancelCause(c.consumer.values)
	}
	return ctx
}

// reportPanic logs the stack of a handler that has not returned. value is nil after runtime.Goexit.
func (c *call) reportPanic(ctx context.Context, value any) Outcome {
	text := fmt.Sprint("panic: ", value)
	if value == nil {
		text = "the handler called runtime.Goexit"
	}
	log, first := c.consumer.Log, c.deliveries[0]
	log.logger().ErrorContext(ctx, "handler did not return", "stream", log.Stream, "group", log.Group,
		"key", first.Key, "id", first.ID, "error", text, "stack", string(debug.Stack()))
	return Failed(text)
}

// end reports the end of a call, after which its key may go on.
func (p *Process) end(c *call, outcome Outcome) {
	defer c.consumer.calls.Done()
	p.mu.Lock()
	defer p.mu.Unlock()
	if c.cancel != nil {
		c.cancel(nil)
	}
	if c.isAbandoned {
		abandoned.remove(c)
	}
	p.sendOutcome(c.id, outcome)
	delete(p.calls, c.id)
	p.closeIfUnused()
}

func (p *Process) sendOutcome(call uint64, outcome Outcome) {
	if outcome == nil {
		p.outbox.add(func(e *encoder) { e.doneFrame(call) })
		return
	}
	p.send("ended", Object{"call": call, "outcome": outcome})
}

// abort cancels a handler. A call that has not started is declined instead, so that it does not count
// as a failure.
func (p *Process) abort(id uint64, cause *Failure) {
	p.mu.Lock()
	defer p.mu.Unlock()
	c := p.calls[id]
	if c == nil {
		return
	}
	c.isAborted = true
	if c.cancel == nil {
		return
	}
	// If the outcome came first, the child would acknowledge the message of a handler that has only
	// given up.
	p.send("aborted", Object{"call": id})
	if cause.Class == "frozen" {
		c.abandon(cause)
	} else {
		c.cancel(cause)
	}
}

// abandon cancels a running call that no child knows of any longer. It needs the process's lock.
func (c *call) abandon(cause error) {
	if c.cancel != nil {
		c.isAbandoned = true
		abandoned.add(c)
		c.cancel(cause)
	}
}
