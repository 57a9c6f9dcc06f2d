package child

import (
	"io"
	"runtime"
	"sync"
)

// maxKeptBuffer keeps one large message from occupying memory for ever.
const maxKeptBuffer = 1 << 20

// outbox joins the frames for the child into few writes, because a system call costs more than a
// quick handler. It holds a frame or two for each running call and open request. The consumers, the
// producers' windows and the callers limit those.
type outbox struct {
	hasFrames chan struct{}

	mu     sync.Mutex
	frames encoder
}

// add never waits for the child.
func (o *outbox) add(encode func(*encoder)) {
	o.mu.Lock()
	wasEmpty := len(o.frames) == 0
	encode(&o.frames)
	o.mu.Unlock()
	if wasEmpty {
		select {
		case o.hasFrames <- struct{}{}:
		default:
		}
	}
}

// writeTo writes the frames until ended is closed.
func (o *outbox) writeTo(output io.Writer, ended <-chan struct{}) {
	var writing encoder
	for {
		select {
		case <-o.hasFrames:
		case <-ended:
			return
		}
		// The goroutines that are ready add their frames meanwhile.
		runtime.Gosched()
		o.mu.Lock()
		writing, o.frames = o.frames, writing[:0]
		o.mu.Unlock()
		// A write fails only when the child has ended, which the reader reports.
		_, _ = output.Write(writing)
		if cap(writing) > maxKeptBuffer {
			writing = nil
		}
	}
}
