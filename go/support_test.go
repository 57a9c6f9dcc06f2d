package rsc_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"rsc.invalid/rsc"
	"rsc.invalid/rsc/rsctest"
)

// patience is far longer than anything takes on a busy machine.
const patience = time.Minute

type number = rsc.Message[int]

// start returns the stream "orders", which has one shard and the group "g".
func start(t *testing.T) (*rsctest.Servers, *rsctest.Stream) {
	t.Helper()
	servers := rsctest.Config{Shards: 1, Timeout: patience}.Start(t)
	return servers, servers.CreateStream("orders", "g")
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// wantError checks that err is of a kind, and contains some texts.
func wantError(t *testing.T, err, kind error, texts ...string) {
	t.Helper()
	if !errors.Is(err, kind) {
		t.Fatalf("got the error %v, want %v", err, kind)
	}
	wantTexts(t, err.Error(), texts...)
}

func wantTexts(t *testing.T, got string, texts ...string) {
	t.Helper()
	for _, text := range texts {
		if !strings.Contains(got, text) {
			t.Errorf("got %q, want it to contain %q", got, text)
		}
	}
}

func receive[T any](t *testing.T, values <-chan T) T {
	t.Helper()
	select {
	case value := <-values:
		return value
	case <-time.After(patience):
		t.Fatal("nothing was received")
		panic("unreachable")
	}
}

// wantNothing gives a value that must not come the time to do so.
func wantNothing[T any](t *testing.T, values <-chan T) {
	t.Helper()
	select {
	case value := <-values:
		t.Fatalf("received %v too early", value)
	case <-time.After(time.Second):
	}
}

func waitUntil(t *testing.T, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the condition has not come true")
		}
	}
}

// consume runs a consumer until ctx ends, and returns a channel with its error.
func consume(ctx context.Context, t *testing.T, consumer *rsc.Consumer, handler rsc.Handler[int]) <-chan error {
	result := make(chan error, 1)
	var running sync.WaitGroup
	running.Go(func() {
		_, err := consumer.Run(ctx, handler)
		result <- err
	})
	t.Cleanup(running.Wait)
	return result
}

// script returns the path of a new shell script.
func script(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "rsc")
	// A process that another test starts meanwhile would keep the file busy.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	must(t, os.WriteFile(path, []byte("#!/bin/sh\n"+text), 0o700))
	return path
}

// program is an rsc whose latest process a test can signal.
type program struct {
	t    *testing.T
	path string
}

func newProgram(t *testing.T) program {
	return program{t, script(t, `echo $$ >"$0.pid"; exec rsc "$@"`)}
}

func (p program) option() rsc.Option { return rsc.WithProgram(p.path) }

func (p program) pid() int {
	p.t.Helper()
	text, err := os.ReadFile(p.path + ".pid")
	must(p.t, err)
	pid, err := strconv.Atoi(strings.TrimSpace(string(text)))
	must(p.t, err)
	return pid
}

func (p program) signal(signal syscall.Signal) {
	p.t.Helper()
	must(p.t, syscall.Kill(p.pid(), signal))
}

// syncBuffer collects a log.
type syncBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *syncBuffer) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(line)
}

func (b *syncBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}
