package child

import (
	"container/list"
	"sync"
)

// Stamp tells the child when a call of a producer was made, as a count of that producer's failures.
// The child stops the call's messages whose key has failed since.
type Stamp struct {
	Seen uint64
	// SeenByAll is the lowest Seen of this call and of all that will be sent after it.
	SeenByAll uint64
}

// Stamps stamps the calls of one producer in the child. They can overtake each other until they are sent.
type Stamps struct {
	mu     sync.Mutex
	seen   uint64
	unsent list.List // the Seen of each call, oldest first
}

// Unsent is a call that has been made, and is not yet in the outbox.
type Unsent struct {
	stamps  *Stamps
	element *list.Element
}

// Begin notes a new call. The caller must call End once it has sent the call, or has given it up.
func (s *Stamps) Begin() Unsent {
	s.mu.Lock()
	defer s.mu.Unlock()
	return Unsent{s, s.unsent.PushBack(s.seen)}
}

// NoteFailures takes the count from a reply. It must precede the return of that reply's call.
func (s *Stamps) NoteFailures(count uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen = max(s.seen, count)
}

// Stamp must not follow End.
func (u Unsent) Stamp() Stamp {
	u.stamps.mu.Lock()
	defer u.stamps.mu.Unlock()
	return Stamp{Seen: u.element.Value.(uint64), SeenByAll: u.stamps.unsent.Front().Value.(uint64)}
}

// End may be called more than once.
func (u Unsent) End() {
	u.stamps.mu.Lock()
	defer u.stamps.mu.Unlock()
	u.stamps.unsent.Remove(u.element)
}
