// Package child runs "rsc sidecar --child", which has the clients of the whole process.
//
// docs/internals/child-process.md describes its descriptors and frames.
package child

import (
	"bufio"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	exitTimeout = 5 * time.Second
	// The child pings every second. Counting the seconds leaves out those for which this process was
	// frozen too.
	maxSilentSeconds = 20
	readBufferBytes  = 64 << 10
)

// greetedVersion is a variable, so that a test can pose as another version.
var greetedVersion = Version

// shared has the children that take new clients, by their program. Its lock precedes a child's.
var shared struct {
	sync.Mutex
	processes map[string]*Process
}

// Process is a running child.
type Process struct {
	program     string
	command     *exec.Cmd
	descriptors descriptors
	outbox      outbox
	startedAt   time.Time
	lastID      atomic.Uint64
	idle        chan *call // passes a call from the reader to a worker that waits

	silentSeconds atomic.Int32
	exited        chan struct{} // closed once the command has its ProcessState
	logEnded      chan struct{}

	mu         sync.Mutex
	err        error // why the child has ended
	clients    []*Log
	lastClient *Log // gets the lines that follow its release
	requests   map[uint64]func(Reply)
	consumers  map[uint64]*consumer
	calls      map[uint64]*call
}

// event is a JSON object from the child.
type event struct {
	Type    string         `json:"type"`
	ID      uint64         `json:"id"`
	Value   jsontext.Value `json:"value"`
	Failure *Failure       `json:"failure"`
	Call    uint64         `json:"call"`
	Cause   string         `json:"cause"`
	Reason  string         `json:"reason"`
}

// Acquire returns the running child, or starts one. The client with this log must release it.
func Acquire(program string, log *Log) (*Process, error) {
	shared.Lock()
	defer shared.Unlock()
	if p := shared.processes[program]; p != nil && p.admit(log) {
		return p, nil
	}
	command, descriptors, err := start(program)
	if err != nil {
		return nil, UnusableProgram(err)
	}
	p := &Process{
		program:     program,
		command:     command,
		descriptors: descriptors,
		outbox:      outbox{hasFrames: make(chan struct{}, 1)},
		startedAt:   time.Now(),
		idle:        make(chan *call),
		exited:      make(chan struct{}),
		logEnded:    make(chan struct{}),
		clients:     []*Log{log},
		requests:    map[uint64]func(Reply){},
		consumers:   map[uint64]*consumer{},
		calls:       map[uint64]*call{},
	}
	if shared.processes == nil {
		shared.processes = map[string]*Process{}
	}
	shared.processes[program] = p
	p.outbox.add(func(e *encoder) {
		const hello = `{"hello":{"id":%d,"name":"Go","version":%q,"wantsPings":true}}` + "\n"
		*e = fmt.Appendf(*e, hello, p.NextID(), greetedVersion)
	})
	go p.reap()
	go p.outbox.writeTo(descriptors.frames, p.exited)
	go p.forwardLog()
	go p.read()
	go p.watchForSilence()
	return p, nil
}

// Running returns the oldest child that has clients, or nil.
func Running() *Process {
	shared.Lock()
	defer shared.Unlock()
	var oldest *Process
	for _, p := range shared.processes {
		if p.admit(nil) && (oldest == nil || p.startedAt.Before(oldest.startedAt)) {
			oldest = p
		}
	}
	return oldest
}

// admit reports whether the child takes clients, and adds log unless that is nil.
func (p *Process) admit(log *Log) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	isOpen := p.err == nil && !p.isUnused()
	if isOpen && log != nil {
		p.clients = append(p.clients, log)
	}
	return isOpen
}

// Release ends an [Acquire]. After the last one, it waits for the child's last lines.
func (p *Process) Release(log *Log) {
	p.mu.Lock()
	p.clients = slices.DeleteFunc(p.clients, func(other *Log) bool { return other == log })
	p.lastClient = log
	isClosing := p.isUnused()
	p.closeIfUnused()
	p.mu.Unlock()
	if isClosing {
		timeout := time.After(exitTimeout)
		for _, ended := range []chan struct{}{p.logEnded, p.exited} {
			select {
			case <-ended:
			case <-timeout:
				return
			}
		}
	}
}

// The child takes "close" for the end of all handlers, and a will tells other consumers of it. So
// both wait for the running calls.
func (p *Process) isUnused() bool { return len(p.clients) == 0 && len(p.calls) == 0 }

func (p *Process) closeIfUnused() {
	if p.err != nil && len(p.calls) == 0 {
		p.descriptors.wills.Close()
	} else if p.isUnused() {
		p.send("close", Object{})
	}
}

// Err returns why the child has ended, or nil.
func (p *Process) Err() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.err
}

