package child

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"
)

func TestProgramOfAnotherVersionIsRefused(t *testing.T) {
	greetedVersion = "0.0.1"
	defer func() { greetedVersion = Version }()
	log := &Log{Logger: slog.New(slog.DiscardHandler)}
	process, err := Acquire(DefaultProgram, log)
	if err != nil {
		t.Fatal(err)
	}
	defer process.Release(log)

	_, err = process.Ask[string](t.Context(), "metrics", Object{})

	want := "the Go library has version 0.0.1, but the rsc program has " + Version + "; install the same version"
	if !errors.Is(err, ErrChildProcess) || HasDied(err) || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}

func TestTruncatedFrameIsAnError(t *testing.T) {
	var body encoder
	body.id(7)
	body.count(1)
	body.bytes("1-0@0")
	for _, kind := range []byte{kindCall, kindPublished, kindDeadLetters, kindJSON, kindDone} {
		for length := range len(body) {
			if err := new(Process).dispatch(kind, string(body[:length])); !errors.Is(err, errInvalidFrame) {
				t.Errorf("kind %d with %d bytes: got %v", kind, length, err)
			}
		}
	}
}

func TestRunningReturnsTheOldestChild(t *testing.T) {
	oldest := &Process{clients: []*Log{{}}, startedAt: time.Now().Add(-time.Hour)}
	newer := &Process{clients: []*Log{{}}, startedAt: time.Now()}
	shared.Lock()
	shared.processes = map[string]*Process{"oldest": oldest, "newer": newer, "unused": {}}
	shared.Unlock()
	defer func() {
		shared.Lock()
		defer shared.Unlock()
		clear(shared.processes)
	}()

	for range 100 {
		if Running() != oldest {
			t.Fatal("got another child")
		}
	}
}
