package rsc_test

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"syscall"
	"testing"
	"time"

	"rsc.invalid/rsc"
)

// The conformance suite freezes an application.

// TestMain also serves as an application whose handler hangs.
func TestMain(m *testing.M) {
	if os.Getenv("AS_APPLICATION") == "" {
		os.Exit(m.Run())
	}
	log.Fatal(rsc.Consume(context.Background(), "orders", "g", func(context.Context, *number) error {
		fmt.Println("started")
		time.Sleep(2 * patience)
		return nil
	}))
}

func TestKeysAreTakenOverWithinASecondOfAKill(t *testing.T) {
	// A negative ID is that of the process group.
	for name, sign := range map[string]int{"application": 1, "both processes": -1} {
		t.Run(name, func(t *testing.T) {
			// A busy machine can delay one attempt.
			for range 3 {
				wait := measureTakeover(t, func(pid int) error { return syscall.Kill(sign*pid, syscall.SIGKILL) })
				t.Logf("the takeover took %v", wait)
				if wait < time.Second {
					return
				}
			}
			t.Error("no takeover was quick")
		})
	}
}

func measureTakeover(t *testing.T, kill func(pid int) error) time.Duration {
	servers, orders := start(t)
	orders.Publish("a", 1)
	application := exec.CommandContext(t.Context(), os.Args[0])
	application.Env = []string{
		"AS_APPLICATION=1", "PATH=" + os.Getenv("PATH"),
		"RSC_COORDINATOR=" + servers.CoordinatorURL, "RSC_REDIS_URL=" + servers.RedisURL,
	}
	application.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	output, err := application.StdoutPipe()
	must(t, err)
	must(t, application.Start())
	t.Cleanup(func() { _ = application.Wait() })
	_, err = bufio.NewReader(output).ReadString('\n')
	must(t, err)
	standby, calls := orders.Consumer(), make(chan time.Time, 1)
	consume(t.Context(), t, standby, func(context.Context, *number) error {
		calls <- time.Now()
		return nil
	})
	waitUntil(t, func() bool { return standby.Ready(t.Context()) == nil })
	wantNothing(t, calls)

	killedAt := time.Now()
	must(t, kill(application.Process.Pid))
	return receive(t, calls).Sub(killedAt)
}

func TestChildThatDiesEndsItsConsumerAfterTheHandlers(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	orders.Publish("a", 1)
	child := newProgram(t)
	producer := orders.Producer[int](child.option())
	must(t, producer.Start(t.Context()))
	calls, causes, gate := make(chan string, 10), make(chan error, 1), make(chan struct{})
	openGate := sync.OnceFunc(func() { close(gate) })
	defer openGate()
	result := consume(t.Context(), t, orders.Consumer(child.option()), func(ctx context.Context, m *number) error {
		calls <- m.Key
		<-ctx.Done()
		causes <- context.Cause(ctx)
		<-gate
		return nil
	})
	receive(t, calls)
	standby := orders.Consumer()
	consume(t.Context(), t, standby, func(_ context.Context, m *number) error {
		calls <- m.Key
		return nil
	})
	waitUntil(t, func() bool { return standby.Ready(t.Context()) == nil })
	wantNothing(t, calls)

	child.signal(syscall.SIGKILL)

	wantError(t, receive(t, causes), rsc.ErrChildProcess)
	_, err := producer.Publish(t.Context(), "b", 2)
	must(t, err)
	// The will is not executed while the handler runs. After the lease, the shard moves all the same,
	// but this process still keeps the key.
	wantNothing(t, calls)
	if key := receive(t, calls); key != "b" {
		t.Fatalf("the key %s runs twice at once", key)
	}
	wantNothing(t, calls)
	if len(result) > 0 {
		t.Fatal("the consumer has returned before its handler")
	}
	openGate()
	wantError(t, receive(t, result), rsc.ErrChildProcess, "signal: killed")
	orders.WaitUntilConsumed()
}

func TestPublishDoesNotWaitForTheLogOfADeadChild(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	// The subshell keeps the log open until the test's folder is removed.
	child := program{t, script(t, `(while [ -e "$0" ]; do sleep 0.1; done) 3>&- >/dev/null &
		echo $$ >"$0.pid"; exec rsc "$@"`)}
	producer := orders.Producer[int](child.option())
	must(t, producer.Start(t.Context()))
	first := child.pid()
	child.signal(syscall.SIGKILL)

	waitUntil(t, func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		startedAt := time.Now()
		_, err := producer.Publish(ctx, "a", 1)
		if wait := time.Since(startedAt); wait > 4*time.Second {
			t.Errorf("the publish has returned after %v", wait)
		}
		return err == nil && child.pid() != first
	})
	must(t, os.Remove(child.path))
}

