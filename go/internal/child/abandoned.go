package child

import (
	"slices"
	"sync"
)

// abandoned has the running calls of a child that has died, or has found this process frozen. This
// process starts none of their keys until they have returned. A child keeps all other calls apart.
var abandoned callSet

type callSet struct {
	mu    sync.RWMutex
	calls []*call
}

func (s *callSet) add(c *call) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.calls = append(s.calls, c)
}

func (s *callSet) remove(c *call) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.calls = slices.DeleteFunc(s.calls, func(other *call) bool { return other == c })
}

// overlap reports whether c must not run beside a call in the set.
func (s *callSet) overlap(c *call) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return slices.ContainsFunc(s.calls, c.overlaps)
}

func (c *call) overlaps(other *call) bool {
	ours, theirs := c.consumer, other.consumer
	if ours.Log.Stream != theirs.Log.Stream || ours.Log.Group != theirs.Log.Group {
		return false
	}
	for _, one := range c.deliveries {
		for _, another := range other.deliveries {
			isByShard := ours.IsInShardOrder || theirs.IsInShardOrder || one.Key == "" || another.Key == ""
			if isByShard && one.Shard == another.Shard || !isByShard && one.Key == another.Key {
				return true
			}
		}
	}
	return false
}