// now returns the milliseconds on the clock that the answers to pings show the child.
func (p *Process) now() int64 { return time.Since(p.startedAt).Milliseconds() }

func (p *Process) reap() {
	// The ProcessState has the same information.
	_ = p.command.Wait()
	close(p.exited)
}

// watchForSilence ends a child that hangs. All timeouts are the child's, so every caller would wait.
func (p *Process) watchForSilence() {
	for seconds := time.Tick(time.Second); ; {
		select {
		case <-seconds:
			if p.silentSeconds.Add(1) > maxSilentSeconds {
				p.fail(fmt.Errorf("%w: it did not answer for %d s", errDied, maxSilentSeconds))
			}
		case <-p.exited:
			return
		}
	}
}

func (p *Process) read() {
	defer p.descriptors.frames.Close()
	defer close(p.idle)
	input := bufio.NewReaderSize(p.descriptors.frames, readBufferBytes)
	if err := p.readGreeting(input); err != nil {
		p.fail(err)
		return
	}
	for {
		kind, body, err := readFrame(input)
		if errors.Is(err, errFrameTooLong) {
			// The start of a JSON line reads as such a length.
			const problem = "%s does not speak this library's protocol (%w), and its version is %s"
			p.fail(UnusableProgram(fmt.Errorf(problem, p.command.Path, err, versionOf(p.program))))
			return
		}
		if err != nil {
			p.fail(fmt.Errorf("%w: %s", errDied, p.describeExit()))
			return
		}
		p.silentSeconds.Store(0)
		if err := p.dispatch(kind, body); err != nil {
			p.fail(fmt.Errorf("%w: %w", errDied, err))
			return
		}
	}
}

func (p *Process) readGreeting(input *bufio.Reader) error {
	var greeting event
	line, err := input.ReadSlice('\n')
	if err != nil || json.Unmarshal(line, &greeting) != nil {
		const problem = "%s has not greeted this library (%s), and its version is %s"
		return UnusableProgram(fmt.Errorf(problem, p.command.Path, p.describeExit(), versionOf(p.program)))
	}
	if greeting.Failure != nil {
		return fmt.Errorf("%s: %w, or name another program with WithProgram", p.command.Path, greeting.Failure)
	}
	return nil
}

// describeExit gives a child that has closed its socket a moment to exit, and says how it has ended.
func (p *Process) describeExit() string {
	select {
	case <-p.exited:
		return p.command.ProcessState.String()
	case <-time.After(time.Second):
		return "it has closed its socket"
	}
}

// dispatch never waits for the application, so that a ping is answered unless this process is frozen.
func (p *Process) dispatch(kind byte, body string) error {
	frame := decoder{rest: body}
	switch kind {
	case kindCall:
		c := &call{id: frame.integer(8)}
		client := frame.integer(8)
		c.startBy = int64(frame.integer(8))
		c.deliveries = frame.deliveries()
		if frame.err == nil {
			p.startCall(client, c)
		}
	case kindPublished:
		if id, failures, results := frame.integer(8), frame.integer(8), frame.results(); frame.err == nil {
			p.complete(id, Reply{Results: results, FailureCount: failures})
		}
	case kindDeadLetters:
		if id, letters := frame.integer(8), frame.deliveries(); frame.err == nil {
			p.complete(id, Reply{deadLetters: letters})
		}
	case kindJSON:
		return p.dispatchEvent(body)
	default:
		return errInvalidFrame
	}
	return frame.err
}

func (p *Process) dispatchEvent(body string) error {
	var e event
	if err := json.Unmarshal([]byte(body), &e); err != nil {
		return errors.Join(errInvalidFrame, err)
	}
	switch {
	case e.Type == "reply" && e.Failure != nil:
		p.complete(e.ID, Reply{Err: e.Failure})
	case e.Type == "reply":
		p.complete(e.ID, Reply{value: e.Value})
	case e.Type == "abort":
		p.abort(e.Call, &Failure{Class: e.Cause, Message: e.Reason})
	case e.Type == "ping":
		p.send("pong", Object{"at": p.now()})
	default:
		return errInvalidFrame
	}
	return nil
}

// fail ends the child and all that depends on it. It kills the child, because the end of its input
// would tell it that all handlers have ended.
func (p *Process) fail(err error) {
	// It fails only if the child has already exited.
	_ = p.command.Process.Kill()
	// Under these locks, no client can start the next child before the running keys are protected.
	shared.Lock()
	if shared.processes[p.program] == p {
		delete(shared.processes, p.program)
	}
	p.mu.Lock()
	requests := p.requests
	if p.err == nil {
		p.err, p.requests = err, nil
		for _, c := range p.calls {
			c.abandon(err)
		}
		p.closeIfUnused()
	}
	p.mu.Unlock()
	shared.Unlock()
	for _, done := range requests {
		done(Reply{Err: err})
	}
}