func TestChildThatHangsIsEnded(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	child := newProgram(t)
	producer := orders.Producer[int](child.option())
	must(t, producer.Start(t.Context()))
	child.signal(syscall.SIGSTOP)

	_, err := producer.Publish(t.Context(), "a", 1)

	wantError(t, err, rsc.ErrIndeterminate, "did not answer")
	_, err = producer.Publish(t.Context(), "a", 1)
	must(t, err)
}

// It is not parallel, because the other tests' descriptors would come and go.
func TestOtherProcessesInheritNothingAndNoDescriptorLeaks(t *testing.T) {
	_, orders := start(t)
	inherited := func() string {
		listing, err := exec.Command("ls", "/proc/self/fd").Output()
		must(t, err)
		return string(listing)
	}
	open := func() int {
		entries, err := os.ReadDir("/proc/self/fd")
		must(t, err)
		return len(entries)
	}
	inheritedBefore, openBefore, goroutinesBefore := inherited(), open(), runtime.NumGoroutine()
	producer := orders.Producer[int]()

	must(t, producer.Start(t.Context()))

	if after := inherited(); after != inheritedBefore {
		t.Errorf("a process inherits %q instead of %q", after, inheritedBefore)
	}
	must(t, producer.Close())
	waitUntil(t, func() bool { return open() <= openBefore && runtime.NumGoroutine() <= goroutinesBefore })
}

func TestChildOutlivesTheThreadThatStartedItAndEndsWithItsLastClient(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	child := newProgram(t)
	producer := orders.Producer[int](child.option())
	started := make(chan error)
	go func() {
		// The thread ends with a goroutine that has not unlocked it.
		runtime.LockOSThread()
		started <- producer.Start(t.Context())
	}()
	must(t, receive(t, started))
	first := child.pid()
	wantNothing(t, started)
	runtime.GC()

	_, err := producer.Publish(t.Context(), "a", 1)

	if err != nil || child.pid() != first {
		t.Errorf("got %v from process %d instead of %d", err, child.pid(), first)
	}
	must(t, producer.Close())
	waitUntil(t, func() bool { return syscall.Kill(first, 0) == syscall.ESRCH })
}

// The tests of internal/child have a program that greets the library, but has another version.
func TestUnusableProgramIsExplained(t *testing.T) {
	old := script(t, `[ "$1" = --version ] && echo rsc 0.3.0`)
	withJSONLines := script(t, `[ "$1" = --version ] && echo rsc 0.10.0 && exit
		printf '{"type":"reply","id":1}\n{"type":"ping"}\n' >&3; read -r end`)
	t.Setenv("PATH", t.TempDir())
	handle := func(context.Context, *number) error { return nil }
	cure := "put rsc " + rsc.Version + " on the PATH, or name it with WithProgram"

	err := rsc.Consume(t.Context(), "orders", "g", handle)
	wantError(t, err, rsc.ErrChildProcess, "not found in $PATH", cure)
	err = rsc.Consume(t.Context(), "orders", "g", handle, rsc.WithProgram(old))
	wantError(t, err, rsc.ErrChildProcess, `"rsc 0.3.0"`, cure)
	err = rsc.Consume(t.Context(), "orders", "g", handle, rsc.WithProgram(withJSONLines))
	wantError(t, err, rsc.ErrChildProcess, "500 MiB", `"rsc 0.10.0"`, cure)
}

// It is not parallel, because it changes the environment.
func TestExamplesRunWithTheEnvironmentOfAService(t *testing.T) {
	servers, _ := start(t)
	orders := servers.CreateStream("order-events", "billing")
	t.Setenv("RSC_COORDINATOR", servers.CoordinatorURL)
	t.Setenv("RSC_REDIS_URL", servers.RedisURL)
	// These are for the application's own sockets from systemd.
	t.Setenv("LISTEN_PID", "1")
	t.Setenv("LISTEN_FDS", "2")

	ExampleProducer_PublishBatch()
	Example()
	ExampleGroup()

	orders.Consume(func(context.Context, *rsc.Message[Order]) error { return nil })
}
