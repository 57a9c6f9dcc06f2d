package rsc

import (
	"context"
	"errors"
	"maps"
	"sync"

	"rsc.invalid/rsc/internal/child"
)

// session is a client in a child process.
type session struct {
	process *child.Process
	id      uint64
	stamps  child.Stamps // of a producer's calls
}

func (s *session) ready(ctx context.Context) error {
	reason, err := s.process.Ask[string](ctx, "health", child.Object{"client": s.id})
	if reason != "" {
		return errors.New(reason)
	}
	return err
}

// opening is an attempt to open a session, which all waiting callers share.
type opening struct {
	session
	done chan struct{}
	err  error // may be read once done is closed
}

func (o *opening) hasFailed() bool {
	select {
	case <-o.done:
		return o.err != nil || o.process.Err() != nil
	default:
		return false
	}
}

// connection opens the session of a producer or a group on demand, and again after a failure.
type connection struct {
	settings *settings
	kind     string       // of the request that opens a session
	names    child.Object // that request's further members
	log      *child.Log

	pending sync.WaitGroup // the calls for which close waits
	closing sync.Once

	mu       sync.Mutex
	process  *child.Process // kept after a failed attempt, so that the next one need not start a process
	current  *opening
	isClosed bool
}

func newConnection(settings *settings, kind string, names child.Object) *connection {
	log := &child.Log{Stream: settings.stream, Logger: settings.logger}
	return &connection{settings: settings, kind: kind, names: names, log: log}
}

// begin starts a call. Unless it fails, the caller must end the call with c.pending.Done.
func (c *connection) begin(ctx context.Context) (*session, error) {
	if ctx.Err() != nil {
		return nil, child.ContextError(ctx)
	}
	attempt, err := c.open()
	if err != nil {
		return nil, err
	}
	select {
	case <-attempt.done:
		err = attempt.err
	case <-ctx.Done():
		err = child.ContextError(ctx)
	}
	if err != nil {
		c.pending.Done()
		return nil, err
	}
	return &attempt.session, nil
}

func (c *connection) open() (*opening, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isClosed {
		return nil, ErrClosed
	}
	if c.current == nil || c.current.hasFailed() {
		if err := c.settings.check(); err != nil {
			return nil, err
		}
		if err := c.acquireProcess(); err != nil {
			return nil, err
		}
		attempt := &opening{process: c.process, id: c.process.NextID(), done: make(chan struct{})}
		request := child.Object{"settings": c.settings}
		maps.Copy(request, c.names)
		c.process.Request(attempt.id, c.kind, request, func(reply child.Reply) {
			attempt.err = reply.Err
			close(attempt.done)
		})
		c.current = attempt
	}
	c.pending.Add(1)
	return c.current, nil
}

func (c *connection) acquireProcess() (err error) {
	if c.process != nil && c.process.Err() == nil {
		return nil
	}
	if c.process != nil {
		// It waits for the dead child's last log lines, which must not delay the callers.
		go c.process.Release(c.log)
	}
	c.process, err = child.Acquire(c.settings.program, c.log)
	return err
}

// ask sends a request of this client, and waits for its reply.
func (c *connection) ask[T any](ctx context.Context, kind string, request child.Object) (T, error) {
	session, err := c.begin(ctx)
	if err != nil {
		var none T
		return none, err
	}
	defer c.pending.Done()
	request["client"] = session.id
	return session.process.Ask[T](ctx, kind, request)
}

// close rejects new calls, and waits for the pending ones.
func (c *connection) close() {
	c.closing.Do(func() {
		c.mu.Lock()
		c.isClosed = true
		c.mu.Unlock()
		c.pending.Wait()
		if c.process == nil {
			return
		}
		// The child would ignore the stop of a client that is still opening, and then keep that client.
		<-c.current.done
		c.process.Stop(c.current.id)
		c.process.Release(c.log)
	})
}
